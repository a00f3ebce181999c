# SPDX-License-Identifier: Apache-2.0
"""The step boundary as the loop sees it: the native client, or an island that trains alone.

Of several ranks the first has the session. If each has all that is trained, it gets what the first
received. If they train slices, the first holds no more than the values under way: it passes on what
the native boundary orders, and each rank keeps the anchors of its own rows.
"""

from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Protocol, cast

import numpy as np

from yeto._reports import FinalReport, ReadyReport, StepReport
from yeto.learner.exchange.background import BackgroundExchange, BackgroundMirrors
from yeto.learner.exchange.bucket_state import state_bucket
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.exchange.profile import island_profile
from yeto.learner.options import Options
from yeto.learner.parameters import HostMirrors, Parameters
from yeto.learner.process.signals import Preempted
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import GradientTransfers

METRIC_BYTES_MAX = 8 << 10
_NOTHING = np.empty(0, np.uint8)
# A smaller fragment takes a few milliseconds, which is not worth applying it a step later.
_BACKGROUND_FRAGMENT_VALUES = 1 << 24
_CLOSE_WAIT_S = 5.0  # For background work, which may wait for a rank that has failed.

# (epoch, first, count, stride) of positions in the sample order.
Rows = tuple[int, int, int, int]

# What RankSlices carries out; only the first two are looked at here: fragment, bytes of a value.
Order = tuple[Any, ...]


class Boundary(Protocol):
    """What the loop calls. `yeto._core.Boundary` has this shape."""

    def wait_ready(self, timeout_s: float = 0.0) -> ReadyReport: ...
    def step(self, tokens: int, rows: list[Rows] | None = None) -> StepReport: ...
    def poll(self, wait: bool = False) -> StepReport: ...
    def public_values(self, into: list[Any]) -> list[int]: ...
    def state(self) -> Any: ...
    def set_phase(self, phase: str) -> None: ...
    def draining(self) -> bool: ...
    def metric(self, text: str) -> None: ...
    def request_rows(self, rows: int, count: int) -> tuple[int, int, int, int]: ...
    def finalize(self, reason: str = "drain", timeout_s: float = 0.0) -> FinalReport: ...
    def leave(self, reason: str) -> None: ...
    def close(self) -> None: ...


class GradientBoundary(Boundary, Protocol):
    """The boundary of an island that pushes gradients. A step is a micro-batch."""

    def await_quota(self) -> StepReport: ...
    def step(
        self, tokens: int, rows: list[Rows] | None = None, samples: int = 0, denominator: float = 0
    ) -> StepReport: ...


@dataclass(frozen=True)
class GradientSource:
    """An `OptimizerRecipe`, and the trainer's `take_gradient`."""

    recipe: Any
    take: Callable[[np.ndarray | None], None]
    _transfers: GradientTransfers | None = None  # They replace `take`.


@dataclass(frozen=True)
class _Request:
    """A method of `Shared` that rank 0 has the other ranks call, from within its session."""

    method: str
    arguments: tuple[Any, ...]


@dataclass(frozen=True)
class SavedSession:
    """What a snapshot keeps of the exchange. `session`: bytes of rank 0's boundary. `rows`: where
    ranks train slices, what one of them holds for it, by tensor: `<name>/anchor` are the run's
    values that its rows were trained from."""

    session: Any = None
    rows: Mapping[str, Any] = field(default_factory=dict)


def exchange_of(boundary: Boundary | None) -> SavedSession:
    """Between two steps, on all ranks. It may change the weights, so call it before saving them."""
    if isinstance(boundary, Shared):
        boundary._await_background()
    rows = boundary.rows() if isinstance(boundary, Sliced) and not boundary.gradients else {}
    return SavedSession(boundary.state() if boundary is not None else None, rows)


class Alone:
    """The boundary of an island without a syncer: nothing is exchanged, nothing ever drains.
    `tokens` were trained before this process."""

    def __init__(self, seat: int, tokens: int = 0) -> None:
        self._seat = seat
        self._tokens = tokens

    def wait_ready(self, timeout_s: float = 0.0) -> ReadyReport:
        return ReadyReport(self._seat, [self._seat], run_tokens=self._tokens)

    def step(self, tokens: int, rows: list[Rows] | None = None) -> StepReport:
        self._tokens += tokens
        return StepReport([], [], run_tokens=self._tokens, live=[self._seat], versions=[])

    def poll(self, wait: bool = False) -> StepReport:
        return self.step(0)

    def public_values(self, into: list[Any]) -> list[int]:
        return []  # the tensors themselves are all there is

    def state(self) -> None:
        return None

    def set_phase(self, phase: str) -> None:
        pass

    def draining(self) -> bool:
        return False

    def metric(self, text: str) -> None:
        pass

    def request_rows(self, rows: int, count: int) -> tuple[int, int, int, int]:
        raise RuntimeError("an island without a syncer cannot lease rows")

    def finalize(self, reason: str = "drain", timeout_s: float = 0.0) -> FinalReport:
        return FinalReport(0, [], [self._seat], lowest=True)

    def leave(self, reason: str) -> None:
        pass

    def close(self) -> None:
        pass


