# SPDX-License-Identifier: Apache-2.0
"""The data that the configs in tests/configs/files name. Each dataset has 30 rows."""

import json

from shared.models.chat_fixtures import talk
from shared.paths import TESTS

CONFIGS = TESTS / "configs" / "files"
PAIR_COLUMNS = {"prompt": "question", "chosen": "chosen", "rejected": "rejected"}
DATASET_INFO = {
    "tasks": {"file_name": "tasks.jsonl"},
    "chats": {
        "file_name": "chats.jsonl",
        "formatting": "sharegpt",
        "columns": {"messages": "dialogue"},
    },
    "pairs": {"file_name": "pairs.jsonl", "ranking": True, "columns": PAIR_COLUMNS},
}


def _rows(n):
    question, answer = f"After {n}?", f"It is {n + 1}" + "!" * (n % 7)
    turns = [question, answer] + ["Sure?", "Quite sure of it."] * (n % 2)
    prompt, chosen = talk(question, answer)
    return {
        "data/tasks": {"instruction": question, "input": "Be exact." * (n % 2), "output": answer},
        "data/chats": {
            "dialogue": [
                {"from": ("human", "gpt")[i % 2], "value": one} for i, one in enumerate(turns)
            ]
        },
        "data/pairs": {
            "system": "Count." * (n % 2),
            "question": question,
            "chosen": answer,
            "rejected": "No.",
        },
        "data/completions": {"prompt": question, "completion": " " + answer},
        "messages/train": {"messages": talk(*turns)},
        "preferences/train": {
            "prompt": [prompt],
            "chosen": [chosen],
            "rejected": talk("", "No.")[1:],
        },
    }


def write_datasets(folder):
    for name in _rows(0):
        path = folder / f"{name}.jsonl"
        path.parent.mkdir(exist_ok=True)
        path.write_text("".join(json.dumps(_rows(n)[name]) + "\n" for n in range(30)))
    (folder / "data" / "dataset_info.json").write_text(json.dumps(DATASET_INFO, indent="\t"))
