# SPDX-License-Identifier: Apache-2.0
"""Goal: wherever rows lie, the same rows are trained.

Method: one set of rows as a Parquet file, a saved data set, a data set of a Hub and an object,
both on loopback, read by the real executable ($YETO_BIN) with its real helpers in Python.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Any

import pyarrow
import pytest
from pyarrow import ipc, parquet
from shared.combinations import VARIANT
from shared.hub_server import Hub, hub
from shared.models.chat_fixtures import make_model, make_tokenizer, talk
from shared.runs.backend import NUMPY, NUMPY_ONLY
from shared.s3_server import S3, s3

__all__ = ["hub", "s3"]  # fixtures

DRY_RUN = f"launch --gpu local:1xcpu --dry-run {' '.join(NUMPY)}"
ROWS = [{"messages": talk(f"{i}+{i}?", f"{2 * i}")} for i in range(5)]


@pytest.fixture
def environment(hub: Hub, s3: S3, tmp_path: Path) -> dict[str, str]:
    make_tokenizer("llama").save_pretrained(tmp_path / "model")
    places = {"YETO_HOME": str(tmp_path / "home"), "NO_COLOR": "1", "PYTHONPATH": NUMPY_ONLY}
    return s3.environment() | hub.environment(tmp_path / "hub") | places


def read(environment: dict[str, str], folder: Path, verb: str, *sources: str) -> str:
    """What a verb says about the sources."""
    flags = [word for source in sources for word in ("--data", source)]
    done = subprocess.run(
        [os.environ["YETO_BIN"], *verb.split(), "--model", str(folder / "model"), *flags],
        env=environment,
        cwd=folder,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def build(environment: dict[str, str], folder: Path, *sources: str) -> Path:
    """Their token cache."""
    return Path(read(environment, folder, "data build", *sources).strip())


def test_rows_of_a_store_and_of_the_hub_are_trained_as_local_ones(
    environment: dict[str, str], hub: Hub, s3: S3, tmp_path: Path
) -> None:
    table = pyarrow.Table.from_pylist(ROWS)
    parquet.write_table(table, tmp_path / "rows.parquet")
    content = (tmp_path / "rows.parquet").read_bytes()
    commit = hub.add("org/set", {"data/train-0.parquet": content, "README.md": b"rows"})
    s3.put("rows/a.parquet", content)
    local = build(environment, tmp_path, "rows.parquet")
    # The cache's key knows content, not places; of a data set it also knows the split.
    assert build(environment, tmp_path, "s3://runs/rows/") == local
    of_hub = build(environment, tmp_path, "org/set")
    assert of_hub.stat().st_size > 0
    hub.server.shutdown()
    hub.server.server_close()
    assert build(environment, tmp_path, f"org/set@{commit}") == of_hub


def test_a_hub_dataset_gives_its_main_config_and_the_split_of_the_mode(environment, hub, tmp_path):
    splits = [{"split": name, "path": f"{name}.jsonl"} for name in ("train_gen", "train_sft")]
    configs = [{"config_name": "small", "data_files": "small.jsonl"}]
    configs += [{"config_name": "main", "data_files": splits}]
    names = "small.jsonl", "train_gen.jsonl", "train_sft.jsonl"
    hub.add("org/set", dict.fromkeys(names, b'{"text": "a"}'), {"configs": configs})
    assert "org/set/train_sft.jsonl:1" in read(environment, tmp_path, "data preview", "org/set")


def test_files_selects_files_of_a_hub_dataset(environment, hub, tmp_path):
    hub.add("org/set", {"en/a.csv": b"text\nyes\n", "train.jsonl": b'{"text": "ja"}'})
    shown = read(environment, tmp_path, "data preview", "org/set#files=en/**")
    assert "org/set/en/a.csv:2" in shown and "train.jsonl" not in shown


def test_a_table_in_a_store_or_on_the_hub_is_read_as_a_local_one(
    environment: dict[str, str], hub: Hub, s3: S3, tmp_path: Path
) -> None:
    content = gzip.compress(b"instruction;output\n2+2?;4\nAgent?;007\n")
    (tmp_path / "rows.csv.gz").write_bytes(content)
    hub.add("org/set", {"train.csv.gz": content, "notes.txt": b"rows"})
    s3.put("tables/a.csv.gz", content)
    sources = ("rows.csv.gz", "s3://runs/tables/", "org/set")
    shown = read(environment, tmp_path, "data preview --rows 6", *sources)
    for place in ("rows.csv.gz:3", "s3://runs/tables/a.csv.gz:3", "org/set/train.csv.gz:3"):
        assert place in shown
    assert shown.count("⟦007") == 3


@VARIANT
def test_machines_share_a_token_cache_through_a_store(
    environment: dict[str, str], s3: S3, tmp_path: Path
) -> None:
    make_model(tmp_path / "model", "llama")
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))

    def on(machine: str, verb: str = "data build -o json") -> dict[str, Any]:
        verb += f" --cache-dir {tmp_path / machine} --cache-store s3://runs/tokens"
        return json.loads(read(environment, tmp_path, verb, "rows.jsonl"))

    on("a", DRY_RUN)
    assert s3.keys("tokens") == [], "a dry run leaves nothing there"
    made = Path(on("a")["cache"])
    assert s3.keys("tokens") == [made.name]
    assert on("b")["found"] and (tmp_path / "b" / made.name).read_bytes() == made.read_bytes()

    damaged = bytearray(made.read_bytes())
    damaged[2 * 4096] ^= 1
    other_rows = build(environment, tmp_path, "rows.jsonl#rows=2").read_bytes()
    for number, wrong in enumerate((bytes(damaged), other_rows)):
        s3.put(f"tokens/{made.name}", wrong)
        assert not on(f"c{number}")["found"]
        assert on(f"d{number}")["found"], "who had to make it has mended the store"
    s3.put(f"tokens/{made.name}", bytes(damaged))
    on("e", DRY_RUN)
    on("e")
    assert on("f")["found"], "what the check of a launch found is mended by its islands"
    assert not list(tmp_path.glob("*/downloads/files/*"))


def test_a_launch_pins_the_commit_that_it_has_read(
    environment: dict[str, str], hub: Hub, s3: S3, tmp_path: Path
) -> None:
    make_model(tmp_path / "model", "llama")
    lines = "".join(json.dumps(row) + "\n" for row in ROWS).encode()
    commit = hub.add("org/set", {"train.jsonl": lines})
    s3.put("lines/a.jsonl", lines)
    verb = DRY_RUN
    plan = json.loads(read(environment, tmp_path, verb, "org/set", "s3://runs/lines/"))
    words = [word for word in plan["islands"][0]["argv"] if word.startswith("--data=")]
    assert words == [f"--data=org/set@{commit}", "--data=s3://runs/lines/"]
    assert plan["check"]["rows"] == 2 * len(ROWS)
    of_hub, of_store = plan["check"]["sources"]
    assert (of_hub["id"], of_store["id"]) == ("org/set", "s3://runs/lines/")
    seen = {"bytes": len(lines), "sha256": hashlib.sha256(lines).hexdigest()}
    assert of_hub["files"] == [{"name": "org/set/train.jsonl", "etag": None, **seen}]
    tag = f'"{hashlib.md5(lines).hexdigest()}"'  # as S3 makes it
    assert of_store["files"] == [{"name": "s3://runs/lines/a.jsonl", "etag": tag, **seen}]


def test_a_saved_data_set_is_read_as_it_was_saved(
    environment: dict[str, str], tmp_path: Path
) -> None:
    folder = tmp_path / "saved" / "train"
    folder.mkdir(parents=True)
    (tmp_path / "saved" / "dataset_dict.json").write_text('{"splits": ["train"]}')
    state = {"_data_files": [{"filename": "data-00000-of-00001.arrow"}], "_split": "train"}
    (folder / "state.json").write_text(json.dumps(state))
    table = pyarrow.Table.from_pylist(ROWS)
    with ipc.new_stream(folder / "data-00000-of-00001.arrow", table.schema) as writer:
        writer.write_table(table)
    assert build(environment, tmp_path, "saved").stat().st_size > 0


def test_a_dataset_with_more_files_than_the_hubs_summary_is_read_whole(environment, hub, tmp_path):
    rows = [{"messages": talk(f"{n}+1?", f"{n + 1}")} for n in range(30)]
    shards = {f"data/train-{n:05}.jsonl": json.dumps(row).encode() for n, row in enumerate(rows)}
    hub.add("org/set", shards)
    assert "30 read, 30 kept" in read(environment, tmp_path, "data stats", "org/set")
