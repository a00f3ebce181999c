# SPDX-License-Identifier: Apache-2.0
"""SFT of SmolVLM-256M in fp32, with LoRA of rank 16 on the text model and a frozen tower.

It is one step of 8 examples, TRL's default, with a loss on the answers. Each has its own picture of
one tile, so Yeto's cache of features saves nothing. Both times include decoding the pictures.
"""

import random
from pathlib import Path

import torch
from huggingface_hub import snapshot_download
from PIL import Image
from transformers import AutoModelForImageTextToText, AutoProcessor

from bench.methods.contest import compare, run_learner
from bench.sft.arms import lora_config, read_rows
from bench.sft.rows import write

MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
EXAMPLES, SIZE, RATE = 8, (640, 480), 2e-4


def measure(folder: Path, runs: int) -> None:
    base = Path(snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"]))
    rng, rows = random.Random(0), []
    for number in range(EXAMPLES):
        path = folder / f"{number}.jpg"
        Image.frombytes("RGB", (8, 6), rng.randbytes(8 * 6 * 3)).resize(SIZE).save(path)
        question = [{"type": "image"}, {"type": "text", "text": "Describe the picture."}]
        answer = " ".join(["It shows blurred patches of many colours."] * rng.randint(1, 8))
        rows.append(
            {
                "images": [str(path)],
                "prompt": [{"role": "user", "content": question}],
                "completion": [
                    {"role": "assistant", "content": [{"type": "text", "text": answer}]}
                ],
            }
        )
    compare("vision", base, write(folder / "rows.jsonl", rows), runs, goals=(1.3, 0.7))


def train_yeto(base: str, rows: str, out: Path) -> dict[str, float]:
    size = "--seq-len", 2048, "--global-batch-size", 1
    return run_learner(base, rows, out, "--image-max-tokens", 64, "--lr", RATE, *size)


def train_trl(base: str, rows: str, out: Path) -> dict[str, float]:
    import datasets
    from trl import SFTConfig, SFTTrainer

    config = SFTConfig(
        output_dir=str(out), use_cpu=True, bf16=False, per_device_train_batch_size=EXAMPLES,
        num_train_epochs=1, learning_rate=RATE, max_length=None,
        save_strategy="no", report_to="none", disable_tqdm=True,
    )  # fmt: skip
    lora, data = lora_config(), datasets.Dataset.from_list(read_rows(rows))
    lora.target_modules = r".*text_model.*_proj"
    trainer = SFTTrainer(
        AutoModelForImageTextToText.from_pretrained(base, dtype=torch.float32),
        args=config,
        train_dataset=data.cast_column("images", datasets.List(datasets.Image())),
        processing_class=AutoProcessor.from_pretrained(base, do_image_splitting=False),
        peft_config=lora,
    )
    done, tokens = trainer.train(), trainer.state.log_history[-1]["num_tokens"]
    return {"steps": done.global_step, "tokens": tokens, "seconds": done.metrics["train_runtime"]}
