# SPDX-License-Identifier: Apache-2.0
"""What an island's state is between two steps, when it is kept, and how it goes on from it."""

import hashlib
import json
import os
import random
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch

from yeto.backends.torch.distributed import Ranks
from yeto.backends.torch.optimizer import Optimizer
from yeto.backends.torch.shard import Slice
from yeto.errors import YetoError
from yeto.learner import snapshot
from yeto.learner.exchange import Exchange
from yeto.learner.manifest import trained_by
from yeto.learner.options import Options
from yeto.learner.snapshot import Found, State, Writer
from yeto.learner.snapshot_store import Copies
from yeto.tasks.causal_lm.model import Adapted

FOLDER = "snapshots"
PARAMS = "params-0.safetensors"
MOMENTS = "optimizer-0.safetensors"
SESSION = "boundary.bin"
ROWS = "exchange-0.safetensors"
# Shortest time between two snapshots, whatever was asked for.
APART_S = 30.0


class Keeper:
    """Keeps the snapshots of one island. All ranks call it; rank 0 writes, or, where `slices` says
    which rows of the trained tensors a rank has, each its own."""

    def __init__(
        self,
        options: Options,
        ranks: Ranks,
        common: dict[str, Any],
        slices: Mapping[str, Slice] | None = None,
    ) -> None:
        self._root = Path(options.out_dir) / FOLDER
        self._options = options
        self._ranks = ranks
        self._common = common
        self._slices = slices or {}
        self._writer = Writer(
            self._root, options.snapshot_keep, common, ranks, all_write=bool(slices)
        )
        self._writer.flags = trained_by(options)
        self._last = time.monotonic()
        self._trail = _Trail(self._root / "last-step")
        # Steps and tokens after the snapshot that find() has found; None: unknown.
        self.lost: tuple[int, int] | None = 0, 0

    def find(self) -> State | None:
        """The state to go on from. Says what was passed over and how much work is lost."""
        source = self._options.resume_from
        if self._options.snapshot_store is not None:
            self._ranks.first(self._open_store)
        if source is not None and not (self._options.run_dir and self._ranks.first(self._has_own)):
            state = self._named(Path(source))
            self._ranks.first(lambda: self._leave_newer(state.step))
            return state
        found, skipped = self._ranks.first(self._newest)
        for text in skipped:
            print(f"snapshot passed over: {text}")
        if found is None:
            return None
        _compare(found.manifest["recipe"], self._common, found.path)
        state = found.load(self._slices, self._ranks)
        lost = "what was trained after it is lost"
        self.lost = None
        trail = self._trail.read()
        if trail and trail[0] >= state.step:  # else it is of another disk
            self.lost = trail[0] - state.step, trail[1] - state.tokens
            lost = f"{self.lost[0]} steps, {self.lost[1]:,} tokens after it are lost"
        print(
            f"goes on from {found.path.name}: {state.step} steps, {state.tokens:,} tokens; {lost}"
        )
        return state

    def _named(self, path: Path) -> State:
        """The state that --resume-from names: a snapshot, or weights alone if that is allowed."""
        adapter = path / "adapter_model.safetensors"
        allowed = self._options.allow_weights_only
        if adapter.is_file() and not (path / snapshot.MANIFEST).exists():
            _refuse_weights(path, allowed)
            from safetensors.torch import load_file

            return State(0, 0, {PARAMS: load_file(adapter)}, {})
        manifest = self._ranks.first(lambda: snapshot.check(path))
        if manifest["kind"] != "full":
            _refuse_weights(path, allowed)
        else:
            _compare(manifest["recipe"], self._common, path)
        state = Found(path, manifest, []).load(self._slices, self._ranks)
        print(f"goes on from {path}: {state.step} steps, {state.tokens:,} tokens")
        return state

    def _has_own(self) -> bool:
        """An island of a run that is started again has snapshots of its own by then."""
        copies = self._writer.copies
        return bool(snapshot.folders(self._root)) or (copies is not None and copies.newest() >= 0)

    def _leave_newer(self, step: int) -> None:
        """Going back in a run: what came after `step` must not be taken for the newest again."""
        copies = self._writer.copies
        if copies is not None and copies.newest() > step:
            raise YetoError(
                "E_CONFLICT",
                f"the store has newer snapshots of this island than step {step}",
                str(self._options.snapshot_store),
                "give another --snapshot-store",
            )
        for number, path in snapshot.folders(self._root):
            if number > step:
                left = path.rename(path.with_name(f"{path.name}.left-{time.time_ns()}"))
                print(f"{path.name} is left aside as {left.name}")

    def _open_store(self) -> None:
        """Has snapshots copied from now on."""
        options = self._options
        seat = None if options.seat is None else f"seat-{options.seat}"
        place = (str(options.snapshot_store).rstrip("/"), options.run_id, seat)
        url = "/".join(part for part in place if part)
        self._writer.copies = Copies(url, options.snapshot_keep)

    def _newest(self) -> tuple[Found | None, list[str]]:
        """The newest complete snapshot, fetched first if the store has it: the disk may be another
        one; and why newer ones were passed over."""
        here, skipped = snapshot.newest(self._root)
        copies = self._writer.copies
        try:
            if copies and copies.fetch(self._root, here.manifest["step"] if here else -1):
                return snapshot.newest(self._root)
        except YetoError as error:
            if here is None or error.code != "E_UNREACHABLE":
                raise
            sys.stderr.write(f"warning: goes on without the store\n{error.text()}")
        return here, skipped

    def stepped(self, steps: int, tokens: int) -> None:
        """Leaves a trail of each step, by which a restart knows what was lost."""
        if self._ranks.rank == 0:
            self._trail.write(steps, tokens)

    def due(self) -> bool:
        waited = time.monotonic() - self._last
        return waited >= max(APART_S, self._options.snapshot_every) and not self._writer.busy

    def take(
        self, adapted: Adapted, optimizer: Optimizer, facts: dict[str, Any], exchange: Exchange
    ) -> None:
        """Stages the state; writing goes on beside training."""
        generators, own = self._ranks.gather(_generators()), self._ranks.rank
        if own != 0 and not self._slices:
            return
        self._last = time.monotonic()
        moments, scalars = _moments(adapted, optimizer)
        params: dict[str, torch.Tensor] = dict(zip(adapted.names, adapted.tensors, strict=True))
        tensors = {f"params-{own}.safetensors": params, f"optimizer-{own}.safetensors": moments}
        for rank, states in enumerate(generators if own == 0 else ()):
            tensors[f"rng-{rank}.bin"] = states
        if exchange.rows:
            tensors[f"exchange-{own}.safetensors"] = dict(exchange.rows)
        facts = {**facts, "optimizer": scalars}
        blobs = {} if exchange.session is None else {SESSION: exchange.session}
        self._writer.take(State(facts["steps"], facts["tokens"], tensors, facts, blobs))

    def fits(self, seconds: float) -> bool:
        """Whether a snapshot can be written in so much time, by how long the last one took."""
        return 2 * self._writer.seconds < seconds

    def finish(self) -> Path | None:
        """Waits until what was taken is durable; the newest snapshot of this process."""
        self._writer.wait()
        return self._writer.newest

    def copied(self, seconds: float) -> bool:
        """Waits so long until the store has the newest snapshot, or the copy has failed. Whether
        nothing is under way any more."""
        copies = self._writer.copies
        return copies is None or copies.wait(seconds)

    def copy_fits(self, seconds: float) -> bool:
        """Whether a copy can be made in so much time, by how long the last one took."""
        copies = self._writer.copies
        return copies is None or 2 * copies.seconds < seconds


