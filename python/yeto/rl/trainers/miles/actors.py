# SPDX-License-Identifier: Apache-2.0
"""Where Miles' actors run: a single one in this process, several on a Ray cluster of their own."""

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from yeto.backends.torch._rendezvous import LOOPBACK, keep_collectives_on_loopback, serve_store
from yeto.backends.torch.devices import choose_device
from yeto.engines.settings import device_of
from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.model.start_model import start_model
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.rl.trainers.miles.job import Arrays, Job, Rank
from yeto.rl.trainers.miles.versions import miles_module
from yeto.tasks.causal_lm.model import inherit_from_parent

_START_SECONDS = 86400  # Other nodes first download the model. --setup-timeout bounds that.
_OWN_MODEL = "YETO_MILES_MODEL"  # For their actors: the folder of this node's copy.
_RAY_VARIABLES = {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_AUTH_MODE": "token",
    "RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES": "1",  # As Miles: NCCL must see the peers.
    "RAY_memory_monitor_refresh_ms": "0",  # The memory that engines use is no reason to kill.
}


class Actors(Ranks):
    """To the island this is one rank. `count` is the number of Miles' ranks."""

    def __init__(self, device: int = 0, count: int = 1) -> None:
        self._device, self.count = device, count

    def start(self, job: Job) -> None:
        self._rank = Rank()
        self._rank_store = serve_store()
        self._rank.start(job, (1, 0, LOOPBACK, self._rank_store.port), self._device)

    def call(self, method: str, *arguments: Any) -> list[Any]:
        """What this method of each actor returns."""
        return [self._rank.call(method, *arguments)]

    def read(self, part: str) -> Iterator[Arrays]:
        """As the actors' `read`. The caller must take all chunks before its next call."""
        yield from self._rank.call("read", part)

    def close(self, failed: bool) -> None:
        if dist.is_initialized() and not failed:
            dist.destroy_process_group()


def start_actors(options: Options) -> Actors:
    """Returns in the driver only. On other nodes, one process keeps the node in the cluster."""
    if int(os.environ.get("WORLD_SIZE", "1")) == 1:
        keep_collectives_on_loopback()
        first = int(os.environ.get("YETO_FIRST_CARD", (options.seat or 0) * options.ranks))
        first = 0 if device_of(options) == "cpu" else first
        if options.ranks == 1:
            return Actors(first)
        return RayActors(options.ranks, range(first, first + options.ranks), LOOPBACK)
    if os.environ["LOCAL_RANK"] != "0":  # torchrun has started a process for each device.
        raise SystemExit(0)
    store, rank, count = next(dist.rendezvous("env://", timeout=timedelta(seconds=_START_SECONDS)))
    devices = range(int(os.environ["LOCAL_WORLD_SIZE"]))
    if rank == 0:
        return RayActors(count, devices, os.environ["MASTER_ADDR"], store)
    base = open_model(options, fetch_weights=True)
    float32 = choose_device(options)[1] == torch.float32
    os.environ[_OWN_MODEL] = str(
        start_model(options, base, inherit_from_parent(options, base), float32).path
    )
    while not store.check(["ray"]):  # It raises if the driver's node has ended.
        time.sleep(1)  # Polls, since the driver may download the model for any time.
    address, os.environ["RAY_AUTH_TOKEN"] = store.get("ray").decode().split()
    node = RayNode(devices, os.environ["MASTER_ADDR"], [f"--address={address}"])
    try:
        while not store.check(["finished"]):
            node.check()
            time.sleep(1)
    finally:
        node.stop()
    raise SystemExit(0)


class RayNode:
    """This machine's processes of Ray, which end with this process. See ray_node.py."""

    def __init__(self, devices: range, head: str, arguments: list[str]) -> None:
        os.environ.update(_RAY_VARIABLES)
        if head == LOOPBACK:  # Despite its name, this keeps Ray on loopback on Linux too.
            os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
        self.folder = Path(tempfile.mkdtemp(prefix="ray", dir="/tmp"))  # Socket paths are short.
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
        chosen = visible[devices.start : devices.stop] if any(visible) else map(str, devices)
        command = [sys.executable, "-m", f"{__package__}.ray_node", str(self.folder), *arguments]
        command += [f"--num-gpus={len(devices)}", f"--num-cpus={len(devices)}"]
        variables = {k: v for k, v in os.environ.items() if not k.startswith("TORCHELASTIC_")}
        with open(self.folder / "output", "wb") as output:
            self._process = subprocess.Popen(
                command,
                env=variables | {"CUDA_VISIBLE_DEVICES": ",".join(chosen)},
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                start_new_session=True,  # A signal to the island must leave time for a cut.
            )

    def check(self) -> None:
        if self._process.poll() is not None:
            lines = (self.folder / "output").read_text(errors="replace").strip().splitlines()
            hint = "check that Ray is installed beside Miles, and that /tmp has free space"
            raise YetoError("E_SETUP", "Ray has ended", " ".join(lines[-3:]), hint)

    def stop(self) -> None:
        self._process.communicate()
        shutil.rmtree(self.folder, ignore_errors=True)


