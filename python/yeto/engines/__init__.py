# SPDX-License-Identifier: Apache-2.0
"""Engines: servers that generate tokens, behind one `Pool`. See docs/rl/engines.md."""

import asyncio
import contextlib
import resource
import shlex
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from yeto.engines.hf import Hf
from yeto.engines.launcher import Launcher, arguments_of
from yeto.engines.pool import Limits, Pool
from yeto.engines.server import KEY_VARIABLE, Server
from yeto.engines.settings import (
    ModelFacts,
    Settings,
    device_of,
    engine_environment,
    engine_name,
    gpu_capabilities,
)
from yeto.engines.sglang import Sglang
from yeto.engines.shared_memory import memory_folder
from yeto.engines.vllm import Vllm
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, read_json
from yeto.learner.checks.capabilities import facts_of, require
from yeto.learner.options import Options
from yeto.text.processor import ImageProcessor

__all__ = [
    "Pool",
    "can_share_base",
    "check_engine",
    "check_engine_flags",
    "device_of",
    "engine_name",
    "open_engines",
]

ENGINES: dict[str, type[Server]] = {"hf": Hf, "sglang": Sglang, "vllm": Vllm}
LIMITS = Limits()


@contextlib.asynccontextmanager
async def open_engines(
    options: Options,
    base_folder: Path,
    scratch: Path,
    devices: Sequence[int],
    shares_devices: bool,
    teacher: Settings | None = None,
    processor: ImageProcessor | None = None,
    shared_model: object = None,
) -> AsyncIterator[Pool]:
    """Starts the servers in the background; the first `activate` waits for them. `devices` are GPU
    indices, or on CPU one entry per core. The servers' logs go to `scratch`. With --rl-elastic
    `devices` are all of the island's, and servers start on the last --rl-rollout-gpus of them.
    They leave GPU memory for a `teacher`. A `shared_model` is served in this process."""
    check_engine_flags(options)
    base = base_folder.absolute()
    settings = Settings(
        options,
        base,
        ModelFacts.read(base),
        1,
        shares_devices,
        teacher=teacher,
        processor=processor,
        shared_model=shared_model,
    )
    async with open_pool(settings, scratch, devices) as pool:
        yield pool


@contextlib.asynccontextmanager
async def open_pool(
    settings: Settings, scratch: Path, devices: Sequence[int]
) -> AsyncIterator[Pool]:
    """As `open_engines`, for engines or a teacher."""
    options, scratch = settings.options, scratch.absolute()
    scratch.mkdir(parents=True, exist_ok=True)
    places: list[tuple[Sequence[int], str | None]] = [((), u) for u in options.rollout_url or ()]
    places = places or [(group, None) for group in _group_devices(options, devices)]
    servers = 1 if options.rl_elastic else len(places)  # Any of them may be left alone.
    settings = replace(settings, servers=servers)
    kind = ENGINES[engine_name(options)]
    launchers = [
        Launcher(kind, settings, scratch / f"engine-{index}.log", group, url)
        for index, (group, url) in enumerate(places)
    ]
    _allow_open_files(2 * settings.concurrency_of(len(places)) + 1024)  # A connection per response.
    gpus = options.rl_rollout_gpus or 0
    count = gpus // len(places[0][0]) if options.rl_elastic else len(places)
    pool = Pool(launchers, count, scratch, LIMITS.scaled(settings))
    with contextlib.ExitStack() as stack:
        merges = settings.gets_adapters and not kind.serves_adapters(settings)
        if merges and settings.shares_devices and not options.rollout_url:
            pool.merge_root = stack.enter_context(memory_folder(scratch, settings.weights_bytes))
        running = asyncio.create_task(pool.run())
        try:
            yield pool
        finally:
            running.cancel()
            await asyncio.wait([running])


