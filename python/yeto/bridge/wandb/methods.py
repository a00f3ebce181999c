# SPDX-License-Identifier: Apache-2.0
"""The calls of the part wandb. One process serves one check, or one run."""

import atexit
import functools
import os
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from yeto._file_lock import acquire
from yeto.bridge.wandb.client import Client, Upload
from yeto.bridge.wandb.rows import SYNCER
from yeto.bridge.wandb.source import Target, read_outcome, read_run
from yeto.errors import YetoError

_FINISH_S = 60
_FOR_HEAD = (
    "WANDB_TAGS",
    "WANDB_INSECURE_DISABLE_SSL",
    "WANDB__SERVICE_WAIT",
    "WANDB_INIT_TIMEOUT",
)


def check(project: str, online: bool, on_head: bool, ask_server: bool) -> dict[str, Any]:
    """Before a launch. Gives the variables that a head node needs, which are secret, and a note."""
    with tempfile.TemporaryDirectory() as folder:
        client = Client(Path(folder), Target(project, online=online))
        if not online:
            return {"variables": [], "note": ""}
        login = client.log_in()
        note = client.verify() if ask_server else ""
    if on_head and login.key is None:
        what = "a W&B identity token cannot be given to a head node"
        raise YetoError("E_CREDENTIALS", what, hint="use an API key, or --wandb-mode offline")
    variables = {"WANDB_API_KEY": login.key, "WANDB_BASE_URL": login.url}
    variables |= {name: os.environ.get(name) for name in _FOR_HEAD}
    return {
        "variables": [f"{name}={value}" for name, value in variables.items() if value and on_head],
        "note": note and f"{note}; the run will keep trying, and train meanwhile",
    }


@functools.cache
def _upload_of(folder: Path) -> Upload:
    source = read_run(folder)
    files = folder / "wandb"
    files.mkdir(exist_ok=True)
    # The client of a controller that was killed may still be sending. The lock ends with us.
    atexit.register(acquire(files / "lock").release)
    # The client cannot append to an offline run, so each process writes all rows again.
    for earlier in files.glob(f"*run-*-{source.id}-*"):
        shutil.rmtree(earlier)
    client = Client(folder, source.target)
    if source.target.online:
        client.log_in()
    return Upload(client, source, _FINISH_S)


def upload(folder: str) -> dict[str, Any]:
    """Sends what is new in the run's folder."""
    _upload_of(Path(folder)).send()
    return {}


def finish(folder: str, failed: bool) -> dict[str, Any]:
    """Sends the rest and ends the W&B runs. state.json does not say yet whether the run failed."""
    running = _upload_of(Path(folder))
    running.finish({SYNCER} if failed else read_outcome(Path(folder)).failed)
    print(running.report(), file=sys.stderr)
    return {}


METHODS = {one.__name__: one for one in (check, upload, finish)}