class RayActors(Actors):
    def __init__(self, count: int, devices: range, host: str, store: Any = None) -> None:
        """`store` reaches the other nodes."""
        super().__init__(count=count)
        self._host, self._store = host, store
        os.environ["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
        self._node = RayNode(devices, host, ["--head", "--port=0", f"--node-ip-address={host}"])

    def start(self, job: Job) -> None:
        import ray
        from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

        placement = miles_module("ray.placement_group")  # Meanwhile Ray starts.
        self._connect()
        group, bundles, _ = placement._create_placement_group(self.count)
        self._ranks = [
            ray.remote(num_gpus=1)(_RayRank)
            .options(scheduling_strategy=PlacementGroupSchedulingStrategy(group, bundle))
            .remote()
            for bundle in bundles
        ]
        (master,) = self._results([self._ranks[0].start_store.remote()])
        places = [(self.count, number, *master) for number in range(self.count)]
        starts = zip(self._ranks, places, strict=True)
        self._results([rank.start_here.remote(job, place) for rank, place in starts])

    def call(self, method: str, *arguments: Any) -> list[Any]:
        import ray

        shared = [ray.put(one) if isinstance(one, list | dict) else one for one in arguments]
        return self._results([rank.call.remote(method, *shared) for rank in self._ranks])

    def read(self, part: str) -> Iterator[Arrays]:
        others = [rank.next_chunk.remote(part) for rank in self._ranks[1:]]
        while chunk := self._results([self._ranks[0].next_chunk.remote(part)], others)[0]:
            yield chunk
        self._results(others)

    def close(self, failed: bool) -> None:
        if ray := sys.modules.get("ray"):
            ray.shutdown()
        if self._store is not None and not failed:  # After a failure, torchrun ends the others.
            self._store.set("finished", "")
        self._node.stop()

    def _connect(self) -> None:
        import ray

        deadline = time.monotonic() + _START_SECONDS

        def wait(what: str) -> None:
            self._node.check()
            if time.monotonic() > deadline:
                raise YetoError("E_TIMEOUT", f"{what} within {_START_SECONDS} s")
            time.sleep(0.1)

        file = self._node.folder / "ray" / "ray_current_cluster"
        while not (address := file.read_text() if file.exists() else ""):
            wait("Ray did not start")
        if self._store is not None:
            self._store.set("ray", f"{address} {os.environ['RAY_AUTH_TOKEN']}")
        handler = signal.getsignal(signal.SIGTERM)
        ray.init(address, _node_ip_address=self._host, logging_level="warning")
        signal.signal(signal.SIGTERM, handler)  # Ray's would exit without a cut.
        while ray.cluster_resources().get("GPU", 0) < self.count:
            wait("the island's other nodes did not join Ray")

    def _results(self, calls: list[Any], others: Sequence[Any] = ()) -> list[Any]:
        """Raises at the first failure, also of `others`: the remaining ranks would wait forever."""
        import ray

        try:
            waiting = [*calls, *others]
            while set(calls) & set(waiting):
                done, waiting = ray.wait(waiting)
                ray.get(done)
            return list(ray.get(calls))
        except ray.exceptions.RayTaskError as error:
            raise error.cause if isinstance(error.cause, YetoError) else error from None


class _RayRank(Rank):
    _chunks: Iterator[Arrays] | None = None

    def next_chunk(self, part: str) -> Arrays | None:
        self._chunks = self._chunks or self.call("read", part)
        if (chunk := next(self._chunks, None)) is None:
            self._chunks = None
        return chunk

    def start_store(self) -> tuple[str, int]:
        """Returns the address at which all ranks meet."""
        import ray

        self._store = serve_store(ray.util.get_node_ip_address())
        return self._store.host, self._store.port

    def start_here(self, job: Job, place: tuple[int, int, str, int]) -> None:
        if own := os.environ.get(_OWN_MODEL):
            words = [word.replace(f"={job.base.path}", f"={own}") for word in job.words]
            job = replace(job, words=words, base=replace(job.base, path=Path(own)))
        self.start(job, place, miles_module("ray.train_actor").get_local_gpu_id())
