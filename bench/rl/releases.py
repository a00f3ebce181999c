# SPDX-License-Identifier: Apache-2.0
"""Policy releases of SmolLM2-135M, on weights from real AdamW steps: the size and speed of a delta,
and the time from publishing to serving with the hf engine over a slow link."""

import asyncio
import math
import shutil
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from bench.figures import Figure
from bench.rl.adamw_steps import write_versions
from scripts import demo_model
from yeto import _core
from yeto.engines import open_engines
from yeto.learner.options import parse
from yeto.rl.ports import Engine
from yeto.rl.releases import Fetcher, Publisher
from yeto.rl.releases.delta import BLOCK_VALUES, write_delta
from yeto.rl.stores.folder import FolderStore

WEIGHTS = "model.safetensors"
LINK_BYTES_PER_S = 200e6 / 8
REPEATS = 3


class ThrottledStore(FolderStore):
    """The trainer and the reader each reach it over a link of their own. Sleeping stands for it."""

    bytes_per_s = math.inf

    def put(self, key: str, content: bytes | Path) -> None:
        size = content.stat().st_size if isinstance(content, Path) else len(content)
        time.sleep(size / self.bytes_per_s)
        super().put(key, content)

    def get(self, key: str, max_bytes: int) -> bytes:
        content = super().get(key, max_bytes)
        time.sleep(len(content) / self.bytes_per_s)
        return content

    def download(self, key: str, path: Path, max_bytes: int) -> None:
        super().download(key, path, max_bytes)
        time.sleep(path.stat().st_size / self.bytes_per_s)


def codec_figures(old_file: Path, new_file: Path) -> Iterator[str]:
    """Times are CPU seconds of one thread, with both versions in memory."""
    old, new = np.fromfile(old_file, np.uint16), np.fromfile(new_file, np.uint16)
    p = np.count_nonzero(old != new) / len(old)
    bound = (-p * math.log2(p) - (1 - p) * math.log2(1 - p) + 1.3 * p) * len(old) / 8
    with tempfile.NamedTemporaryFile() as delta:
        write_delta(old_file, new_file, Path(delta.name))
        size = Path(delta.name).stat().st_size
    yield Figure("rl/delta_changed", "share of values").line([p])
    yield Figure("rl/delta_size", "bound / size", goal=1.0).line([bound / size])

    blocks = [slice(at, at + BLOCK_VALUES) for at in range(0, len(old), BLOCK_VALUES)]
    values, encode, apply = old.copy(), [], []
    for _ in range(5):
        begun = time.thread_time()
        np.copyto(values, old)
        copied = time.thread_time()
        deltas = [_core.encode_delta(old[block], new[block]) for block in blocks]
        encoded = time.thread_time()
        for code, block in zip(deltas, blocks, strict=True):
            _core.apply_delta(code, values[block])
        apply.append((copied - begun) / (time.thread_time() - encoded))
        encode.append((copied - begun) / (encoded - copied))
        assert np.array_equal(values, new)
    yield Figure("rl/delta_encode", "x memcpy", goal=0.15).line(encode)
    yield Figure("rl/delta_apply", "x memcpy", goal=0.25).line(apply)


async def serve_releases(
    engine: Engine, versions: list[Path], root: Path, kind: str, bytes_per_s: float
) -> tuple[float, float]:
    """The median seconds from publishing to serving, and of the engine's pause."""
    store = ThrottledStore(root / "store")
    publisher, fetcher = Publisher(store, root, kind, 16, 1, {}), Fetcher(store, root)
    latencies, pauses = [], []
    for version in range(REPEATS + 1):
        folder = shutil.copytree(versions[version % 2], root / "weights")
        begun = time.perf_counter()
        release = await asyncio.to_thread(publisher.publish, folder, version, None)
        policy = await asyncio.to_thread(fetcher.fetch, release.key)
        paused = time.perf_counter()
        await engine.activate(policy)
        pauses.append(time.perf_counter() - paused)
        latencies.append(time.perf_counter() - begun)
        fetcher.retire(policy)
        publisher.collect([version])
        store.bytes_per_s = bytes_per_s  # The first release only prepares the reader.
    return statistics.median(latencies[1:]), statistics.median(pauses[1:])


async def latency_figures(base: Path, versions: list[Path], root: Path) -> list[str]:
    flags = ["--training-mode=rl", f"--model={base}", "--data=unused", "--out-dir=unused"]
    flags += ["--reward-function=math", "--device=cpu", "--rollout-engine=hf", "--tuning=full"]
    async with open_engines(parse(flags), base, root / "engine", [0], False) as engine:
        _, fast_pause = await serve_releases(engine, versions, root / "a", "full", math.inf)
        full, pause = await serve_releases(engine, versions, root / "b", "full", LINK_BYTES_PER_S)
        delta, _ = await serve_releases(engine, versions, root / "c", "delta", LINK_BYTES_PER_S)
    return [
        Figure("rl/release_latency", "full / delta").line([full / delta]),
        Figure("rl/release_latency_delta", "s").line([delta]),
        Figure("rl/release_pause", "slow link / no limit", limit=1.5).line([pause / fast_pause]),
    ]


def figures() -> Iterator[str]:
    base = demo_model.fetch()
    with tempfile.TemporaryDirectory() as temporary:
        root = Path(temporary)
        versions = [root / "old", root / "new"]
        write_versions(base, *versions)
        yield from codec_figures(*(folder / WEIGHTS for folder in versions))
        yield from asyncio.run(latency_figures(base, versions, root))
