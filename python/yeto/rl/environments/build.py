# SPDX-License-Identifier: Apache-2.0
"""Creates a virtual environment from its lock file, once per machine."""

import asyncio
import fcntl
import hashlib
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yeto
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl.process import start_child

LOCKS = Path(__file__).parent / "locks"


def requirements_in(path: Path) -> list[str]:
    return [line for line in path.read_text().splitlines() if line[:1].isalnum()]


def describe(name: str) -> str:
    return f"from {name}.txt"


def create(name: str, flag: str) -> str:
    lock = LOCKS / f"{name}.txt"
    digest = hashlib.sha256(lock.read_bytes() + sys.version.encode()).hexdigest()
    folder = Path(yeto.home()) / "environments" / f"{name}-{digest[:16]}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as mutex:
        fcntl.flock(mutex, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            log.info(f"installing {name} into {folder}; this takes minutes, once per machine")
            with ThreadPoolExecutor() as thread:
                thread.submit(asyncio.run, _install(name, lock, folder, flag)).result()
            (folder / "complete").touch()
    return str(folder / "bin" / "python")


async def _install(name: str, lock: Path, folder: Path, flag: str) -> None:
    create = [sys.executable, "-m", "venv", "--clear", str(folder)]
    install = [str(folder / "bin" / "python"), "-m", "pip", "install", "-r", str(lock)]
    variables = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    for command in (create, install):
        async with start_child(command, variables, Path(f"{folder}.log")) as child:
            ended = await child.ended(3600)
            if child.process.returncode != 0:
                raise YetoError(
                    "E_SETUP",
                    f"cannot install {name}: {command[2]} {ended}\n{child.tail()}",
                    str(child.log),
                    f"check the network and the free disk space, or install {name} yourself and "
                    f"name its interpreter with {flag}",
                )
