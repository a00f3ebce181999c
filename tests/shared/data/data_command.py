# SPDX-License-Identifier: Apache-2.0
"""Runs `yeto data` on small tokenizers."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from shared.models.chat_fixtures import make_tokenizer
from shared.models.template_shapes import SHAPES

FAMILIES = sorted(SHAPES)


class Data:
    """`yeto data` in a folder of its own, with a tokenizer for each family."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.env = dict(os.environ, YETO_HOME=str(folder / "home"), NO_COLOR="1")
        # Nothing may be fetched: a proxy that does not exist ends any attempt.
        self.env.update(HF_HUB_OFFLINE="1", https_proxy="http://127.0.0.1:9")

    def model(self, shape: str) -> Path:
        folder = self.folder / shape
        if not folder.exists():
            tokenizer = make_tokenizer(shape)
            tokenizer.save_pretrained(folder)
            ends = tokenizer.convert_tokens_to_ids(list(SHAPES[shape].ends))
            (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": ends}))
        return folder

    def rows(self, *lines: Any, name: str = "rows.jsonl") -> Path:
        path = self.folder / name
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
        return path

    def __call__(self, verb: str, *args: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [os.environ["YETO_BIN"], "data", verb, *map(str, args)],
            env=self.env,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
        )

    def json(self, verb: str, *args: str | Path) -> dict[str, Any]:
        done = self(verb, *args, "-o", "json")
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)


@pytest.fixture
def data(tmp_path: Path) -> Data:
    assert os.environ.get("YETO_BIN"), "YETO_BIN must name the yeto executable"
    return Data(tmp_path)


def marked(row: dict[str, Any]) -> str:
    return "".join(piece["text"] for piece in row["pieces"] if piece["trained"])
