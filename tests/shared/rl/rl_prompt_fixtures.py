# SPDX-License-Identifier: Apache-2.0
"""Prompt files, and models that consist of a tokenizer and a config."""

import json
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

from shared.models.chat_fixtures import make_tokenizer
from yeto.learner.base import BaseFolder
from yeto.learner.options import parse
from yeto.rl.prompts.prompts import Prompts

CONTEXT = 4096


@cache
def tokenizer_folder(shape="chatml"):
    folder = Path(mkdtemp(prefix="yeto-tokenizer-"))
    make_tokenizer(shape).save_pretrained(folder)
    return folder


def write_jsonl(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def rl_options(data, *flags):
    fixed = ["--training-mode", "rl", "--out-dir", "unused", "--device", "cpu", "--rl-rounds", "9"]
    return parse([*fixed, "--model", "unused", "--data", str(data), *map(str, flags)])


def open_prompts(options, shape="chatml"):
    config = {"max_position_embeddings": CONTEXT}
    return Prompts(options, BaseFolder(tokenizer_folder(shape), "local", "", None, config, (), {}))
