# SPDX-License-Identifier: Apache-2.0
"""The Python environment of an engine. The pins of vLLM and SGLang conflict with the trainer's, so
each gets a virtual environment, which is created once per machine from a file in locks/."""

import asyncio
import fcntl
import hashlib
import importlib.util
import os
import shutil
import sys
from pathlib import Path

import yeto
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.engines.process import start_child
from yeto.rl.engines.settings import device_of, engine_name

LOCKS = Path(__file__).parent / "locks"
_INSTALL_SECONDS = 3600


def existing_python(options: Options) -> str | None:
    """The interpreter that has the engine, or None if Yeto has to create an environment."""
    name = engine_name(options)
    if options.rollout_python:
        return os.path.expanduser(options.rollout_python)
    if name == "hf" or importlib.util.find_spec(name):
        return sys.executable
    if device_of(options) == "cpu":
        raise YetoError(
            "E_CONFLICT",
            f"--rollout-engine {name} is not installed, and its wheel on PyPI needs a GPU",
            hint=f"use --rollout-engine hf, or install the CPU build of {name} from its makers "
            "and name its interpreter with --rollout-python",
        )
    return None


async def find_python(options: Options) -> str:
    """The engine's interpreter, after creating its environment if that is necessary."""
    if python := existing_python(options):
        if not shutil.which(python):
            raise YetoError(
                "E_NOT_FOUND",
                f"--rollout-python {python} is not an executable file",
                hint="give the interpreter of the engine's environment, such as ENV/bin/python",
            )
        return python
    name = engine_name(options)
    lock = LOCKS / f"{name}.txt"
    digest = hashlib.sha256(lock.read_bytes() + sys.version.encode()).hexdigest()
    folder = Path(yeto.home()) / "engines" / f"{name}-{digest[:16]}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as mutex:
        while True:  # Another island on this machine may be installing.
            try:
                fcntl.flock(mutex, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                await asyncio.sleep(1)
        if not (folder / "complete").exists():
            log.info(f"installing {name} into {folder}; this takes minutes, once per machine")
            await _install(name, lock, folder)
            (folder / "complete").touch()
    return str(folder / "bin" / "python")


async def _install(name: str, lock: Path, folder: Path) -> None:
    create = [sys.executable, "-m", "venv", "--clear", str(folder)]
    install = [str(folder / "bin" / "python"), "-m", "pip", "install", "-r", str(lock)]
    variables = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    for command in (create, install):
        async with start_child(command, variables, Path(f"{folder}.log")) as child:
            ended = await child.ended(_INSTALL_SECONDS)
            if child.process.returncode != 0:
                raise YetoError(
                    "E_SETUP",
                    f"cannot install {name}: {command[2]} {ended}\n{child.tail()}",
                    str(child.log),
                    f"check the network and the free disk space, or install {name} yourself and "
                    "name its interpreter with --rollout-python",
                )
