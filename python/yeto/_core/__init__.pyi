# SPDX-License-Identifier: Apache-2.0
"""Native parts of Yeto."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from yeto._reports import FinalReport, ReadyReport, StepReport, StoredState

def version() -> str:
    """The version of Yeto this module was built from."""

class FileLock:
    def fileno(self) -> int: ...
    def release(self) -> None: ...

def try_lock(path: bytes, shared: bool, /) -> FileLock | None:
    """None if another holds the lock. Only an exclusive one creates its file. Raises OSError."""

class BoundaryError(RuntimeError):
    """The exchange cannot go on. Its text begins with `error[CODE]` and says what to do."""

    code: str
    exit_code: int

class Boundary:
    """A learner's end of the exchange with the syncer.

    It keeps its session on own threads. Tensors are read and written, and callbacks are called,
    only inside `wait_ready`, `step` and `finalize`, which belong to one thread, the trainer's. Any
    thread, a callback and a signal handler may call `metric`, `leave` and `close`; the last two end
    a call that waits. While a call waits, signal handlers run. Errors are `BoundaryError`; after
    one, only `leave` and `close` are of use.
    """

    def __init__(
        self,
        *,
        syncer: str,
        run_id: str,
        seat: int | None,
        token_file: str | None,
        names: Sequence[str],
        tensors: list[Any],
        fragments: int,
        pattern: str = "binpack",
        matrix_merge: str = "rda",
        contract: Mapping[str, str] = ...,
        before_read: Callable[[list[int]], object] | None = None,
        after_write: Callable[[list[int]], object] | None = None,
        streams: int = 4,
        max_alone_s: float = 600.0,
        device_text: str = "",
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_ca: str | None = None,
        insecure: bool = False,
        shapes: Sequence[Sequence[int]] = ...,
        on_order: Callable[[SliceOrder, Any, Any], object] | None = None,
        state: bytes | None = None,
        stage: Callable[[list[int]], object] | None = None,
        read_staged: Callable[[list[int]], object] | None = None,
        recipe: object | None = None,
        take_gradient: Callable[[Any], object] | None = None,
        local_optimizer: bool = False,
        follows_note: bool = False,
        background: object | None = None,
        transfers: object | None = None,
        state_in_bucket: bool = False,
        uplink_kbit: int = 0,
        is_guest: bool = False,
        may_skip_final: bool = False,
    ) -> None:
        """Checks everything and starts to connect.

        `syncer` is HOST:PORT or @FILE of the run's endpoint.json, read at every connect;
        `token_file` holds the key of the seat; the three PEM files of TLS take its place where the
        syncer has certificates, and `insecure` allows plain TCP to another machine. `tensors` are
        CPU float32 C-contiguous writable arrays (NumPy or DLPack), updated in place and kept alive;
        `names` their canonical names, the same on all islands. `contract` names what all islands
        must agree on; only hashes of the texts travel. Where tensors mirror device memory,
        `before_read` refreshes those of the given indices from the device and `after_write` copies
        them to it. Without the syncer for `max_alone_s`, `step` pauses until it is back, and
        `wait_ready` and `finalize` give up. `state` is what `state()` gave an earlier process of
        this seat, with the tensors as they were then.

        `stage` and `read_staged`, both or none, take the place of `before_read` at a boundary that
        only pushes. The first keeps the values of now inside the device. The second brings those
        into the mirrors, on a thread of the boundary while training goes on; it may not call the
        boundary, and has returned before any other callback is called.

        With `on_order` no process holds the tensors whole: `shapes` takes the place of `tensors`,
        and `on_order(order, given, wanted)` has every rank carry the order out on its `RankSlices`.
        `given` and `wanted`, flat uint8 arrays that live as long as the call, have the values of
        the order's fragment, or none.

        With `recipe`, the learner's `OptimizerRecipe`, the island pushes gradients.
        Any call that waits may then call `take_gradient(out)`, which moves the gradient sum of all
        tensors into a flat float32 array that lives as long as the call, or discards it for None.
        If the recipe has `epoch_samples` and the syncer leases rows, `request_rows` never waits. It
        has `samples_wanted` rows, and the next `step` must name all that were taken.

        With `local_optimizer` instead of `take_gradient`, this is the run's only island, and a
        `step` is one of its own optimizer. When the report has `state_wanted`, and before
        `finalize`, call `send_state`. Tensors are never read, and only `finalize` writes them, if
        the run has ended with other weights.

        The last three arguments are those of `Profile` in wire/messages.h.

        `background` and `transfers` are the learner's `Shared`, whose methods are the
        callbacks of `BackgroundWork` and `DeviceTransfers` in sync/boundary/boundary.h.
        """

    def do_background_work(self) -> None:
        """Once after each `start_background`, on any thread."""

    def take_state(self) -> StoredState | None:
        """Downloads the syncer's state, whose step `wait_ready` reports. None at step 0."""

    def set_progress(self, step: int, tokens: int) -> None:
        """Says where an island with its own optimizer resumes."""

    def name_state_part(self, part: int, reference: str) -> None:
        """With `state_in_bucket`: the next part of the state is the object "KEY BYTES SHA256"."""
    def send_state(
        self,
        step: int,
        tokens: int,
        rows: Sequence[tuple[int, int, int]],
        note: bytes,
        parts: int,
        fill: Callable[[Any], object],
        is_background: bool = False,
    ) -> None:
        """Uploads a state in the background, instead of any earlier one.

        `rows` are all trained positions, as (epoch, first, count), and `note` has at most 4 KiB.
        `fill` gets a float32 array [parts, values] that lives as long as the call. Its rows are the
        weights and, with 3 parts, exp_avg and exp_avg_sq, each tensor after tensor.
        """

    def upload_progress(self) -> tuple[float, float] | None:
        """The share of that state which has arrived, and the seconds that all of it takes. None
        unless its upload is under way and has been measured."""

    def await_state(self, timeout_s: float) -> bool:
        """Whether the syncer has the state of the last `send_state` within that time."""

    def wait_ready(self, timeout_s: float = 0.0) -> ReadyReport:
        """Waits until the tensors hold the run's values; 0 is no limit."""

    def poll(self, wait: bool = False) -> StepReport:
        """As `step`, without counting one. With `wait` it waits up to 0.1 s for news."""

    def await_quota(self) -> StepReport:
        """With a recipe: polls until `samples_wanted` is above 0 or the run is `draining`, for
        about 0.25 s at most. The time of the next micro-batch is measured from here."""

    def step(
        self,
        tokens: int,
        rows: list[tuple[int, int, int, int]] | None = None,
        samples: int = 0,
        denominator: float = 0.0,
    ) -> StepReport:
        """After each optimizer step that changed the tensors: answers pulls, applies broadcasts.

        `tokens` are the trained tokens of that step, `rows` which of the leased rows were trained
        in it; None: all that were taken. Waits only in lockstep, and after
        `max_alone_s` without the syncer.

        With a recipe, a step is a micro-batch of `samples` whose loss weights add up to
        `denominator`.
        """

    def public_values(self, into: list[Any]) -> list[int]:
        """Copies the run's values, without this learner's own work since, into arrays like those
        of the constructor; gives the fragments' versions."""

    def state(self) -> Any:
        """What the next process of this seat needs so that no work is lost or pushed twice, as a
        uint8 array; belongs into a snapshot with the tensors of the same moment, and with what
        `RankSlices` hold."""

    def set_phase(self, phase: str) -> None:
        """Tells the syncer what the learner does: load, train, eval, snapshot, paused or wait."""

    def stop_pausing(self) -> None:
        """Ends a pause after `max_alone_s`, and prevents later ones. Any thread may call it."""

    def draining(self) -> bool:
        """Whether the run is ending, as `step` would report it."""

    def write_note(self, term: int, revision: int, durable: bool, text: str, /) -> None:
        """With `follows_note`, reports have the NOTE message as `note`. This writes
        its next revision; later reports show whether that held."""

    def metric(self, text: str) -> None:
        """One JSON object of at most 8 KiB on one line, for the run's tape."""

    def request_rows(self, rows: int, count: int) -> tuple[int, int, int, int]:
        """Data leases: at most `count` positions of the sample order for the next step.

        (epoch, first, count, stride); count 0: nothing is left for this step, or, if none was
        taken for it, the run ends. `rows` are the positions of an epoch, the same in all calls.
        Waits only if no granted position is here; at the end, until no other island can lose any.
        Positions settle by themselves once the work of the step that follows is durable.
        """

    def finalize(self, reason: str = "drain", timeout_s: float = 0.0) -> FinalReport:
        """No more steps: takes part in the last sweep and returns with the final values in place.

        `reason` is "drain", or "limit" where this learner has reached its own limit.
        """

    def leave(self, reason: str) -> None:
        """Tells the syncer "done", "preempted" or "error" and ends the session, within 2 s."""

    def close(self) -> None:
        """Ends everything at once. May be called again."""

