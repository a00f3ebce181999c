# SPDX-License-Identifier: Apache-2.0
"""Goal (FB-17): a node learns before any download that its disk or memory cannot hold the model.

Method: the real huggingface_hub against a Hub on loopback; the sizes of the machine are told.
"""

import subprocess
import sys
from pathlib import Path

import pytest
from shared.hub_server import Hub, hub
from shared.paths import PYTHON_SOURCES

from yeto import preflight

__all__ = ["hub"]  # a fixture

WITH_DISK = """import shutil, sys, types
from yeto import preflight
shutil.disk_usage = lambda _: types.SimpleNamespace(free=int(sys.argv[1]))
sys.exit(preflight.main(sys.argv[2:]))"""


@pytest.mark.slow(reason="six processes import the Hub's client")
def test_the_disk_must_hold_what_the_cache_of_the_hub_lacks(hub: Hub, tmp_path: Path) -> None:
    commit = hub.add("org/name", {"a.safetensors": b"a" * 700, "b.safetensors": b"b" * 300})
    env = hub.environment(tmp_path / "hub")

    def python(*words: str) -> int:
        source = PYTHON_SOURCES
        return subprocess.run([sys.executable, "-c", *words], env=env, cwd=source).returncode

    def exit_with(free: int, model: str = "org/name") -> int:
        flags = f"--model={model} --model-revision={commit} --lora-r=8 --verdict={tmp_path}/why"
        return python(WITH_DISK, str(free), *flags.split())

    assert (exit_with(1000), exit_with(999)) == (0, 11)
    assert "raise --disk-size" in (tmp_path / "why").read_text()
    assert not list(tmp_path.rglob("*.safetensors")), "nothing was fetched"
    fetch = "import huggingface_hub as hub; hub.hf_hub_download('org/name', 'a.safetensors')"
    assert python(fetch) == 0
    assert (exit_with(300), exit_with(299)) == (0, 11)
    assert exit_with(0, "org/unknown") == 0, "the learner says what is wrong with that"


@pytest.mark.parametrize(
    ("flags", "least"),
    [
        ("", 2000),
        ("--base-quantization=nf4", 500),
        ("--tuning=full", 12000),
        ("--tuning=full --cards=8", 4000),
        ("--tuning=full --cards=8 --ranks-here=8 --ranks=16 --shard=fsdp", 2000),
        ("--tuning=full --cards=8 --ranks-here=8 --ranks=16 --shard=ddp", 4000),
    ],
)
def test_memory_must_hold_what_training_keeps_there(
    flags: str, least: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert preflight.host_bytes() > 1e8
    monkeypatch.setattr(preflight, "card_trouble", lambda *_: None)
    line = ["--model=./inputs/model", "--weights-bytes=4000", *flags.split()]
    for has, code in ((least, 0), (least - 1, 11)):
        monkeypatch.setattr(preflight, "host_bytes", lambda has=has: has)
        assert preflight.main(line) == code
