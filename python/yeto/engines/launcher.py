# SPDX-License-Identifier: Apache-2.0
"""Starts one server process on a free loopback port, and explains why one has failed."""

import asyncio
import contextlib
import os
import re
import secrets
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yeto.child_process import Child, start_child
from yeto.engines import memory
from yeto.engines.server import KEY_VARIABLE, Server
from yeto.engines.settings import Settings, engine_environment, engine_name
from yeto.environments import PACKAGES, toolkit
from yeto.environments._search_path import with_overlay
from yeto.environments.interpreter import base_variables
from yeto.learner.log import log

# With the trainer's variables, a server would join its process group or could not sleep.
_TRAINER_VARIABLES = re.compile(
    r"((LOCAL|GROUP|ROLE)_)?(RANK|WORLD_SIZE)|MASTER_.*|TORCHELASTIC_.*|PYTORCH_(CUDA_)?ALLOC_CONF"
)
# A server reads local files only, so it needs no credentials.
_SECRETS = re.compile(r".*(_KEY|_KEY_ID|_TOKEN|_TOKEN_ID|_SECRET|PASSWORD|CREDENTIALS)")
_HINTS = {
    "out of memory|outofmemory|not enough memory|free memory|kv cache": (
        "if memory ran out, change --rollout-memory-fraction, lower --rollout-concurrency or "
        "--rollout-max-response-len, or raise --rollout-num-gpus-per-engine"
    ),
    "no module named|importerror": "the engine's environment is incomplete; run `{repair}`",
    "unrecognized arguments|error: argument": (
        "check --rollout-engine-arg, and that the engine has the version that Yeto supports"
    ),
    "nvcc|cuda_home|libcudart|ninja: build stopped": (
        "the engine compiles kernels: install g++ and the CUDA toolkit of its PyTorch, and set "
        "CUDA_HOME with --env"
    ),
    "driver|no cuda gpus": "check nvidia-smi; the engine needs a driver for its version of CUDA",
    "not supported|unsupported|does not support": "try another --rollout-engine for this model",
    "traceback|error": "read the engine's log, or try another --rollout-engine",
    "signal 9": "the system may have run out of memory; lower --rollout-concurrency",
}


def hint_for(failure: str, settings: Settings) -> str:
    """What to do about a failure, given its description and the end of the server's log."""
    found = (hint for pattern, hint in _HINTS.items() if re.search(pattern, failure, re.IGNORECASE))
    hint = next(found, "read the engine's log, or try another --rollout-engine")
    return hint.format(repair=engine_environment(settings.options).repair_command())


def was_bad_luck(failure: str) -> bool:
    """Whether a start that failed like this may succeed the next time. SGLang kills itself after
    an error, so only a signal without an error in the log came from outside."""
    killed = "killed by signal" in failure and not re.search("Traceback|Error", failure)
    return killed or "address already in use" in failure.lower()


def arguments_of(kind: type[Server], settings: Settings, model: Path, port: str) -> list[str]:
    options = settings.options
    words = [*kind.arguments(settings, model), "--host=127.0.0.1", f"--port={port}"]
    words += ["--trust-remote-code"] if options.trust_remote_code else []
    return [*words, *(options.rollout_engine_arg or ())]


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return int(free.getsockname()[1])


@dataclass(frozen=True)
class Address:
    url: str
    key: str
    child: Child | None = None  # None for a server that the user runs, or for a `task`.
    task: asyncio.Task[None] | None = None  # A server in this process.


@dataclass(frozen=True)
class Launcher:
    """The place of one server: its devices and log, or the URL of one that the user runs."""

    kind: type[Server]
    settings: Settings
    log: Path
    devices: Sequence[int] = ()
    url: str | None = None

    @contextlib.asynccontextmanager
    async def start(self, python: str, model: Path) -> AsyncIterator[Address]:
        if self.url:
            yield Address(self.url, os.environ.get(KEY_VARIABLE, ""))
            return
        key = secrets.token_hex(24)
        if self.settings.shared_model:
            from yeto.engines.hf_server import serve_shared  # It imports PyTorch.

            task = asyncio.create_task(serve_shared(self.settings, key, port := _free_port()))
            try:
                yield Address(f"http://127.0.0.1:{port}", key, task=task)
            finally:
                task.cancel()
                await asyncio.wait([task])
            return
        settings, variables = self.settings, await asyncio.to_thread(self._variables, python, key)
        if not settings.on_cpu:
            settings = await asyncio.to_thread(self._measured, variables["CUDA_VISIBLE_DEVICES"])
        command = [python, *arguments_of(self.kind, settings, model, str(port := _free_port()))]
        async with start_child(command, variables, self.log) as child:
            yield Address(f"http://127.0.0.1:{port}", key, child)

    def _measured(self, gpus: str) -> Settings:
        if (gpu := memory.measure(gpus)) is None:
            log.warning(f"the free memory of GPU {gpus} is unknown; assuming that all is free")
            return self.settings
        settings = replace(self.settings, gpu=gpu)
        log.info(
            f"the engine on GPU {gpus} gets {settings.memory_fraction * gpu.total / 1e9:.1f} GB; "
            f"{gpu.free / 1e9:.1f} of {gpu.total / 1e9:.1f} GB are free"
        )
        return settings

    def _variables(self, python: str, key: str) -> dict[str, str]:
        variables = with_overlay(base_variables(), None)
        variables = {k: v for k, v in variables.items() if not _TRAINER_VARIABLES.fullmatch(k)}
        variables = {k: v for k, v in variables.items() if not _SECRETS.fullmatch(k)}
        variables.pop("PYTHONDONTWRITEBYTECODE", None)  # It would double the time of each start.
        plugins = str(Path(__file__).parent / "plugins")
        # Engines run tools of their environment, such as ninja.
        for name, first in (("PYTHONPATH", plugins), ("PATH", os.path.dirname(python))):
            variables[name] = os.pathsep.join(filter(None, [first, variables.get(name)]))
        variables |= {KEY_VARIABLE: key, "HF_HUB_OFFLINE": "1", "PYTHONUNBUFFERED": "1"}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo"}
        variables["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"
        if self.settings.on_cpu:
            variables |= {"OMP_NUM_THREADS": str(len(self.devices)), "TORCHDYNAMO_DISABLE": "1"}
        else:
            visible = variables.get("CUDA_VISIBLE_DEVICES")
            gpus = [visible.split(",")[i] if visible else str(i) for i in self.devices]
            variables["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
            if engine_name(self.settings.options) in PACKAGES:
                variables = toolkit.find(python).added_to(variables)
        return variables | self.kind.variables(self.settings, key)