def exchange_in(state: State) -> Exchange:
    return Exchange(state.blobs.get(SESSION), state.tensors.get(ROWS, {}))


def restore(state: State, adapted: Adapted, optimizer: Optimizer, rank: int) -> None:
    """Puts parameters, moments and generators back. Another number of ranks than before draws
    other dropout."""
    params = state.tensors[PARAMS]
    if sorted(params) != adapted.names:
        odd = sorted(set(params) ^ set(adapted.names))
        raise YetoError("E_DAMAGED", f"the snapshot has other tensors, first {odd[0]}")
    with torch.no_grad():
        for name, tensor in zip(adapted.names, adapted.tensors, strict=True):
            tensor.copy_(params[name])
    if MOMENTS not in state.tensors:
        return
    moments, scalars = state.tensors[MOMENTS], state.facts["optimizer"]
    for name, tensor in zip(adapted.names, adapted.tensors, strict=True):
        values: dict[str, Any] = dict(scalars.get(name, {}))
        for key, value in moments.items():
            owner, _, kind = key.rpartition("/")
            if owner == name:
                values[kind] = value if value.dim() == 0 else value.to(tensor.device)
        optimizer.inner.state[tensor] = values
    generators = state.tensors.get(f"rng-{rank}.bin")
    if generators is not None:
        _set_generators(generators)