class Shared:
    """The boundary of an island of several ranks. Rank 0 has the session; what it got, report and
    values, all ranks get in the same call, so that they always apply the same."""

    def __init__(self, ranks: Ranks, adapted: Parameters) -> None:
        self._ranks = ranks
        self.session: Boundary | None = None  # The native one, on rank 0.
        self._parameters = adapted
        self.written: set[int] = set()  # tensors that the session has changed since the last call
        self._background: BackgroundExchange | None = None  # On the ranks that have mirrors.
        self._has_background = False  # On any rank.
        self._transfers: GradientTransfers | None = None
        self.pinned_buffers: list[np.ndarray] = []

    def attach(self, inner: Boundary) -> None:
        """Rank 0's session."""
        self.session = inner

    def wait_ready(self, timeout_s: float = 0.0) -> ReadyReport:
        return self._on_all(lambda inner: inner.wait_ready(timeout_s))

    def step(self, tokens: int, rows: list[Rows] | None = None, *batch: float) -> StepReport:
        return self._on_all(lambda inner: inner.step(tokens, rows, *batch))

    def await_quota(self) -> StepReport:
        return self._on_all(lambda inner: inner.await_quota())

    def poll(self, wait: bool = False) -> StepReport:
        return self._on_all(lambda inner: inner.poll(wait))

    def request_rows(self, rows: int, count: int) -> tuple[int, int, int, int]:
        epoch, first, given, stride = self._on_all(lambda inner: inner.request_rows(rows, count))
        return epoch, first, given, stride

    def finalize(self, reason: str = "drain", timeout_s: float = 0.0) -> FinalReport:
        return self._on_all(lambda inner: inner.finalize(reason, timeout_s))

    def public_values(self, into: list[Any]) -> list[int]:
        """On rank 0 alone, or on all ranks if they share the model that is to be judged."""

        def on_first() -> list[int]:
            assert self.session is not None
            return self.session.public_values(into)

        if not self._parameters.sharded:
            return on_first()
        versions: list[int] = self._ranks.first(on_first)
        for values in into:
            self._ranks.copy_(values)
        return versions

    def state(self) -> Any:
        """On rank 0; None on the others."""
        return self.session.state() if self.session is not None else None

    def set_phase(self, phase: str) -> None:
        if self.session is not None:
            self.session.set_phase(phase)

    def draining(self) -> bool:
        """On rank 0."""
        return self.session is not None and self.session.draining()

    def metric(self, text: str) -> None:
        if self.session is not None:
            self.session.metric(text)

    def write_note(self, term: int, revision: int, durable: bool, text: str) -> None:
        if self.session is not None:
            cast(Any, self.session).write_note(term, revision, durable, text)

    def leave(self, reason: str) -> None:
        if self.session is not None:
            self.session.leave(reason)

    def close(self) -> None:
        if self._background is not None:
            self._background.close(_CLOSE_WAIT_S)
        if self.session is not None:
            self.session.close()
            self.session = None  # its callbacks refer to this object, unseen by the collector

    def _on_all(self, call: Callable[[Any], Any]) -> Any:
        if self._background is not None:
            self._background.check()
        if self._ranks.rank == 0:
            outcome = None
            try:
                outcome = call(self.session), sorted(self.written)
            finally:
                self._ranks.share(outcome)
            self.written.clear()
        elif (outcome := self._serve(self._ranks)) is None:
            raise Preempted  # rank 0 says why
        report, written = outcome
        if written and self._ranks.size > 1:
            self._parameters.broadcast(written, self._ranks)
        return report

    def _ask(self, method: Callable[..., object], *arguments: Any) -> None:
        """Has the other ranks call this method too. It does nothing on those."""
        if self._ranks.rank == 0:
            self._ranks.share(_Request(method.__name__, arguments))

    def _serve(self, ranks: Ranks) -> Any:
        """Carries out the requests of rank 0. Returns its first message that is not one."""
        while isinstance(message := ranks.share(None), _Request):
            getattr(self, message.method)(*message.arguments)
        return message

    def _await_background(self) -> None:
        if self._has_background:
            self._on_all(lambda _: self.finish_background(wait=True))

    def _apply_background(self) -> None:
        assert self._background is not None
        self.written.update(self._background.finish())

    # Rank 0's session calls the following methods by name.

    def start_background(self, reads: list[int], writes: list[int]) -> None:
        assert self._background is not None
        self._background.start(reads, writes, cast(Any, self.session).do_background_work)

    def finish_background(self, wait: bool) -> bool:
        assert self._background is not None
        if self._background.is_pending and (wait or not self._background.is_running()):
            self._apply_background()
        return not self._background.is_pending

    def take_sum(self, out: np.ndarray | None, size: int = 0) -> None:
        """The other ranks get only the size of the array."""
        assert self._transfers is not None
        size = size if out is None else out.nbytes
        self._ask(self.take_sum, None, size)
        self._transfers.take_sum(size, out)

    def load_weights(self, values: np.ndarray | None, size: int = 0) -> None:
        assert self._transfers is not None
        size = size if values is None else values.nbytes
        self._ask(self.load_weights, None, size)
        self._transfers.load_weights(size, values)


