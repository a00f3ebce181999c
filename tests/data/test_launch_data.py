# SPDX-License-Identifier: Apache-2.0
"""Goal: a run trains on rows of every kind that `yeto data` reads, from one token cache.

Method: one run of real processes on a tiny model. Its sources are a folder, a pattern of packed
files and a Parquet file, with weights, named from where the user stands.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Iterator
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet
from shared.combinations import VARIANT
from shared.hub_server import Hub, hub
from shared.models.chat_fixtures import talk, write_rows
from shared.runs.islands import Islands, RunOf

__all__ = ["hub"]  # a fixture

FLAGS = [
    "--seq-len", "128", "--lora-r", "4", "--fragments", "2", "--micro-batch-size", "auto",
    "--grad-accum", "2",
]  # fmt: skip


@pytest.fixture
def islands(tmp_path: Path) -> Iterator[Islands]:
    made = Islands(tmp_path)
    rows = [talk(f"Question {i}?", f"Answer number {i}.") for i in range(24)]
    (tmp_path / "folder" / "deep").mkdir(parents=True)
    write_rows(tmp_path / "folder" / "a.jsonl", rows[:4])
    write_rows(tmp_path / "folder" / "deep" / "b.jsonl", rows[4:8])
    for name, some in (("1", rows[8:12]), ("2", rows[12:16])):
        plain = write_rows(tmp_path / name, some)
        (tmp_path / f"part-{name}.jsonl.gz").write_bytes(gzip.compress(plain.read_bytes()))
    table = pyarrow.Table.from_pylist([{"messages": row} for row in rows[16:]])
    parquet.write_table(table, tmp_path / "rows.parquet")
    yield made
    made("down", "mixed", "--timeout", "30")


def launch(islands: Islands, *words: str) -> list[str]:
    gpu = ["--gpu", "2*local:1xcpu", "--cluster-prefix", "mixed", "--model", "model"]
    data = [part for word in words for part in ("--data", word)]
    return ["launch", *gpu, *data, *FLAGS, *islands.backend]


@VARIANT
def test_a_run_mixes_rows_of_every_kind(islands: Islands) -> None:
    words = ("folder#weight=0.5", "part-*.jsonl.gz#weight=0.25", "rows.parquet#weight=0.25")
    done = islands(*launch(islands, *words), "--epoch-rows", "40", "--output", "out")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "rows.parquet#weight=0.25: 25.0 % of the rows" in done.stdout
    run = RunOf(islands, "mixed", islands.folder / "out")
    assert run.wait_for_end()["state"] == "SUCCEEDED", run.json("state.json")
    check = run.json("run.json")["check"]
    assert [(one["source"], one["id"], one["rows"], one["weight"]) for one in check["sources"]] == [
        ("folder", "folder", 8, 0.5),
        ("file", "part-*.jsonl.gz", 8, 0.25),
        ("file", "rows.parquet", 8, 0.25),
    ]
    assert len(list((islands.home / "cache").glob("*.ytc"))) == 1, "one cache for all islands"
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert manifest["cache_sha256"] == check["cache"] and manifest["data"] == check["sources"]
    first = run.folder / "logs" / "learner" / "0-a0.log"
    assert "folder#weight=0.5: 50.0 % of the rows" in first.read_text()


def test_a_check_refuses_what_the_rows_do_not_allow(islands: Islands) -> None:
    done = islands(*launch(islands, "rows.parquet", "folder"), "--epoch-rows", "9", "--dry-run")
    assert done.returncode == 64
    assert "--epoch-rows needs sources with weights" in done.stderr


@pytest.mark.slow(reason="three checks import PyTorch")
def test_a_model_of_the_hub_is_pinned(islands: Islands, hub: Hub) -> None:
    islands.use_torch()  # Transformers could fetch another commit by itself
    files = {path.name: path.read_bytes() for path in (islands.folder / "model").iterdir()}
    commit = hub.add("org/tiny", files)
    env = {k: v for k, v in hub.environment(islands.folder / "hf").items() if k.startswith("HF_")}
    islands.env.update(env)
    line = ["launch", "--gpu=local:1xcpu", "--model=org/tiny", "--data=folder", "--dry-run"]
    done = islands(*line)
    assert done.returncode == 0, done.stderr
    assert f"--model-revision={commit}" in json.loads(done.stdout)["islands"][0]["argv"]
    hub.requests.clear()
    assert islands(*line, f"--model-revision={commit}").returncode == 0
    assert "/main" not in str(hub.requests), "nor is the tokenizer that of the newest commit"
    assert "error[E_MODEL]" in islands(*line, "--model-revision=none").stderr
