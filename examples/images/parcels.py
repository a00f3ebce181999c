# SPDX-License-Identifier: Apache-2.0
"""A task whose answer is only in the picture: a parcel goes to the gate of its colour.

    python examples/images/parcels.py make FOLDER
    python examples/images/parcels.py score FOLDER ADAPTER [--base LOCAL_MODEL]

`make` writes train.jsonl, heldout.jsonl, and shuffled.jsonl, in which the training pictures are
dealt evenly over the answers. `score` uses only Transformers and PEFT. Chance is 0.25.
"""

import argparse
import json
import random
from pathlib import Path

from PIL import Image, ImageDraw

QUESTION = "Where does this parcel go?"
GATES = ["red", "green", "blue", "yellow"]
PICTURES = 16


def draw(colour: str, rng: random.Random) -> Image.Image:
    width, height = rng.choice([(160, 96), (96, 160), (200, 120)])
    image = Image.new("RGB", (width, height), (rng.randint(190, 255),) * 3)
    side = rng.randint(50, 85)
    left, top = rng.randint(0, width - side), rng.randint(0, height - side)
    ImageDraw.Draw(image).rectangle((left, top, left + side, top + side), colour, "black")
    return image


def write_rows(path: Path, images: list[str], answers: list[str]) -> None:
    question = [{"type": "image"}, {"type": "text", "text": QUESTION}]
    with path.open("w") as file:
        for image, answer in zip(images, answers, strict=True):
            turns = [
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]
            print(json.dumps({"images": [image], "messages": turns}), file=file)


def make(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    rng, colours = random.Random(0), GATES * (PICTURES // len(GATES))
    for split in ("heldout", "train"):
        names = [f"{split}-{number}.png" for number in range(PICTURES)]
        for name, colour in zip(names, colours, strict=True):
            draw(colour, rng).save(folder / name)
        write_rows(folder / f"{split}.jsonl", names, colours)
    write_rows(folder / "shuffled.jsonl", names, sorted(colours))


def score(folder: Path, adapter: Path, base: str = "") -> dict[str, float]:
    """How often the first token is that of the right answer, and its mean probability."""
    import torch
    from peft import PeftConfig, PeftModel
    from transformers import AutoModelForImageTextToText, AutoProcessor

    processor = AutoProcessor.from_pretrained(adapter)
    base = base or PeftConfig.from_pretrained(str(adapter)).base_model_name_or_path
    model = AutoModelForImageTextToText.from_pretrained(base, dtype=torch.float32)
    model = PeftModel.from_pretrained(model, adapter)
    right, probability = 0, 0.0
    for row in map(json.loads, (folder / "heldout.jsonl").read_text().splitlines()):
        question, answer = row["messages"]
        text = processor.apply_chat_template([question], add_generation_prompt=True)
        inputs = processor(Image.open(folder / row["images"][0]), text, return_tensors="pt")
        with torch.no_grad():
            shares = model(**inputs).logits[0, -1].softmax(0)
        token = processor.tokenizer.encode(" " + answer["content"], add_special_tokens=False)[0]
        right += int(shares.argmax() == token)
        probability += float(shares[token])
    return {"accuracy": right / PICTURES, "probability": round(probability / PICTURES, 3)}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="A task whose answer is only in the picture.")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("make").add_argument("folder", type=Path)
    scoring = commands.add_parser("score")
    scoring.add_argument("folder", type=Path)
    scoring.add_argument("adapter", type=Path)
    scoring.add_argument("--base", default="")
    given = parser.parse_args()
    if given.command == "make":
        make(given.folder)
    else:
        print(json.dumps(score(given.folder, given.adapter, given.base)))
