# SPDX-License-Identifier: Apache-2.0
"""The `Engine` of an island: a pool of servers that are started, watched and restarted.

Every response is streamed, so the pool has all but its last few tokens. An activation, a sleep and
the death of a server all do the same thing: they close the streams, and each request continues on
its group's server, or on another if that is lost, with its tokens so far as part of the prompt. A
stream thus belongs to one policy version, and no server keeps attention state for the next.
"""

import asyncio
import contextlib
import math
import shutil
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NoReturn

import aiohttp

from yeto.engines._routing import Router
from yeto.engines.launcher import Address, Launcher, hint_for, was_bad_luck
from yeto.engines.server import Refusal, Server, ServerError, Tokens
from yeto.engines.settings import ModelFacts, Settings, engine_environment, engine_name
from yeto.engines.weight_check import WeightCheck, WrongWeights
from yeto.engines.weights import Weights, merge_adapter
from yeto.errors import YetoError
from yeto.generation import Generation, NewToken, Policy, Sampling
from yeto.generation.images import PromptImages
from yeto.generation.journal import Journal, VersionSpan
from yeto.generation.serving_clock import ServingClock
from yeto.learner.log import log

_SLOW_CPU_FLOPS, _SLOW_GPU_FLOPS = 5e9, 1e13
_COMPILE_SECONDS = 300  # Engines compile a kernel whenever a batch first needs it.
_FLUSH_SECONDS = 3  # A server that takes longer to end its streams must generate their rest again.


@dataclass(frozen=True)
class Limits:
    start_seconds: float = 1800
    load_seconds: float = 900  # Also for the first token, before which engines compile kernels.
    silence_seconds: float = 45  # A server that is silent for this long counts as hung.
    restarts: int = 3  # Per server, within `restart_seconds`.
    restart_seconds: float = 1800
    retry_seconds: float = 0.2
    prefill_seconds: float = 0  # A server that still answers may send no token for so much longer.

    def scaled(self, settings: Settings) -> "Limits":
        """With time for the size of this model and its longest sequence."""
        devices = settings.options.rollout_num_gpus_per_engine
        flops = _SLOW_CPU_FLOPS if settings.on_cpu else _SLOW_GPU_FLOPS * devices
        prefill = 2 * settings.model.parameters * settings.context / flops
        return replace(
            self,
            start_seconds=self.start_seconds + settings.read_seconds,
            load_seconds=self.load_seconds + settings.read_seconds,
            prefill_seconds=prefill + (0 if settings.on_cpu else _COMPILE_SECONDS),
        )


class _ModelChanged(Exception):
    """The servers must start again, because the policy has other tensors than their model."""


@dataclass(eq=False)
class _Slot:
    """The state of one server, across its restarts."""

    launcher: Launcher
    name: str
    state: str = "starting"  # Then "up"; "restarting", "down" (waits for the devices), "failed".
    wanted: bool = True  # If not, its devices are the trainer's, and its state becomes "off".
    added: bool = False  # By `resize`. The pool continues without it if it cannot start.
    error: YetoError | None = None  # Why it is "failed".
    server: Server | None = None
    serving: Weights | None = None  # Set while it takes requests.
    asleep: bool = False
    activations: int = 0  # Since its start.
    streams: set[asyncio.Task[None]] = field(default_factory=set)
    answered: set[asyncio.Task[Any] | None] = field(default_factory=set)  # Those with tokens.
    events: int = 0  # Received in streams since its start.
    failure: ServerError | None = None  # Found by a request.

    async def run_stream(self, request: Coroutine[Any, Any, None]) -> None:
        """Returns early if the streams are closed."""
        task = asyncio.create_task(request)
        self.streams.add(task)
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            self.streams.discard(task)
            self.answered.discard(task)
        if not task.cancelled():
            task.result()

    async def flush_streams(self) -> None:
        """Receives the tokens that the server holds back. Dropping them would shorten responses,
        because a server sends a stop token at once and only the others would be drawn again."""
        for stream in self.streams - self.answered:  # A first token is never held back.
            stream.cancel()
        with contextlib.suppress(TimeoutError, ServerError):
            async with asyncio.timeout(_FLUSH_SECONDS):
                if self.server and self.answered and await self.server.flush_streams():
                    await asyncio.gather(*(asyncio.wait([one]) for one in self.streams))

    def close_streams(self) -> None:
        self.serving = None
        for stream in self.streams:
            stream.cancel()