class Sliced(Shared):
    """The boundary of ranks that train slices. While rank 0 is in a call of the session, the others
    wait for its orders; all carry each one out on their rows."""

    def __init__(
        self, ranks: Ranks, adapted: Parameters, options: Options, rows: Mapping[str, Any]
    ) -> None:
        """`rows`: of the snapshot that the tensors come from."""
        from yeto._core import RankSlices

        super().__init__(ranks, adapted)
        self._names = adapted.names
        self.gradients: GradientSource | None = None
        views, self._mirrors = _host_views(options, adapted)
        self._slices = RankSlices(
            names=adapted.names,
            shapes=[piece.shape for piece in adapted.slices],
            tensors=views,
            first=[piece.first * piece.width for piece in adapted.slices],
            **_layout(options),
        )
        self._own = self._slices.places()
        self._places = ranks.gather(self._own)
        self.goes_on = self._restore(rows)
        self._has_background = _exchanges_in_background(options, adapted)
        if self._has_background:
            self._background = BackgroundExchange(views, cast(BackgroundMirrors, self._mirrors))
            self._background_ranks = ranks.apart()

    def public_values(self, into: list[Any]) -> list[int]:
        """On all ranks, each with its own rows."""
        self._await_background()
        return self._slices.public_values(into)

    def rows(self) -> dict[str, Any]:
        """For the `SavedSession` of a snapshot."""
        found: dict[str, Any] = {}

        def keep(part: str, copy: Callable[[list[Any]], Any]) -> Any:
            values = [np.zeros(tensor.shape, np.float32) for tensor in self._parameters.tensors]
            outcome = copy(values)
            if outcome:
                for name, wide in zip(self._names, values, strict=True):
                    found[f"{name}/{part}"] = self._parameters.compress(wide)
            return outcome

        for fragment, version in enumerate(keep("anchor", self._slices.public_values)):
            found[f"{fragment}/version"] = np.array(version, np.int64)
        keep("reference", self._slices.references)
        keep("residual", self._slices.residuals)
        return found

    def _restore(self, rows: Mapping[str, Any]) -> bool:
        """False if there are none, or they are of other fragments."""
        versions = {
            int(name.partition("/")[0]): int(rows[name])
            for name in rows
            if name.endswith("/version")
        }
        if len(versions) != len(self._own):
            return False

        def arrays(part: str) -> list[Any]:
            return [self._parameters.decompress(rows[f"{name}/{part}"]) for name in self._names]

        more = {
            f"{part}s": arrays(part)
            for part in ("reference", "residual")
            if f"{self._names[0]}/{part}" in rows
        }
        self._slices.restore(arrays("anchor"), [versions[i] for i in sorted(versions)], **more)
        return True

    def order(self, order: Order, given: np.ndarray, wanted: np.ndarray) -> None:
        """Called back by rank 0's session. An order takes values of a whole fragment, or gives
        them, or has none."""
        way = "out" if len(given) else "in" if len(wanted) else ""
        self._order_ranks.share(_Request(self._carry.__name__, (order, way, _NOTHING)))
        self._carry(order, way, given if given.size else wanted)

    def take_gradient(self, out: np.ndarray | None) -> None:
        """Called back by rank 0's session: collects the rows of all ranks, or discards them."""
        way = "" if out is None else "in"
        self._ask(self._give_gradient, way, _NOTHING)
        self._give_gradient(way, _NOTHING if out is None else out.view(np.uint8))

    def _give_gradient(self, way: str, whole: np.ndarray) -> None:
        assert self.gradients is not None
        part = np.empty(sum(count for _, count in self._own[0]), np.float32) if way else None
        self.gradients.take(part)
        if part is not None:
            self._collect(part.view(np.uint8), whole, 0, part.itemsize)

    def start_background(self, reads: list[int], writes: list[int]) -> None:
        assert self._background is not None
        self._ask(self.start_background, reads, writes)
        self._background.start(reads, writes, self._work_in_background)

    def _work_in_background(self) -> None:
        if self._ranks.rank == 0:
            cast(Any, self.session).do_background_work()
            self._background_ranks.share(None)
        else:
            self._serve(self._background_ranks)

    def _apply_background(self) -> None:
        assert self._background is not None
        self._ask(self._apply_background)
        self._background.finish()

    @property
    def _is_in_background(self) -> bool:
        """While background work is pending, all orders come from its thread."""
        return self._background is not None and self._background.is_pending

    @property
    def _order_ranks(self) -> Ranks:
        return self._background_ranks if self._is_in_background else self._ranks

    def _carry(self, order: Order, way: str, whole: np.ndarray) -> None:
        """Carries an order out on this rank's rows. `whole` has all values on rank 0."""
        fragment, size = order[0], order[1]
        part = np.empty(size * sum(count for _, count in self._own[fragment]), np.uint8)
        if way == "out":
            self._deal(whole, part, fragment, size)
        reads, writes = self._slices.touched(order)
        mirrors = None if self._is_in_background else self._mirrors
        if mirrors is not None:
            mirrors.refresh(reads)
        self._slices.carry(
            order, part if way == "out" else _NOTHING, part if way == "in" else _NOTHING
        )
        if mirrors is not None:
            mirrors.push(writes)
        if way == "in":
            self._collect(part, whole, fragment, size)

    def _deal(self, whole: np.ndarray, part: np.ndarray, fragment: int, size: int) -> None:
        """Each rank's part of the bytes of a fragment, from rank 0."""
        if self._ranks.rank != 0:
            self._order_ranks.receive_(part, 0)
            return
        for rank, places in enumerate(self._places):
            pieces = [whole[size * at : size * (at + count)] for at, count in places[fragment]]
            piece = np.concatenate([_NOTHING, *pieces])
            if rank == 0:
                part[:] = piece
            else:
                self._order_ranks.send(piece, rank)

    def _collect(self, part: np.ndarray, whole: np.ndarray, fragment: int, size: int) -> None:
        """The opposite of _deal."""
        if self._ranks.rank != 0:
            self._order_ranks.send(part, 0)
            return
        for rank, places in enumerate(self._places):
            piece = part
            if rank != 0:
                piece = np.empty(size * sum(count for _, count in places[fragment]), np.uint8)
                self._order_ranks.receive_(piece, rank)
            begin = 0
            for at, count in places[fragment]:
                whole[size * at : size * (at + count)] = piece[begin : begin + size * count]
                begin += size * count


