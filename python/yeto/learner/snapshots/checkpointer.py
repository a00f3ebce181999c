# SPDX-License-Identifier: Apache-2.0
"""When an island takes a snapshot, what goes into it, and which one the island resumes from."""

import json
import os
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from yeto import _shared_answers
from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.exchange.background import run_in_thread
from yeto.learner.exchange.boundary import SavedSession
from yeto.learner.log import log
from yeto.learner.manifest import trained_by
from yeto.learner.model.parent import PARENT_FILE, find_parent
from yeto.learner.options import Options
from yeto.learner.parameters import Parameters, Slice
from yeto.learner.process.full_disk import ignoring_full_disk
from yeto.learner.process.outage import retrying_store
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots import snapshot
from yeto.learner.snapshots.recipe import recipe
from yeto.learner.snapshots.snapshot import Found, State, Writer
from yeto.learner.snapshots.snapshot_nodes import on_every_node
from yeto.learner.snapshots.snapshot_store import Copies
from yeto.learner.snapshots.staging import Staging
from yeto.learner.trainer import TrainerBase, TrainerState
from yeto.migrate.batches import upgrade_batch
from yeto.migrate.kept import comparable_recipe

FOLDER = "snapshots"
PARAMS = "params-0.safetensors"
MOMENTS = "optimizer-0.safetensors"
SESSION = "boundary.bin"
ROWS = "exchange-0.safetensors"
# Shortest time between two snapshots, whatever was asked for.
APART_S = 30.0


