# SPDX-License-Identifier: Apache-2.0
"""Generated inputs that several cases use. Each writer suits `Work.input`."""

import csv
import json
import random
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from scripts import demo_model

Row = dict[str, Any]

_WORDS = """a about after again answer before bridge bring city could doctor during early every
family field follow from green have house in into is know later light machine market money music
never night number of often on open paper people place read river road school should small story
table that the their think through to today travel under water we which with work year""".split()


def sentence(dice: random.Random, words: int) -> str:
    return " ".join(dice.choices(_WORDS, k=words)).capitalize() + "."


def conversation(question: str, answer: str) -> Row:
    turns = ("user", question), ("assistant", answer)
    return {"messages": [{"role": role, "content": text} for role, text in turns]}


def exchanges(count: int) -> Iterator[tuple[str, str]]:
    """Questions of 10 to 30 words, with answers of 20 to 80."""
    dice = random.Random(0)
    for _ in range(count):
        yield sentence(dice, dice.randint(10, 30)), sentence(dice, dice.randint(20, 80))


def conversations(count: int) -> list[Row]:
    return [conversation(*one) for one in exchanges(count)]


def write_lines(path: Path, rows: Iterable[Row]) -> None:
    with open(path, "w") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)


def read_lines(path: Path) -> Iterator[Row]:
    with open(path) as file:
        yield from map(json.loads, file)


def chats(path: Path, count: int) -> None:
    """In the format of the path's suffix. Without one, a folder with a file for each row."""
    if path.suffix == ".jsonl":
        write_lines(path, conversations(count))
    elif path.suffix == ".csv":
        with open(path, "w", newline="") as file:
            csv.writer(file).writerows([("prompt", "response"), *exchanges(count)])
    elif path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(conversations(count)), path)
    else:
        path.mkdir()
        for number, row in enumerate(conversations(count)):
            write_lines(path / f"{number:07}.json", [row])


def first_layers(path: Path, layers: int) -> None:
    """The demo's model, cut after so many of its 30 layers."""
    from safetensors.torch import load_file, save_file

    whole = demo_model.fetch()
    shutil.copytree(whole, path, ignore=shutil.ignore_patterns("*.safetensors"))
    config = json.loads((whole / "config.json").read_text())
    (path / "config.json").write_text(json.dumps(config | {"num_hidden_layers": layers}))
    cut = tuple(f"model.layers.{number}." for number in range(layers, config["num_hidden_layers"]))
    tensors = load_file(whole / "model.safetensors")
    kept = {name: tensor for name, tensor in tensors.items() if not name.startswith(cut)}
    save_file(kept, path / "model.safetensors", {"format": "pt"})