# An order to all ranks: its fragment, the bytes of one value, and what only RankSlices read.
SliceOrder = tuple[int, int, int, int, bool, int, int, int, float, bool]

class RankSlices:
    """What one rank of an island holds of tensors that are cut into slices, for its trainer's
    thread.

    `tensors` are float32 arrays as for `Boundary`, each with values of the flattened tensor of that
    name and of `shapes` from `first` on. The rest is as given to `Boundary`.
    """

    def __init__(
        self,
        *,
        names: Sequence[str],
        shapes: Sequence[Sequence[int]],
        tensors: list[Any],
        first: Sequence[int],
        fragments: int,
        pattern: str = "binpack",
        matrix_merge: str = "rda",
    ) -> None: ...
    def places(self) -> list[list[tuple[int, int]]]:
        """Per fragment (offset, count) of this rank's values among those of the fragment. Its part
        of them is these places one after the other."""

    def touched(self, order: SliceOrder) -> tuple[list[int], list[int]]:
        """Indices of the tensors that an order reads, and of those that it writes."""

    def carry(self, order: SliceOrder, given: Any, wanted: Any) -> None:
        """Carries an order out. `given` and `wanted` are this rank's part, flat uint8 arrays."""

    def public_values(self, into: list[Any]) -> list[int]:
        """Copies the run's public values into arrays like `tensors`; their versions."""

    def references(self, into: list[Any]) -> bool:
        """Likewise what deltas are taken against; False, and nothing is copied, if it is the public
        values."""

    def residuals(self, into: list[Any]) -> bool:
        """Likewise what rounding has kept back from deltas; False if there is nothing."""

    def restore(
        self,
        public_values: list[Any],
        versions: Sequence[int],
        references: list[Any] | None = None,
        residuals: list[Any] | None = None,
    ) -> None:
        """What these three gave the ranks of an earlier process, by this rank's rows. Belongs to
        the `state` that the `Boundary` gets."""