class Checkpointer:
    """Keeps the snapshots of one island. All ranks call it; rank 0 writes, or, where `slices` says
    which rows of the trained tensors a rank has, each its own. Tensors are loaded in the
    type that safetensors calls `framework`."""

    def __init__(
        self,
        options: Options,
        ranks: Ranks,
        common: dict[str, Any],
        slices: Mapping[str, Slice] | None = None,
        framework: str = "pt",
        staging: Staging | None = None,
    ) -> None:
        self._root = Path(options.out_dir) / FOLDER
        self._options = options
        self._ranks = ranks
        self._common = common
        self._framework = framework
        self._slices = slices or {}
        self._staging = staging or Staging()
        self._writer = Writer(
            self._root, options.snapshot_keep, common, ranks, bool(slices), self._staging
        )
        self._writer.flags = trained_by(options)
        self._copies: Copies | None = None
        self._reader: Future[None] | None = None  # See `read_in_background`.
        self._last = time.monotonic()
        # A launched island's nodes are replaced together. Unless a snapshot leaves them, nothing
        # can resume from it, and collecting its shards on one node would only cost time.
        on_nodes = options.run_dir and int(os.environ.get("GROUP_WORLD_SIZE", "1")) > 1
        on_shared_disk = _shared_answers.FOLDER_VARIABLE in os.environ
        outlives_nodes = options.is_rl or options.snapshot_store or on_shared_disk
        self._skips = bool(slices and on_nodes and not outlives_nodes)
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
        has_parent = find_parent(self._options) is not None  # Before a snapshot is downloaded.
        found, skipped = self._ranks.first(lambda: retrying_store(self._newest))
        for text in skipped:
            log.info(f"skipping a damaged snapshot: {text}")
        if found is None:
            return None
        if PARENT_FILE in found.manifest["files"] and not has_parent:
            what = "the snapshot belongs to a branch, but the model was loaded without its parent"
            hint = "start the learner again: it now finds the parent's files in this snapshot"
            raise YetoError("E_CONFLICT", what, str(found.path), hint)
        self._check_recipe(found.manifest["recipe"], found.path)
        state = self._load(found)
        lost = "the number of later steps is unknown"
        self.lost = self.steps_after(state.step, state.tokens)
        if self.lost is not None:
            lost = f"{self.lost[0]} later steps ({self.lost[1]:,} tokens) are not in the snapshot"
        log.info(
            f"resuming from {found.path.name}: {state.step} steps, {state.tokens:,} tokens; {lost}"
        )
        return state

    def newest(self) -> State | None:
        """The newest complete snapshot on this disk."""
        found, _ = self._ranks.first(lambda: snapshot.newest(self._root))
        return self._load(found) if found else None

    def _load(self, found: Found) -> State:
        with on_every_node(found.path, found.manifest["files"], self._root, self._ranks) as path:
            return replace(found, path=path).load(self._slices, self._ranks, self._framework)

    def steps_after(self, step: int, tokens: int) -> tuple[int, int] | None:
        """The steps and tokens that an earlier process trained after these; None: unknown."""
        trail = self._trail.read()
        if trail is None or trail[0] < step:  # it is of another disk
            return None
        return trail[0] - step, trail[1] - tokens

    def _named(self, path: Path) -> State:
        """The state that --resume-from names: a snapshot, or weights alone if that is allowed."""
        adapter = path / "adapter_model.safetensors"
        allowed = self._options.allow_weights_only
        if adapter.is_file() and not (path / snapshot.MANIFEST).exists():
            _refuse_weights(path, allowed)
            return State(0, 0, {PARAMS: snapshot.read_tensors(adapter, self._framework)}, {})
        manifest = self._ranks.first(lambda: snapshot.check(path))
        if manifest["kind"] != "full":
            _refuse_weights(path, allowed)
        else:
            self._check_recipe(manifest["recipe"], path)
        state = Found(path, manifest, []).load(self._slices, self._ranks, self._framework)
        log.info(f"resuming from {path}: {state.step} steps, {state.tokens:,} tokens")
        return state

    def _check_recipe(self, saved: dict[str, Any], path: Path) -> None:
        _compare(comparable_recipe(saved, self._common, self._options.upgraded), self._common, path)

    def _has_own(self) -> bool:
        """An island of a run that is started again has snapshots of its own by then."""
        copies = self._copies
        return bool(snapshot.folders(self._root)) or (
            copies is not None and retrying_store(copies.newest) >= 0
        )

    def _leave_newer(self, step: int) -> None:
        """Going back in a run: what came after `step` must not be taken for the newest again."""
        copies = self._copies
        if copies is not None and retrying_store(copies.newest) > step:
            raise YetoError(
                "E_CONFLICT",
                f"the snapshot store has snapshots of this island that are newer than step {step}",
                str(self._options.snapshot_store),
                "use another --snapshot-store",
            )
        for number, path in snapshot.folders(self._root):
            if number > step:
                left = path.rename(path.with_name(f"{path.name}.left-{time.time_ns()}"))
                log.info(f"renamed the newer snapshot {path.name} to {left.name}")

    def _open_store(self) -> None:
        """Has snapshots copied from now on."""
        options = self._options
        seat = None if options.seat is None else f"seat-{options.seat}"
        place = (str(options.snapshot_store).rstrip("/"), options.run_id, seat)
        url = "/".join(part for part in place if part)
        self._copies = self._writer.copies = Copies(url, options.snapshot_keep)

    def _newest(self) -> tuple[Found | None, list[str]]:
        """The newest complete snapshot, fetched first if the store has it: the disk may be another
        one; and why newer ones were passed over."""
        here, skipped = snapshot.newest(self._root)
        copies = self._copies
        try:
            if copies and copies.fetch(self._root, here.manifest["step"] if here else -1):
                return snapshot.newest(self._root)
        except YetoError as error:
            if here is None or error.code != "E_UNREACHABLE":
                raise
            log.warning(f"the snapshot store is unreachable; using the local one\n{error.text()}")
        return here, skipped

    def stepped(self, steps: int, tokens: int) -> None:
        """Leaves a trail of each step, by which a restart knows what was lost."""
        if self._ranks.rank == 0:
            with ignoring_full_disk():
                self._trail.write(steps, tokens)

    def stop_skipping(self) -> bool:
        """Snapshots leave the island's nodes from now on. Returns whether any were skipped."""
        has_skipped, self._skips = self._skips, False
        return has_skipped

    def due(self) -> bool:
        waited = time.monotonic() - self._last
        return waited >= max(APART_S, self._options.snapshot_every) and not self.is_busy()

    @property
    def is_being_read(self) -> bool:
        """From `read_in_background` until its end is noticed."""
        return self._reader is not None

    def is_busy(self) -> bool:
        """Whether another thread is reading the host copy of the state."""
        if self._reader is not None and self._reader.done():
            self.await_reader()
        return self._writer.busy or self._reader is not None

    def read_in_background(self, state: TrainerState, read: Callable[[TrainerState], None]) -> None:
        """Calls `read` on another thread with a host copy of the weights and the optimizer state.
        That copy is in the memory of the snapshots, so a snapshot waits until `read` returns."""
        self.await_reader()
        self._writer.wait()
        staging = self._staging
        weights, moments = (staging.copy(*file) for file in self._trained_files(state).items())

        def run() -> None:
            staging.wait()
            read(TrainerState(weights, moments))

        self._reader = run_in_thread(run, "state")

    def await_reader(self) -> None:
        """Raises the error of `read`, if it had one."""
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.result()

    def _trained_files(self, state: TrainerState) -> dict[str, dict[str, Any]]:
        rank = self._ranks.rank
        return {
            f"params-{rank}.safetensors": dict(state.parameters),
            f"optimizer-{rank}.safetensors": dict(state.optimizer or {}),
        }

    def save(
        self,
        trainer: TrainerState,
        facts: dict[str, Any],
        exchange: SavedSession,
        files: Mapping[str, bytes] | None = None,
    ) -> None:
        """Copies the state to the host. It is written in the background, during training, with
        `files` beside it."""
        generators, own = self._ranks.gather(trainer.generators), self._ranks.rank
        self._last = time.monotonic()
        if self._skips or (own != 0 and not self._slices):
            return
        self.await_reader()
        tensors = self._trained_files(trainer)
        for rank, states in enumerate(generators if own == 0 else ()):
            if states:
                tensors[f"rng-{rank}.bin"] = states
        if exchange.rows:
            tensors[f"exchange-{own}.safetensors"] = dict(exchange.rows)
        facts = {**trainer.values, **facts}
        blobs = dict(files or {})
        if exchange.session is not None:
            blobs[SESSION] = exchange.session
        self._writer.take(State(facts["steps"], facts["tokens"], tensors, facts, blobs))

    def durable_step(self) -> int | None:
        """Of this process's newest snapshot that is on disk, and in the store if there is one."""
        path = self._copies.saved if self._copies else self._writer.newest
        return None if path is None else int(path.name.removeprefix("step-"))

    def safe_step(self) -> int | None:
        """As `durable_step`, but on a node only what the controller or a store has counts."""
        if self._copies is None:
            with suppress(OSError, ValueError):
                return int((self._root / "uploaded-step").read_text(encoding="ascii"))
        return self.durable_step()

    @property
    def store_error(self) -> str | None:
        """Why the last copy of a snapshot has failed, if it has."""
        return self._copies.error if self._copies else None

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
        copies = self._copies
        return copies is None or copies.wait(seconds)

    def copy_fits(self, seconds: float) -> bool:
        """Whether a copy can be made in so much time, by how long the last one took."""
        copies = self._copies
        return copies is None or 2 * copies.seconds < seconds