def can_share_base(options: Options, base: Path) -> bool:
    """Whether the engine can run in the trainer's process, on its frozen weights."""
    of_process = options.rollout_python, options.rollout_engine_arg, options.rollout_memory_fraction
    is_here = options.rl_placement == "colocated" and not (options.rollout_url or any(of_process))
    if not (is_here and engine_name(options) == "hf"):
        return False
    settings = Settings(options, base, ModelFacts.read(base))
    return settings.gets_adapters and Hf.serves_adapters(settings)


def check_engine(
    options: Options, base: BaseFolder, processor: ImageProcessor | None = None
) -> list[str]:
    """Refuses what cannot work, and returns lines for the plan."""
    check_engine_flags(options, base)
    name = engine_name(options)
    kind = ENGINES[name]
    shared = options.rl_placement == "colocated"
    settings = Settings(
        options, base.path, ModelFacts.read(base.path), 1, shared, processor=processor
    )
    if processor and not kind.takes_images(settings):
        what = f"{name} does not take images for {settings.model.kind} models"
        able = [other for other, one in ENGINES.items() if one.takes_images(settings)]
        raise YetoError("E_CONFLICT", what, hint=f"use --rollout-engine {' or '.join(able)}")
    if options.rollout_url:
        place = f"already running at {', '.join(options.rollout_url)}"
    else:
        place = engine_environment(options).describe(options.rollout_remote)
    python = options.rollout_python or "python"
    command = shlex.join([python, *arguments_of(kind, settings, base.path, "PORT")])
    lines = [f"engine: {name}, {place}", f"engine command: {command}"]
    if settings.gets_adapters and not kind.serves_adapters(settings):
        lines += [f"{name} cannot serve this adapter, so each version is merged into the model"]
    return lines


def check_engine_flags(options: Options, base: BaseFolder | None = None) -> None:
    name = engine_name(options)
    config = read_json(base.path / "config.json") if base else None
    facts = facts_of(options, device_of(options), config)
    generates_here = not options.rollout_remote and options.rl_placement != "decoupled"
    if facts["@device"] == "cuda" and generates_here and gpu_capabilities():
        facts["@capability"] = str(max(gpu_capabilities()))
    require("engine", options, facts)
    for word in options.rollout_engine_arg or ():
        flag = word.partition("=")[0].replace("_", "-")
        if flag in ("--host", "--port", "--api-key", "--admin-api-key", *ENGINES[name].reserved):
            raise YetoError(
                "E_CONFLICT",
                f"--rollout-engine-arg cannot set {flag}, because Yeto sets it",
                hint="remove that argument",
            )
    for flag, urls in (
        ("--teacher-url", options.teacher_url),
        ("--rollout-url", options.rollout_url),
    ):
        if not all(map(_is_plain_url, urls or ())):
            what = f"{flag} takes an HTTP URL without a password or query"
            hint = f"for example http://127.0.0.1:30000; put the server's key into {KEY_VARIABLE}"
            raise YetoError("E_TYPE", what, hint=hint)


def _is_plain_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_address = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        return False
    return bool(has_address) and "@" not in parts.netloc and not (parts.query or parts.fragment)


def _group_devices(options: Options, devices: Sequence[int]) -> list[Sequence[int]]:
    if options.rl_elastic:  # From the end, because the trainer takes the first ones.
        size = options.rollout_num_gpus_per_engine
        return [devices[end - size : end] for end in range(len(devices), size, -size)]
    size = len(devices) if device_of(options) == "cpu" else options.rollout_num_gpus_per_engine
    if not devices or len(devices) % size:
        raise YetoError(
            "E_CONFLICT",
            f"{len(devices)} devices cannot be split into engines of {size}",
            hint="choose a --rollout-num-gpus-per-engine that divides the number of rollout GPUs",
        )
    return [devices[first : first + size] for first in range(0, len(devices), size)]


def _allow_open_files(count: int) -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < count:
        resource.setrlimit(resource.RLIMIT_NOFILE, (count if hard < 0 else min(count, hard), hard))