def connect(
    options: Options,
    adapted: Parameters,
    contract: dict[str, str],
    ranks: Ranks,
    before: SavedSession,
    gradients: GradientSource | None = None,
) -> Boundary:
    """The session with the syncer; it begins to join at once. `before`: of the snapshot that the
    tensors come from."""
    if adapted.slices and ranks.size > 1:
        return _connect_sliced(options, adapted, contract, ranks, before, gradients)
    shared = Shared(ranks, adapted)
    shared._has_background = _exchanges_in_background(options, adapted)
    if gradients is not None and gradients._transfers is not None:
        shared._transfers = gradients._transfers
        gradients = replace(gradients, take=shared.take_sum)
    if ranks.rank != 0:
        return shared
    views, mirrors = _host_views(options, adapted)
    access = {"tensors": views, **_mirror_callbacks(mirrors, shared.written.update)}
    if shared._has_background:
        shared._background = BackgroundExchange(views, cast(BackgroundMirrors, mirrors))
        access["background"] = shared
    if shared._transfers is not None and adapted.is_on_accelerator:
        shared.pinned_buffers = shared._transfers.pinned_buffers()
        access["transfers"] = shared
    session = _session(options, adapted, contract, before.session, gradients, access)
    if ranks.size == 1 and not shared._has_background:
        return session
    shared.attach(session)
    return shared