def simulate(
    *,
    settings: dict[str, object],
    tensors: Sequence[tuple[str, Sequence[int]]],
    initial: Sequence[Any],
    on_step: Callable[[int, int, list[list[Any]]], None],
) -> dict[str, Any]:
    """One run of real core, jobs and clients in this process, in virtual time; for benchmarks.

    `settings`: "seed", "islands", "fragments", "sync_interval_steps", "limit_steps" (steps of each
    island), "tokens" (of a step), "quorum", "outer", "merge_alpha", "delta_reference",
    "correction", "matrix_merge", "codec", "uneven_links" (frames come up to one step late and no
    grace is given), and optionally "slow_transfer_steps" (the last island's link takes so many
    steps for all values). `initial`: one flat f32 array per tensor. `on_step(island, step, values)`
    makes step 0, 1, … of an island in place: `values[island][tensor]` are flat f32 arrays, those
    of all islands as they were when the first island came to this step. The islands take each step
    in the order of their seats. Returns "values" (final, one flat f32 array per tensor), "commits",
    "pushes_merged", "pushes_carried", "pushes_dropped", "bytes_in", "bytes_out".
    ValueError for settings that cannot be, and for a run that does not end well.
    """

def simulate_gradients(
    *,
    settings: dict[str, object],
    tensors: Sequence[tuple[str, Sequence[int]]],
    initial: Sequence[Any],
    on_gradient: Callable[[int, int, list[Any]], list[Any]],
) -> dict[str, Any]:
    """Like `simulate`, for islands that exchange gradients.

    `settings`: "seed", "codec", "recipe" (as for Boundary), "islands" (for each, the seconds of a
    micro-batch and of a round trip), "jitter" (a share of a micro-batch's time) and "preemptions"
    (island, time and seconds away). `on_gradient(samples, version, weights)` returns the gradient
    of the summed loss of so many new samples; both are one flat f32 array per tensor. The result's
    "steps" has the end (seconds since the first began), samples and stale share of each step.
    """

def learning_rate(recipe: object, step: int, tokens: float, samples_done: int) -> float:
    """The rate of optimizer step 1, 2, ..., as the syncer computes it. `tokens` are counted up to
    the middle of that step, and `samples_done` up to its start."""

def rate_share(curve: object, progress: float) -> float:
    """The share of the peak rate on the learner's `Curve`, at a progress from 0 to 1."""

def lora_a(seed: int, name: str, rows: int, columns: int) -> Any:
    """float32 [rows, columns]: the first values of the LoRA matrix A of that name."""

def nf4_quantize(values: Any, doubled: bool) -> tuple[Any, Any, Any, float]:
    """NF4 of a flat float32 array: (codes, two a byte; scales; scale codes; mean of the scales).

    Without `doubled` there is one scale for 64 values, no scale codes, and the mean is 0.
    """

def nf4_dequantize(codes: Any, scales: Any, scale_codes: Any, mean: float, values: int) -> Any:
    """The flat float32 array of so many values. ValueError if the parts do not fit together."""

class ModelWeight:
    """A tensor of a model folder. A quantized one has the type and shape of its values."""

    name: str
    dtype: str
    shape: list[int]
    is_quantized: bool
    def expert_layers(self) -> list[ModelWeight]:
        """If experts [experts, in, out] are stored as linear layers, their weights in order."""
    def dequantize(self, first: int, count: int) -> Any:
        """These of the flattened values, as a float32 array."""

