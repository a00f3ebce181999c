# SPDX-License-Identifier: Apache-2.0
"""Releases are stored in the background, and a colocated engine does not wait for them."""

import subprocess
import sys
import threading
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from yeto.engines import shared_memory
from yeto.errors import YetoError
from yeto.rl.ports import Probe
from yeto.rl.releases import Fetcher, Publisher, list_releases
from yeto.rl.releases.handover import Handover
from yeto.rl.rounds.supply import Supply
from yeto.rl.stores.folder import FolderStore


class Island(FolderStore):
    """A supply with its store, whose writes wait for `finish`."""

    def __init__(self, folder, colocated):
        super().__init__(folder / "store")
        self.folder, self.open, self.error = folder, threading.Event(), None
        self.handover = Handover(folder, False) if colocated else None
        publisher = lambda: Publisher(self, folder, "delta", 16, 9, {})  # noqa: E731
        self.supply = Supply(self, MagicMock(), publisher, lambda event: None, self.handover)

    def put(self, key, content):
        assert self.open.wait(60)
        if self.error:
            raise self.error
        super().put(key, content)

    def start(self, version):
        self.open.clear()
        (export := self.folder / "export").mkdir(exist_ok=True)
        save_file({"w": np.full(9999, version, np.int16)}, export / "model.safetensors")
        self.supply.start_release(export, version, Probe([1, 2], [-1.0], 0.1))

    def finish(self, error=None):
        self.error = error
        self.open.set()
        self.supply.finish_release()

    def announced(self):
        return {call.args[1] for call in self.supply.buffer.announce.call_args_list}


def value_of(policy):
    return load_file(policy.folder / "model.safetensors")["w"][0]


def test_a_colocated_engine_has_the_weights_before_the_store(tmp_path):
    island = Island(tmp_path, colocated=True)
    for version in range(3):
        island.start(version)
        assert version in island.announced() and len(list_releases(island)) == version
        island.finish()
        assert island.supply.release_key == island.handover.key
        stored = Fetcher(island, tmp_path).fetch(list_releases(island)[-1].key)
        assert value_of(stored) == value_of(island.handover.policy) == version
    assert len(list((tmp_path / "handover").iterdir())) == 1


def test_other_workers_learn_only_of_stored_releases(tmp_path):
    island = Island(tmp_path, colocated=False)
    island.start(0)
    assert not island.announced() and not island.supply.needs_release
    island.finish()
    assert island.supply.release_key == list_releases(island)[0].key


def test_an_engine_is_at_most_one_version_ahead_of_a_failing_store(tmp_path):
    island = Island(tmp_path, colocated=True)
    for version in (0, 1):
        island.start(version)
        island.finish(YetoError("E_IO", "the disk is full"))
        assert island.announced() == {0} and island.supply.release_key is None
    island.start(1)
    island.finish()
    assert island.announced() == {0, 1} and island.supply.release_key == island.handover.key


def test_an_error_in_the_background_reaches_the_trainer(tmp_path):
    island = Island(tmp_path, colocated=False)
    island.supply.buffer.poll.side_effect = YetoError("E_FENCED", "replaced")
    island.start(0)
    with pytest.raises(YetoError, match="replaced"):
        island.finish()


def test_shared_memory_is_freed_after_a_kill(tmp_path):
    program = f"""
import os, pathlib
from yeto.engines.shared_memory import memory_folder
with memory_folder(pathlib.Path({str(tmp_path)!r}), 1) as folder:
    (folder / "weights").write_text("1")
    print(folder, end="", flush=True)
    os.kill(os.getpid(), 9)
"""
    # This also waits for the process that cleans up, which has the same output.
    folder = Path(
        subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stdout
    )
    assert folder.parent == shared_memory.ROOT and not folder.exists()


def test_weights_too_large_for_shared_memory_use_the_disk(tmp_path, capsys):
    with shared_memory.memory_folder(tmp_path, 1e15) as folder:
        assert folder == tmp_path
    assert tmp_path.exists() and "through the disk" in capsys.readouterr().err