def _connect_sliced(
    options: Options,
    adapted: Parameters,
    contract: dict[str, str],
    ranks: Ranks,
    before: SavedSession,
    gradients: GradientSource | None,
) -> Sliced:
    sliced = Sliced(ranks, adapted, options, before.rows)
    if gradients is not None:
        sliced.gradients, gradients = gradients, replace(gradients, take=sliced.take_gradient)
    if ranks.rank == 0:
        state = before.session if sliced.goes_on else None
        shapes = [piece.shape for piece in adapted.slices]
        access = {"tensors": [], "shapes": shapes, "on_order": sliced.order}
        if sliced._has_background:
            access["background"] = sliced
        sliced.attach(_session(options, adapted, contract, state, gradients, access))
    return sliced


class _UntouchedMirrors:
    """`HostMirrors` for --exchange none, whose session has one fragment and touches it only if the
    run ends with the weights of an earlier process. Until then the arrays take no memory."""

    def __init__(self, adapted: Parameters) -> None:
        self._parameters = adapted
        self.views = [np.empty(tensor.shape, np.float32) for tensor in adapted.tensors]

    def refresh(self, indices: list[int]) -> None:
        if indices:
            self._parameters.copy_to(self.views)

    def push(self, indices: list[int]) -> None:
        if indices:
            self._parameters.assign(self.views)

    stage = refresh

    def read_staged(self, indices: list[int]) -> None:
        pass


def _host_views(
    options: Options, adapted: Parameters
) -> tuple[list[np.ndarray], HostMirrors | None]:
    if options.exchange_mode is ExchangeMode.NONE and adapted.is_on_accelerator:
        mirrors = _UntouchedMirrors(adapted)
        return mirrors.views, mirrors
    return adapted.host_views()


def _exchanges_in_background(options: Options, adapted: Parameters) -> bool:
    """RL must know which weights each round has. The session itself excludes lockstep."""
    if options.exchange_mode is not ExchangeMode.WEIGHTS or options.is_rl:
        return False
    if options.deterministic or not adapted.is_on_accelerator:
        return False
    return bool(adapted.trainable >= options.fragments * _BACKGROUND_FRAGMENT_VALUES)


def _layout(options: Options) -> dict[str, Any]:
    if options.exchange_mode is not ExchangeMode.WEIGHTS:
        return {"fragments": 1, "pattern": "mixed", "matrix_merge": "avg"}
    pattern, merge = options.fragment_pattern, options.matrix_merge
    return {"fragments": options.fragments, "pattern": pattern, "matrix_merge": merge}


def _mirror_callbacks(
    mirrors: HostMirrors | None, on_write: Callable[[list[int]], None]
) -> dict[str, Any]:
    """Arguments of the native boundary. `on_write` hears which tensors it has changed."""
    if mirrors is None:
        return {"after_write": on_write}

    def after_write(indices: list[int]) -> None:
        mirrors.push(indices)
        on_write(indices)

    return {
        "before_read": mirrors.refresh,
        "stage": mirrors.stage,
        "read_staged": mirrors.read_staged,
        "after_write": after_write,
    }


def _session(
    options: Options,
    adapted: Parameters,
    contract: dict[str, str],
    state: bytes | None,
    gradients: GradientSource | None,
    access: Mapping[str, Any],
) -> Boundary:
    """The native boundary. `access` has its arguments that say how it reaches the tensors."""
    from yeto._core import Boundary as NativeBoundary

    assert options.syncer is not None
    has_only_optimizer = options.exchange_mode is ExchangeMode.NONE
    return NativeBoundary(
        syncer=options.syncer,
        run_id=options.run_id,
        seat=options.seat,
        token_file=options.token_file,
        tls_cert=options.tls_cert,
        tls_key=options.tls_key,
        tls_ca=options.tls_ca,
        insecure=options.insecure,
        names=adapted.names,
        **_layout(options),
        recipe=gradients.recipe if gradients else None,
        take_gradient=gradients.take if gradients and not has_only_optimizer else None,
        local_optimizer=has_only_optimizer,
        state_in_bucket=has_only_optimizer and state_bucket() is not None,
        follows_note=True,
        contract=contract,
        streams=options.streams,
        max_alone_s=options.max_alone,
        device_text=options.device_text or str(adapted.device),
        **asdict(island_profile(options)),
        **access,
        state=state,
    )