def checkpointer_for(
    options: Options, ranks: Ranks, digests: dict[str, str], parameters: Parameters
) -> Checkpointer:
    """`digests` identify the model and the data."""
    slices = dict(zip(parameters.names, parameters.slices, strict=False))
    common = recipe(options, digests)
    return Checkpointer(
        options, ranks, common, slices, parameters.framework, parameters.make_staging()
    )


def load_trainer(trainer: TrainerBase, state: State, rank: int) -> None:
    parameters = trainer.parameters()
    if not state.facts:  # These are weights alone, which may come from another release or trainer.
        state.tensors[PARAMS] = parameters.adopt(state.tensors[PARAMS])
    trainer.load_state_dict(trainer_state_in(state, parameters.names, rank))


def resume_event(steps: int, tokens: int, lost: tuple[int, int] | None) -> dict[str, Any]:
    """For metrics.jsonl. `lost` is as `Checkpointer.steps_after` gives it."""
    lost_steps, lost_tokens = lost or (None, None)
    event = {"event": "resume", "from_step": steps, "tokens": tokens}
    return event | {"lost_steps": lost_steps, "lost_tokens": lost_tokens}


def _resumable_folders(options: Options) -> list[Path]:
    """The snapshots on this machine, in the order in which a resume tries them."""
    own = [path for _, path in snapshot.folders(Path(options.out_dir) / FOLDER)]
    if options.resume_from:
        own = [*(own if options.run_dir else []), Path(options.resume_from)]
    return own


def saved_flags(options: Options) -> dict[str, Any]:
    """Those of the snapshot that the island will resume from, if this machine has one."""
    for path in _resumable_folders(options):
        # `Checkpointer.find` reports what is wrong with a snapshot.
        with suppress(OSError, ValueError, TypeError, KeyError, AttributeError):
            manifest = parse_json((path / snapshot.MANIFEST).read_text(encoding="utf-8"))
            state = json.loads((path / "state.json").read_text(encoding="utf-8"))
            flags = upgrade_batch(manifest["recipe"] | manifest.get("flags", {}), state)
            # RL takes only the weights of an SFT snapshot.
            if not options.is_rl or flags.get("training_mode") == "rl":
                return flags
    return {}


def exchange_in(state: State) -> SavedSession:
    return SavedSession(state.blobs.get(SESSION), state.tensors.get(ROWS, {}))


def trainer_state_in(state: State, names: Sequence[str], rank: int) -> TrainerState:
    """The part of a snapshot that belongs to this rank's trainer. A rank that did not exist when
    it was taken gets no generator states. Raises YetoError if it has other tensors than `names`."""
    parameters = state.tensors[PARAMS]
    if odd := sorted(set(parameters) ^ set(names)):
        raise YetoError(
            "E_DAMAGED",
            f"the snapshot's tensors do not match the model's, starting with {odd[0]}",
            hint="resume with the same model, --tuning, --lora-targets, --lora-expert-r, "
            "--train-modules and --train-vision",
        )
    generators = state.tensors.get(f"rng-{rank}.bin", {})
    return TrainerState(parameters, state.tensors.get(MOMENTS), state.facts, generators)


def _compare(before: dict[str, Any], now: dict[str, Any], path: Path) -> None:
    """Refuses to go on with another recipe, and names each difference with its reason."""
    from yeto._core import recipe_changes

    unset = dict.fromkeys(("lora_expert_r", "nf4_experts"))  # These are recorded only if set.
    changed = recipe_changes(json.dumps(unset | before), json.dumps(unset | now))
    if changed:
        raise YetoError(
            "E_CONFLICT",
            "cannot resume: the training settings differ from the snapshot's",
            f"{path}\n    " + "\n    ".join(changed),
            "use the same flags and data, or start a new run in another --out-dir",
        )


def _refuse_weights(path: Path, allowed: bool) -> None:
    if allowed:
        log.info(f"loading only the weights of {path}, without optimizer state or data position")
        return
    raise YetoError(
        "E_CONFLICT",
        "cannot resume from weights without optimizer state",
        str(path),
        "give a full snapshot, or add --allow-weights-only to start with a new optimizer",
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
