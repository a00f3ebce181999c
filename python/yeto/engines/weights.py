# SPDX-License-Identifier: Apache-2.0
"""Turns a policy into files that the engine can load."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from yeto.child_process import start_child
from yeto.engines.settings import Settings
from yeto.errors import YetoError
from yeto.generation import Policy

DTYPES = {"float32": "fp32", "bfloat16": "bf16", "float16": "fp16"}
_MERGE_SECONDS = 3600


@dataclass(frozen=True, eq=False)
class Weights:
    """A whole model, or an adapter for the base model."""

    policy: Policy
    model: Path | None
    adapter: Path | None


async def merge_adapter(settings: Settings, adapter: Path, out: Path) -> None:
    """Writes the base model with the adapter merged into it, in the engine's precision."""
    command = [sys.executable, "-P", "-m", "yeto", "merge"]
    command += [f"--adapter={adapter}", f"--out={out}"]
    command += [f"--base={settings.base}", f"--dtype={DTYPES[settings.dtype]}"]
    command += ["--allow-unchanged"]  # Policy version 0 is the base model.
    log = out.parent / "merge.log"
    log.unlink(missing_ok=True)
    async with start_child(command, os.environ, log) as child:
        ended = await child.ended(_MERGE_SECONDS + 2 * settings.read_seconds)
        if child.process.returncode != 0:
            raise YetoError(
                "E_MODEL",
                f"cannot merge the adapter for the engine: yeto merge {ended}\n{child.tail()}",
                str(adapter),
                "with --rl-release-format full, the trainer merges the adapter instead",
            )