@dataclass
class _Response:
    """The tokens of one request so far."""

    prompt: list[int]
    sampling: Sampling
    on_token: Callable[[NewToken], None] | None = None
    ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[VersionSpan] = field(default_factory=list)

    @property
    def finish(self) -> str | None:
        if self.ids and self.ids[-1] in self.sampling.stop_ids:
            return "stop"
        return "length" if len(self.ids) >= self.sampling.max_tokens else None

    def add(self, tokens: Tokens, version: int) -> None:
        """Takes them up to a stop token or the token limit."""
        if self.finish or not tokens:
            return
        count = self.sampling.max_tokens - len(self.ids)
        ids, logprobs, *_ = zip(*tokens[:count], strict=True)
        for stop in self.sampling.stop_ids:
            if stop in ids:
                ids = ids[: ids.index(stop) + 1]
        logprobs = logprobs[: len(ids)]
        if None in logprobs or not math.isfinite(sum(logprobs)):
            wrong = next(one for one in logprobs if one is None or not math.isfinite(one))
            raise ServerError(f"returned the log-prob {wrong}")
        continued = self.versions and self.versions[-1].version == version
        begin = self.versions.pop().begin if continued else len(self.ids)
        self.ids += ids
        self.logprobs += logprobs
        self.versions.append(VersionSpan(begin, len(self.ids), version))
        if self.on_token:
            for token in tokens[: len(ids)]:
                self.on_token(NewToken(*token))


async def first_of(*jobs: Coroutine[Any, Any, object]) -> None:
    """Runs the jobs until one of them returns or raises, and cancels the others."""
    tasks = [asyncio.create_task(job) for job in jobs]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@contextlib.contextmanager