def _moments(
    adapted: Adapted, optimizer: Optimizer
) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Any]]]:
    """The optimizer's state of each tensor: what is a tensor, and what is a number."""
    tensors: dict[str, torch.Tensor] = {}
    scalars: dict[str, dict[str, Any]] = {}
    for name, parameter in zip(adapted.names, adapted.tensors, strict=True):
        for key, value in optimizer.inner.state.get(parameter, {}).items():
            if isinstance(value, torch.Tensor):
                tensors[f"{name}/{key}"] = value
            elif value is not None:
                scalars.setdefault(name, {})[key] = value
    return tensors, scalars


def seed_generators(seed: int, seat: int, rank: int) -> None:
    """What dropout and anything else draws depends on these three alone."""
    text = f"yeto-draws-1 {seed} {seat} {rank}".encode()
    value = int.from_bytes(hashlib.sha256(text).digest()[:8], "little")
    torch.manual_seed(value)
    random.seed(value)
    np.random.seed(value % (1 << 32))


def _generators() -> dict[str, torch.Tensor]:
    """The states of all random generators that a model may use, as tensors."""
    _, words, gauss = random.getstate()
    _, keys, at, has_gauss, cached = np.random.get_state(legacy=True)
    states = {
        "torch": torch.get_rng_state(),
        "python": torch.tensor(words, dtype=torch.int64),
        "python.gauss": torch.tensor([] if gauss is None else [gauss], dtype=torch.float64),
        "numpy": torch.from_numpy(np.asarray(keys).astype(np.int64)),
        "numpy.place": torch.tensor([at, has_gauss], dtype=torch.int64),
        "numpy.gauss": torch.tensor([cached], dtype=torch.float64),
    }
    if torch.cuda.is_available():
        states["cuda"] = torch.cuda.get_rng_state()
    return states


def _set_generators(states: dict[str, torch.Tensor]) -> None:
    torch.set_rng_state(states["torch"])
    gauss = states["python.gauss"].tolist()
    random.setstate((3, tuple(states["python"].tolist()), gauss[0] if gauss else None))
    at, has_gauss = states["numpy.place"].tolist()
    keys = states["numpy"].numpy().astype(np.uint32)
    np.random.set_state(("MT19937", keys, at, has_gauss, float(states["numpy.gauss"])))
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"])


def _compare(before: dict[str, Any], now: dict[str, Any], path: Path) -> None:
    """Refuses to go on with another recipe, and names each difference with its reason."""
    from yeto._core import recipe_changes

    changed = recipe_changes(json.dumps(before), json.dumps(now))
    if changed:
        raise YetoError(
            "E_CONFLICT",
            "this run began with another recipe",
            f"{path}\n    " + "\n    ".join(changed),
            "give the same flags and data, or begin anew in another --out-dir",
        )


def _refuse_weights(path: Path, allowed: bool) -> None:
    if allowed:
        print(f"begins with the weights of {path}, without moments, counters or place in the data")
        return
    raise YetoError(
        "E_CONFLICT",
        "this holds weights alone: the optimizer would begin anew",
        str(path),
        "name a full snapshot, or add --allow-weights-only",
    )


class _Trail:
    """Steps and tokens so far in a small file that is overwritten in place: it outlives the
    process, though not the machine."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._handle: int | None = None

    def read(self) -> tuple[int, int] | None:
        try:
            steps, tokens = self._path.read_text(encoding="ascii").split()
            return int(steps), int(tokens)
        except (OSError, ValueError):
            return None

    def write(self, steps: int, tokens: int) -> None:
        if self._handle is None:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._handle = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o644)
        os.pwrite(self._handle, b"%-20d %-20d\n" % (steps, tokens), 0)
