# SPDX-License-Identifier: Apache-2.0
"""The Hub's token reaches a rented head and its nodes, and no command line or log.

The dataset is gated, and the machines of cloud_double.py begin without the submitter's token and
cache. So an island that trains has got the token from the head.
"""

import contextlib
import sys
from pathlib import Path

import pytest
from shared.clouds.rented_fleet import LAUNCH, cloud, machines
from shared.paths import TESTS
from shared.runs.cli_fakes import until
from shared.runs.lab import ENDLESS, Lab, lab

assert lab and cloud  # fixtures

TOKEN = "hf_onlyForThisTest0123456789"
HUB = f"""
import pathlib, signal, sys
sys.path.insert(0, "{TESTS}")
from shared.hub_server import Hub
folder, hub = pathlib.Path(sys.argv[1]), Hub()
hub.add("org/rows", {{"train.jsonl": (folder / "rows.jsonl").read_bytes()}})
hub.gated["org/rows"] = (folder / "expected").read_text()
(folder / "url.new").write_text(hub.url)
(folder / "url.new").rename(folder / "url")
signal.pause()
"""


@pytest.mark.slow(reason="it starts a head and an island")
@pytest.mark.parametrize("source", ["login", "variable"])
def test_the_token_reaches_head_and_node(lab: Lab, cloud: Path, source: str) -> None:
    (lab.folder / "expected").write_text(TOKEN)
    lab.spawn("hub", sys.executable, "-c", HUB, str(lab.folder))
    until((lab.folder / "url").exists, "the Hub")
    lab.env = {k: v for k, v in lab.env.items() if not k.startswith(("HF_", "XDG_CACHE"))}
    lab.env["HF_ENDPOINT"] = (lab.folder / "url").read_text()
    saved = lab.folder / ".cache/huggingface/token"  # where `hf auth login` writes it
    if source == "login":
        saved.parent.mkdir(parents=True)
        saved.write_text(TOKEN + "\n")
    else:
        lab.env["HF_TOKEN"] = TOKEN
    lab.rows = Path("org/rows")
    run = lab.launch("paid", "aws:1xl4@us-west-2", *ENDLESS, "--offline", "-y")
    run.wait_for_step(1)
    for command_line in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):
            assert TOKEN.encode() not in command_line.read_bytes()
    files = [file for top in (cloud, lab.home) for file in top.rglob("*") if file.is_file()]
    for file in files:
        with contextlib.suppress(FileNotFoundError):
            assert TOKEN.encode() not in file.read_bytes(), file
    assert any(file.suffix == ".log" for file in files) and len(machines(cloud)) == 2
    assert lab("down", "paid", "-y").returncode == 0

    # The submitter's cache now has the rows, but without the token no node could get them.
    saved.unlink(missing_ok=True)
    lab.env.pop("HF_TOKEN", None)
    line = ["org/rows" if word == "rows.jsonl" else word for word in LAUNCH]
    refused = lab(*line, "--gpu=aws:1xl4@us-west-2")
    assert refused.returncode == 77, refused.stderr
    assert "the islands could not download it: the dataset is gated" in refused.stderr