def _expecting_format() -> Iterator[None]:
    """Another version of an engine may answer with other fields."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise ServerError(f"answered in a format that is not supported: {error!r}") from error


async def _within(seconds: float, what: str, job: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(seconds):
            with _expecting_format():
                await job
    except TimeoutError:
        raise ServerError(f"did not {what} within {seconds:g} s") from None


class Pool:
    """Implements `ports.Engine` while `run` is running. Once it has failed, every call raises."""

    def __init__(
        self, launchers: Sequence[Launcher], count: int, scratch: Path, limits: Limits
    ) -> None:
        """The first `count` of the `launchers` are used, until `resize` is called."""
        self._settings: Settings = launchers[0].settings
        self._kind = launchers[0].kind
        name = engine_name(self._settings.options)
        role = "teacher" if self._settings.is_teacher else "engine"
        self._slots = [_Slot(one, f"{name} {role} {i}") for i, one in enumerate(launchers)]
        for slot in self._slots[count:]:
            slot.state, slot.wanted = "off", False
        self._scratch = scratch
        self.merge_root = scratch  # Where adapters are merged into the model.
        self._limits = limits
        self._model = self._settings.base  # What servers are started with.
        self._weights: Weights | None = None
        self._asleep = self._settings.sleeps  # At first, a shared GPU belongs to the trainer.
        self._flushes = 0  # Under way. No stream may begin meanwhile.
        self._error: YetoError | None = None
        self._changed = asyncio.Event()
        self._control = asyncio.Lock()
        self._merges = 0
        group_size = self._settings.options.n_samples_per_prompt
        self._router: Router[_Slot] = Router(self._settings.batch_size, group_size)
        self.clock = ServingClock()
        self.clock.set_running(False)
        self.concurrency = self._settings.concurrency_of(count)

    @property
    def note(self) -> str:
        """A short state for the status; empty if all is well."""
        if self._error:
            return self._error.what.splitlines()[0]
        unready = [slot for slot in self._slots if slot.state not in ("up", "off")]
        return ", ".join(f"{slot.name} {slot.state}" for slot in unready)

    @property
    def context(self) -> int:
        return self._settings.context

    async def generate(
        self,
        ids: Sequence[int],
        sampling: Sampling,
        on_token: Callable[[NewToken], None] | None = None,
    ) -> Generation:
        context = self._settings.context
        if not 0 < len(ids) < context:
            raise YetoError(
                "E_RANGE",
                f"the engine continues sequences of 1 to {context - 1} tokens, not of {len(ids)}",
                hint="the limit is --rollout-max-prompt-len plus --rollout-max-response-len, or "
                "the context length of the model if that is less",
            )
        stop_ids = [int(token) for token in sampling.stop_ids]
        most = min(sampling.max_tokens, context - len(ids))
        sampling = replace(sampling, max_tokens=most, stop_ids=stop_ids)
        if on_token:  # A person reads along.
            sampling = replace(sampling, stream_interval=1)
        prompt = [int(token) for token in ids]
        call = (sampling.journal or Journal()).begin_call(prompt, most)
        response = _Response(prompt, sampling, on_token, call.ids, call.logprobs, call.versions)
        failed: list[Server | None] = []  # The servers of the failed attempts since the last token.
        is_constrained = bool(sampling.schema or sampling.grammar)
        group = sampling.group or hash(tuple(prompt))
        while not (finish := response.finish):
            await self._until(self._usable)
            if response.ids and is_constrained:
                # A server would begin the grammar anew after the tokens so far.
                if on_token:
                    raise YetoError("E_UNREACHABLE", "the engine stopped in the middle of a reply")
                call.clear()
            before = len(response.ids)
            try:
                with self._router.route(group, self._usable()) as slot:
                    server = slot.server
                    await self._attempt(slot, response)
            except Refusal as error:
                if not (sampling.images and before) or on_token:
                    raise YetoError("E_PROTOCOL", f"{slot.name} {error}") from None
                # The engine looked for images in the response so far, so that begins again.
                call.clear()
            except ServerError as error:
                keeps_tokens = len(response.ids) > before and not is_constrained
                failed = [] if keeps_tokens else [*failed, server]
                await self._after_failure(slot, failed, error)
        return Generation(response.ids, response.logprobs, response.versions, finish)

    async def score(self, ids: list[int], images: PromptImages | None = None) -> list[float]:
        """The log-probs of ids[1:], or of those after a prompt with images, at temperature 1. The
        call survives a sleep and the death of a server. Raises Refusal if the server does not
        accept these ids."""
        answers: list[list[float]] = []
        failed: list[Server | None] = []

        async def ask(slot: _Slot, server: Server) -> None:
            with _expecting_format():
                scoring = server.score_response(ids, images) if images else server.score(ids)
                found = [float(value) for value in await scoring]
            if len(found) != len(ids) - (images.prompt_tokens if images else 1):
                raise ServerError(f"returned {len(found)} log-probs for {len(ids)} tokens")
            slot.events += 1
            answers.append(found)

        while not answers:
            await self._until(lambda: any(slot.serving for slot in self._slots))
            slot = min((s for s in self._slots if s.serving), key=lambda s: len(s.streams))
            server = slot.server
            assert server
            try:
                await slot.run_stream(ask(slot, server))
            except Refusal:
                raise
            except ServerError as error:
                failed.append(server)
                await self._after_failure(slot, failed, error)
        return answers[0]

    async def activate(self, policy: Policy | None) -> None:
        """Returns when a server has passed the probe, and no other has older weights. A server
        that is being restarted loads the policy when it is up. None is the base model."""
        async with self._control:
            weights = await self._prepare(policy)
            await self._end_streams()
            self._weights, self._asleep = weights, False
            self._notify()
            await self._until(
                lambda: (
                    any(slot.serving for slot in self._slots)
                    and all(slot.serving or slot.state != "up" for slot in self._slots)
                )
            )
            await asyncio.to_thread(shutil.rmtree, self._merged(self._merges - 1), True)

    async def sleep(self) -> None:
        async with self._control:
            await self._end_streams()
            self._asleep = True
            self._notify()
            if self._settings.sleeps:
                idle = ("down", "failed")
                await self._until(lambda: all(s.asleep or s.state in idle for s in self._slots))

    async def resize(self, count: int) -> None:
        """Returns when all but the first `count` servers have exited. Their responses continue on
        the others. Servers that are missing start in the background."""
        await self._flush(self._slots[count:])
        for index, slot in enumerate(self._slots):
            slot.added |= not slot.wanted
            slot.wanted = index < count
            if slot.wanted and slot.state == "off":
                slot.state = "starting"
        self.concurrency = self._settings.concurrency_of(count)
        self._notify()
        await self._until(lambda: all(slot.state == "off" for slot in self._slots[count:]))

    async def end_generation(self) -> None:
        """Before the worker exits: puts the tokens that servers hold back into the journals of
        their requests, which then wait until they are cancelled."""
        self._flushes += 1
        await self._flush(self._slots)

    async def until_started(self) -> None:
        """Waits until every server takes requests or has failed for good."""
        await self._until(lambda: all(s.serving or s.error for s in self._slots if s.wanted))

    async def until_serving(self) -> None:
        """Waits until every server takes requests. Raises YetoError if one has failed for good."""
        await self.until_started()
        if errors := [slot.error for slot in self._slots if slot.wanted and slot.error]:
            raise errors[0]

    async def run(self) -> None:
        """Keeps the servers running until it is cancelled."""
        options = self._settings.options
        # Servers close idle connections after five seconds.
        connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=2)
        unlimited = aiohttp.ClientTimeout()
        try:
            async with aiohttp.ClientSession(
                connector=connector, timeout=unlimited, read_bufsize=1 << 24
            ) as session:
                python = "" if options.rollout_url else engine_environment(options).python()
                await first_of(*(self._own(slot, session, python) for slot in self._slots))
        except YetoError as error:
            self._error = error
        except Exception as error:  # Callers must not wait for ever.
            self._error = YetoError("E_INTERNAL", f"the engine pool failed: {error!r}")
            self._error.__cause__ = error
        finally:
            self._error = self._error or YetoError("E_UNREACHABLE", "the engines were stopped")
            self._notify()
            for merge in (self._merges - 1, self._merges):
                shutil.rmtree(self._merged(merge), ignore_errors=True)
            shutil.rmtree(self._scratch / "model", ignore_errors=True)

    def _notify(self) -> None:
        usable = self._usable()
        is_serving = bool(usable) and all(slot.serving for slot in usable)
        self.clock.set_running(is_serving or self._error is not None)  # Callers must see the error.
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, condition: Callable[[], object]) -> None:
        while not (self._error or condition()):
            await self._changed.wait()
        if self._error:
            raise self._error

    # Requests

    def _usable(self) -> list[_Slot]:
        """Includes servers that sleep or load, or the first to wake would get all requests."""
        return [slot for slot in self._slots if slot.wanted and slot.activations]

    async def _end_streams(self) -> None:
        """Afterwards no server takes requests. The caller must then say what they do instead."""
        await self._flush(self._slots)
        for slot in self._slots:
            slot.close_streams()

    async def _flush(self, slots: Sequence[_Slot]) -> None:
        if any(slot.answered for slot in slots):
            self._flushes += 1
            try:
                await asyncio.gather(*(slot.flush_streams() for slot in slots))
            finally:
                self._flushes -= 1
                self._notify()

    async def _attempt(self, slot: _Slot, response: _Response) -> None:
        """Streams tokens into the response until it is complete or the pool closes the stream."""
        await self._until(
            lambda: (slot.serving and not self._flushes) or slot not in self._usable()
        )
        if not (slot.server and slot.serving) or self._flushes:
            return
        server, version, before = slot.server, slot.serving.policy.version, len(response.ids)
        sampling = replace(response.sampling, max_tokens=response.sampling.max_tokens - before)

        async def receive() -> None:
            stream = server.stream(response.prompt + response.ids, sampling)
            async with contextlib.aclosing(stream):
                with _expecting_format():
                    async for tokens in stream:
                        slot.events += 1
                        if len(response.ids) == before and tokens:
                            slot.answered.add(asyncio.current_task())
                        response.add(tokens, version)
            if len(response.ids) == before:
                raise ServerError("ended a response without a token")

        await slot.run_stream(receive())

    async def _after_failure(
        self, slot: _Slot, failed: list[Server | None], error: ServerError
    ) -> None:
        """Once or twice, it may be only a closed connection."""
        if slot.server and failed.count(slot.server) >= 3:
            slot.failure = error
            self._notify()
        await asyncio.sleep(self._limits.retry_seconds)

    # Weights

    def _merged(self, merge: int) -> Path:
        return self.merge_root / f"merged-{merge}"

    async def _prepare(self, policy: Policy | None) -> Weights:
        """The slow part of an activation, during which the servers keep generating."""
        if policy is None:
            return Weights(Policy(self._model, 0, False), None, None)
        folder = policy.folder.absolute()
        if policy.is_adapter and self._kind.serves_adapters(self._settings):
            return Weights(policy, None, folder)
        if policy.is_adapter:
            merged = self._merged(self._merges + 1)
            await asyncio.to_thread(shutil.rmtree, merged, True)
            if self._asleep:  # No server will load the last one again.
                await asyncio.to_thread(shutil.rmtree, self._merged(self._merges), True)
            await merge_adapter(self._settings, folder, merged)
            folder, self._merges = merged, self._merges + 1
        new, old = ModelFacts.read(folder), ModelFacts.read(self._model)
        untied = new.tied is False and old.tied is not False and self._settings.options.untie
        if untied or new.vocabulary != old.vocabulary:
            # The policy's folder will be deleted, but a restart needs a model of this shape.
            model = self._scratch / "model"
            await asyncio.to_thread(shutil.copytree, folder, model, dirs_exist_ok=True)
            self._model = model
        return Weights(policy, folder, None)

    async def _activate(
        self, server: Server, check: WeightCheck, weights: Weights, restore_base: bool
    ) -> None:
        if self._settings.is_teacher:  # It has its weights, and others may be using it.
            return
        await check.before_load(weights.policy)
        await server.load(weights.model or (self._model if restore_base else None), weights.adapter)
        await check.after_load(weights.policy)

    # The life of a server

    async def _own(self, slot: _Slot, session: aiohttp.ClientSession, python: str) -> None:
        """Keeps the slot's server running whenever it is wanted."""
        while True:
            if slot.wanted:
                unwanted = self._until(lambda: not slot.wanted)
                await first_of(self._keep(slot, session, python), unwanted)
            slot.state, slot.error = "off", None
            self._notify()
            await self._until(lambda: slot.wanted)

    async def _keep(self, slot: _Slot, session: aiohttp.ClientSession, python: str) -> None:
        """Starts the slot's server, and restarts it. Raises YetoError if the pool is beyond use."""
        failures: list[float] = []
        while True:
            if self._settings.sleeps and self._asleep and not slot.launcher.url:
                state, slot.state = slot.state, "down"
                self._notify()
                await self._until(lambda: not self._asleep)
                slot.state = state
            model = self._model
            async with slot.launcher.start(python, model) as address:
                slot.server = self._kind(self._settings, session, address.url, address.key)
                try:
                    await first_of(self._exit_of(address), self._serve(slot, address, model))
                except _ModelChanged:
                    slot.state = "starting"
                    continue
                except ServerError as error:
                    slot.close_streams()
                    failure = await self._explain(slot, address, error)
                    # Another start does not help a server that has never worked.
                    hopeless = slot.state == "starting" and not was_bad_luck(failure.what)
                    hopeless |= isinstance(error, WrongWeights) and not slot.activations
                    hopeless |= isinstance(error, Refusal) and not (slot.activations or failures)
                finally:
                    slot.close_streams()
                    slot.server, slot.failure, slot.asleep = None, None, False
                    slot.activations = slot.events = 0
                    self._notify()
            now = time.monotonic()
            failures = [*(at for at in failures if now - at < self._limits.restart_seconds), now]
            if hopeless and not slot.added:
                raise failure
            if hopeless or len(failures) > self._limits.restarts:
                await self._give_up(slot, failure, len(failures) - 1)
            slot.state = "restarting"
            self._notify()
            log.warning(f"restarting after a failure: {failure.what}")

    async def _give_up(self, slot: _Slot, failure: YetoError, restarts: int) -> NoReturn:
        what = f"after {restarts} restarts, {failure.what}" if restarts else failure.what
        slot.state = "failed"
        slot.error = error = YetoError(failure.code, what, failure.where, failure.hint)
        self._notify()
        if any(other.state not in ("failed", "off") for other in self._slots):
            log.warning(f"continuing with the other engines: {what}")
            await asyncio.Future()
        raise error

    async def _explain(self, slot: _Slot, address: Address, error: ServerError) -> YetoError:
        what, where = f"{slot.name} {error}", address.url
        if isinstance(error, WrongWeights):
            hint = "this engine may not support the model or its adapter; try --rollout-engine hf"
            return YetoError("E_MODEL", what, hint=hint)
        hint = "start it as --dry-run --explain shows, and put its key in YETO_ENGINE_KEY"
        if child := address.child:
            ended = await child.ended(self._limits.retry_seconds)
            if child.process.returncode is not None:  # Connections break before an exit is seen.
                what = f"{slot.name} {ended}"
            what += f"; its log ends with:\n{tail}" if (tail := child.tail()) else ""
            where, hint = str(child.log), hint_for(what, self._settings)
        elif address.task:
            hint = (
                "if memory ran out, lower --rollout-concurrency or --rollout-max-response-len; "
                "on a GPU, --rollout-memory-fraction gives the engine a process of its own"
            )
        return YetoError("E_SETUP", what.replace(address.key or "\0", "***"), where, hint)

    async def _exit_of(self, address: Address) -> None:
        if task := address.task:
            await asyncio.wait([task])
            raise ServerError(f"has failed: {task.exception()!r}")
        raise ServerError(await (address.child.ended() if address.child else asyncio.Future()))

    async def _serve(self, slot: _Slot, address: Address, model: Path) -> None:
        """Uses a server from its start to its failure."""
        server, limits = slot.server, self._limits
        assert server

        async def answer() -> None:
            while True:
                try:
                    return await server.check_health()
                except Refusal:
                    raise
                except ServerError:
                    await asyncio.sleep(limits.retry_seconds)

        seconds = limits.start_seconds if address.child else limits.silence_seconds
        await _within(seconds, "answer", answer())
        slot.state = "up"
        log.info(f"{slot.name} is ready at {address.url}")
        await first_of(self._follow(slot, server, address, model), self._watch(slot, server))

    async def _follow(self, slot: _Slot, server: Server, address: Address, model: Path) -> None:
        """Brings the server to the state that the pool wants, whenever that changes."""
        seconds, has_base = self._limits.load_seconds, True
        check = WeightCheck(server, not slot.launcher.url and model == self._settings.base)
        for name, folder in self._settings.adapters.items():
            await _within(seconds, "load", server.add_adapter(name, folder))
        while True:
            weights = self._weights
            if slot.failure:
                raise slot.failure
            if self._asleep and self._settings.sleeps and not slot.asleep:
                await _within(seconds, "free its memory", server.sleep())
                slot.asleep, check.has_base = True, False
            elif self._asleep or weights is None or slot.serving is weights:
                await self._changed.wait()
                continue
            elif address.child and model != self._model:
                raise _ModelChanged
            elif slot.asleep:
                slot.asleep = False
                await _within(seconds, "wake up", server.wake())
            else:
                await _within(seconds, "load", self._activate(server, check, weights, not has_base))
                has_base = weights.model is None
                slot.activations += 1
                slot.serving = weights if weights is self._weights and not self._asleep else None
            self._notify()

    async def _watch(self, slot: _Slot, server: Server) -> None:
        """Raises ServerError if the server does not answer, or has requests but sends nothing.
        It counts checks instead of time, so a pause of this process is not taken for a hang."""
        limits = self._limits
        interval = limits.silence_seconds / 9
        unanswered = silent = 0
        while True:
            events, waiting = slot.events, bool(slot.streams)
            check = _within(interval, "answer", server.check_health())
            error, _ = await asyncio.gather(check, asyncio.sleep(interval), return_exceptions=True)
            unanswered = unanswered + 1 if error else 0
            silent = silent + 1 if waiting and slot.events == events else 0
            if unanswered >= 9:
                raise ServerError(f"has not answered for {limits.silence_seconds:g} s")
            allowed = limits.silence_seconds if events else limits.load_seconds
            if silent >= round((allowed + limits.prefill_seconds) / interval):
                raise ServerError(f"has generated nothing for {silent * interval:g} s")
