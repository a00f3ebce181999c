# SPDX-License-Identifier: Apache-2.0
"""Gives a colocated engine the trainer's exported weights directly, without the store."""

import os
import secrets
import shutil
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.process.full_disk import waiting_for_space
from yeto.rl.ports import Policy, Probe
from yeto.rl.releases.manifest import release_key


class Handover:
    """The trainer offers a policy during its turn, and the worker reads it during the engine's."""

    def __init__(self, scratch: Path, is_adapter: bool) -> None:
        self.key: str | None = None
        self.policy: Policy | None = None
        self._folder = scratch.absolute() / "handover"
        self._is_adapter = is_adapter

    def offer(self, folder: Path, version: int, probe: Probe) -> str:
        """Replaces the policy by links to the files of `folder`, and returns its key. The key is
        random, because the engine would have to wait for a digest."""
        key = release_key(version, secrets.token_hex(8))

        def link() -> None:
            shutil.rmtree(self._folder, ignore_errors=True)
            shutil.copytree(folder, self._folder / key, copy_function=link_or_copy)

        try:
            waiting_for_space(link)
        except OSError as error:
            what = f"the weights for the engine cannot be written: {error}"
            raise YetoError("E_IO", what, str(self._folder), "free space there") from error
        self.key, self.policy = key, Policy(self._folder / key, version, self._is_adapter, probe)
        return key


def link_or_copy(source: str | Path, target: str | Path) -> None:
    try:
        os.link(source, target)
    except OSError:  # Some file systems have no hard links.
        shutil.copyfile(source, target)