def model_weights(folder: str) -> list[ModelWeight]:
    """Raises YetoError (E_MODEL), also if a weight's codes and scales do not fit each other."""

def check_safetensors_header(json: bytes, data_bytes: int) -> None:
    """Raises ValueError unless its tensors fill the data without gap or overlap."""

def weight_format(config_json: str, path: str) -> str:
    """Empty for plain weights. Raises YetoError (E_MODEL) at `path` for an unsupported format."""

def dequantized_names(config_json: str, names: list[str]) -> list[str]:
    """For each stored tensor, the weight that it is or belongs to."""

def nf4_scale_levels() -> Any:
    """float32 [256]: what the scale codes stand for."""

class Rounder:
    """Rounds trained values to 16 bits. `rounding` is a value of --rounding."""

    def __init__(self, rounding: str) -> None: ...
    def encode(self, tensor: str, first: int, trained: Any, base: Any, bf16: bool) -> Any:
        """The bf16 or fp16 bytes (uint8 [2n]) of a tensor's values from position `first` on.
        `trained` is float32 [n], and `base` has as many of their earlier values as are known."""
    def summary(self) -> str | None:
        """Says how much of the update is kept so far. None if nothing was rounded."""

class ArtifactError(RuntimeError):
    """A folder cannot be sealed. Its text begins with `error[CODE]`."""

    code: str
    exit_code: int

def seal(folder: str, manifest: str) -> None:
    """Makes a folder an artifact: checks its weights, writes `manifest` (JSON) with the digests of
    all files, the date and this version, and syncs everything. Raises ArtifactError."""

def seal_trained(folder: str, setup: object, provenance: object, contents: object, /) -> None:
    """Like `seal`, with a manifest that is made from the three dataclasses of
    `yeto.learner.manifest`. Raises ArtifactError."""

def keep_text(text: bytes, /) -> str:
    """See artifact/private_text.h."""

def kept_text(recorded: str, /) -> bytes | None:
    """See artifact/private_text.h."""

def tensors_for_merge(adapter: str, model: str) -> list[str]:
    """The names of the model's tensors that a merge of the adapter needs. Only headers are read.
    Raises ValueError if names or shapes do not fit."""

def write_text_files(result: str, base: str, folder: str, template_args: list[str], /) -> None:
    """Writes the tokenizer, template, processor and generation files of `base` into `folder`, with
    the changes that `result` holds. See adapter/model_files.h. Raises ArtifactError."""

def edit_json(original: str, wanted: str, /) -> str:
    """A text with the value of `wanted`, whose unchanged members have the bytes of `original`."""

def untied_head_warning(model_type: str, /) -> str:
    """Which servers ignore a separate LM head in this type of model; empty if none does."""

NORMAL_QUANTILE: float
_Rows = list[tuple[float, float]]
_Estimate = tuple[float, float | None, float | None]

# These are documented in src/yeto/artifact/intervals.h.
def t_quantile(freedom: float, /) -> float: ...
def ratio_estimate(rows: _Rows, /) -> _Estimate: ...
def share_estimate(rows: _Rows, worth: float, /) -> _Estimate: ...
def share_change_estimate(changes: _Rows, worth: float, /) -> _Estimate: ...
def recipe_changes(before: str, now: str) -> list[str]:
    """Why a training cannot go on: `field: old → new (reason)` for each difference of two recipes
    that counts. Both are JSON objects; what only one of them tells is not compared."""

def snapshot_steps(keys: list[str], /) -> list[int]:
    """The steps of the complete snapshots among a store's keys, newest first."""

def plan_snapshot_upload(folder: str, keys: list[str], keep: int, /) -> list[tuple[str, str, str]]:
    """The writes that add a snapshot to a store with these keys and prune it, in order:
    ("upload", key, path), ("put", key, text) or ("delete", key, ""). Raises YetoError."""

def download_snapshot(
    manifest: bytes, root: str, download: Callable[[str, str, int], None], /
) -> None:
    """Calls `download(key, path, max_bytes)` for each missing file, verifies it, and publishes the
    snapshot in `root`. Raises YetoError."""

def replace_folder(folder: str, final: str, /) -> None:
    """Atomic where the file system can exchange two folders. Raises YetoError."""

def receive_files(
    files: list[tuple[str, int, str]], folder: str, next_piece: Callable[[], bytes], /
) -> None:
    """Replaces `folder` by these files (name, size, SHA-256), whose pieces arrive in order.
    Raises YetoError."""

def encode_delta(old: Any, new: Any) -> bytes:
    """The lossless delta between two uint16 arrays of equal length (src/yeto/rl/delta)."""

def apply_delta(delta: bytes, values: Any) -> bool:
    """Changes the old values into the new ones. False if the delta is damaged or does not fit."""
