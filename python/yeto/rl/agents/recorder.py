# SPDX-License-Identifier: Apache-2.0
"""Turns the chat requests of one episode into samples with exact token ids.

A request that continues an earlier turn gets that turn's ids, followed by the ids of what the
template writes after it. Any other request is tokenized whole and starts a new sample. Either way,
a generated token has a loss in exactly one sample.
"""

import random
import string
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any

import numpy as np

from yeto.errors import YetoError
from yeto.rl.agents.replies import Reply, ReplyParser, Tools, reply_in, without_beginning
from yeto.rl.chat import ChatTokenizer
from yeto.rl.ports import Engine, Sampling
from yeto.rl.samples import Episode, Message, Prompt, Sample, VersionSpan
from yeto.text.conversation import THINK_CLOSE

# Text that is watched is generated in pieces. They double in size, because an engine without a
# prefix cache reads the whole context again for each.
_PIECE_TOKENS_MIN, _PIECE_TOKENS_MAX = 8, 128


class LimitReached(Exception):
    """The episode has used all its tokens or turns."""


@dataclass(frozen=True)
class Model:
    """What the episodes of a run share."""

    engine: Engine
    chat: ChatTokenizer
    parser: ReplyParser
    max_prompt_tokens: int
    max_turns: int


@dataclass(frozen=True)
class Request:
    messages: Sequence[Message]
    tools: Tools | None = None
    allows_calls: bool = True
    max_tokens: int | None = None
    stop: Sequence[str] = ()
    template_arguments: Mapping[str, Any] = field(default_factory=dict)

    @property
    def callable_tools(self) -> Tools | None:
        return self.tools if self.allows_calls else None


@dataclass
class _Tokens:
    """A sample that still grows."""

    ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    versions: list[VersionSpan] = field(default_factory=list)

    def extend(
        self, ids: Sequence[int], logprobs: Sequence[float], spans: Sequence[VersionSpan]
    ) -> None:
        for begin, end, version in spans:
            begin, end = begin + len(self.ids), min(end, len(ids)) + len(self.ids)
            if self.versions and self.versions[-1][1:] == (begin, version):
                begin = self.versions.pop().begin
            if begin < end:
                self.versions.append(VersionSpan(begin, end, version))
        self.ids += ids
        self.logprobs += logprobs[: len(ids)]

    def sample(self) -> Sample:
        mask = np.zeros(len(self.ids), np.bool_)
        for begin, end, _ in self.versions:
            mask[begin:end] = True
        ids, logprobs = np.array(self.ids, np.int32), np.array(self.logprobs, np.float32)
        return Sample(ids, mask, logprobs, self.versions)


@dataclass
class Turn:
    """One request and its reply."""

    request: Request
    prompt: str  # The rendered request.
    context: list[int]
    parent: "Turn | None"
    new: _Tokens = field(default_factory=_Tokens)
    text: str = ""  # Of `new`, with special tokens but without the stop token or stop string.
    stopped: bool = False  # By a stop token or a stop string.
    reply: Reply = Reply("", "")
    message: dict[str, Any] = field(default_factory=dict)
    sample: _Tokens = field(default_factory=_Tokens)

    @property
    def ends_sample(self) -> bool:
        return len(self.sample.ids) == len(self.context) + len(self.new.ids)


class Recorder:
    """Requests may run concurrently, all in one event loop."""

    def __init__(self, model: Model, prompt: Prompt, sampling: Sampling) -> None:
        self._model = model
        self._sampling = sampling
        self._arguments = prompt.columns.get("chat_template_kwargs") or {}
        self._random = random.Random(sampling.seed)
        self._turns: list[Turn] = []
        self._samples: list[_Tokens] = []
        self._requests = 0
        self._generated = 0
        self._prompt_tokens = 0  # Of the longest conversation's first request.
        self.limit = ""  # "length" or "turns", once a request was refused or cut for it.
        self.refused = False  # Whether one was refused.
        self.engine_error: YetoError | None = None

    def begin(self, request: Request) -> Turn:
        """Finds the ids that the engine continues. Raises LimitReached, or YetoError for a request
        that cannot be rendered."""
        model = self._model
        if self._requests >= model.max_turns:
            self.limit, self.refused = "turns", True
            raise LimitReached(f"the episode has had its {model.max_turns} turns (--rl-max-turns)")
        if request.tools:
            model.parser.require_calls()
        request = replace(
            request,
            messages=[self._as_generated(message) for message in request.messages],
            template_arguments={**self._arguments, **request.template_arguments},
        )
        chat = (request.messages, request.tools, True, request.template_arguments)
        prompt = model.chat.render(*chat)
        turn = self._continuation(request, prompt)
        if turn is None:
            turn = Turn(request, prompt, list(model.chat.encode_chat(*chat)), None)
            self._count_prompt(turn)
        if self._tokens_left(turn) <= 0:
            self.limit, self.refused = "length", True
            raise LimitReached(
                f"the episode has used its {self._sampling.max_tokens} tokens "
                "(--rollout-max-response-len)"
            )
        self._requests += 1
        return turn

    async def generate(
        self, turn: Turn, watch: Callable[[Reply], Awaitable[None]] | None = None
    ) -> None:
        """Fills `turn` in. `watch` gets ever longer beginnings of the reply. If the call is
        cancelled, the tokens so far are still recorded, since the agent may have used them."""
        request, parser = turn.request, self._model.parser
        piece = _PIECE_TOKENS_MIN if watch or request.stop else self._sampling.max_tokens
        wanted = request.max_tokens or self._sampling.max_tokens
        try:
            while not turn.stopped:
                left = self._tokens_left(turn)
                count = min(piece, left, wanted - len(turn.new.ids))
                if count <= 0:
                    self.limit = "length" if left <= 0 else self.limit
                    break
                await self._generate_piece(turn, count)
                piece = max(piece, min(2 * piece, _PIECE_TOKENS_MAX))
                if watch and not turn.stopped:
                    text = without_beginning(turn.text.rstrip("\ufffd"), request.stop)
                    await watch(parser.parse_start(turn.prompt, text, request.callable_tools))
        finally:
            self._record(turn)

    def episode(self, reward: float | None, metadata: Mapping[str, Any]) -> Episode:
        if not self._turns:
            return self.failed("the episode ended without a call of the model")
        last = self._turns[-1]
        messages = [*last.request.messages, last.message]
        first = next((i for i, one in enumerate(messages) if self._turn_of(one)), 0)
        return Episode(
            [tokens.sample() for tokens in self._samples],
            self.limit or "stop",
            reward,
            text=last.text,
            messages=messages[first:],
            metadata=metadata,
        )

    def failed(self, error: str) -> Episode:
        return Episode([tokens.sample() for tokens in self._samples], "error", error=error)

    def _turn_of(self, message: Message) -> Turn | None:
        reply = reply_in(message)
        return next((turn for turn in self._turns if turn.reply == reply), None)

    def _as_generated(self, message: Message) -> Message:
        """Undoes a client's reformatting of one of our replies, but keeps its ids for the calls."""
        if (turn := self._turn_of(message)) is None:
            return message
        return turn.reply.message([call.get("id", "") for call in message.get("tool_calls") or ()])

    def _continuation(self, request: Request, prompt: str) -> Turn | None:
        """Continues the latest turn of the conversation whose text the template has kept."""
        earlier = [turn for turn in self._turns if prompt.startswith(turn.prompt)]
        earlier.sort(key=lambda turn: (len(turn.prompt), turn.ends_sample), reverse=True)
        for turn in earlier:
            if (end := self._end_of_reply(turn, prompt)) is None:
                continue
            rest = self._model.chat.encode_chat(
                request.messages, request.tools, True, request.template_arguments, end
            )
            ids = turn.new.ids
            if turn.stopped and list(rest[:1]) != ids[-1:]:
                continue  # The template ends the turn differently.
            context = [*turn.context, *ids, *rest[turn.stopped :]]
            return Turn(request, prompt, context, turn)
        return None

    def _end_of_reply(self, turn: Turn, prompt: str) -> int | None:
        """Where the stop token of the turn's reply begins in a later `prompt`. None unless the
        reply is there, apart from its formatting."""
        parser, begin = self._model.parser, len(turn.prompt)
        spelled = len(parser.stop_pattern.findall(turn.text))
        stop = next(islice(parser.stop_pattern.finditer(prompt, begin), spelled, None), None)
        text = prompt[begin : stop.start()] if stop else ""
        if not stop or (THINK_CLOSE in turn.text and THINK_CLOSE not in text):
            return None
        same = parser.parse(turn.prompt, text, turn.request.callable_tools) == turn.reply
        return stop.start() if same else None

    def _count_prompt(self, turn: Turn) -> None:
        """The first request of a conversation is a prompt, and so not part of the token budget."""
        if any(map(self._turn_of, turn.request.messages)):
            return
        tokens, limit = len(turn.context), self._model.max_prompt_tokens
        if tokens > limit and not self._turns:
            raise YetoError(
                "E_RANGE",
                f"the first request has {tokens} tokens with its tools, and the limit is {limit}",
                hint="raise --rollout-max-prompt-len",
            )
        self._prompt_tokens = max(self._prompt_tokens, min(tokens, limit))

    def _tokens_left(self, turn: Turn) -> int:
        after_prompt = len(turn.context) + len(turn.new.ids) - self._prompt_tokens
        return self._sampling.max_tokens - max(self._generated, after_prompt)

    async def _generate_piece(self, turn: Turn, count: int) -> None:
        seed = None if self._sampling.seed is None else self._random.getrandbits(31)
        sampling = replace(self._sampling, max_tokens=count, seed=seed)
        try:
            new = await self._model.engine.generate([*turn.context, *turn.new.ids], sampling)
        except YetoError as error:
            if error.code == "E_RANGE":  # The model's context is shorter than the flags allow.
                self._generated = self._sampling.max_tokens
                return
            self.engine_error = error
            raise
        # Concurrent requests may have used the budget meanwhile.
        ids = list(new.ids[: max(0, self._tokens_left(turn))])
        turn.stopped = new.finish == "stop" and len(ids) == len(new.ids)
        turn.text = self._decode(turn.new.ids + ids)
        if found := [at for stop in turn.request.stop if (at := turn.text.find(stop)) >= 0]:
            while len(ids) > 1 and self._has_stop(turn, ids[:-1]):
                ids.pop()
            turn.text, turn.stopped = turn.text[: min(found)], True
        self._generated += len(ids)
        turn.new.extend(ids, new.logprobs, new.versions)

    def _has_stop(self, turn: Turn, ids: list[int]) -> bool:
        text = self._decode(turn.new.ids + ids)
        return any(stop in text for stop in turn.request.stop)

    def _decode(self, ids: list[int]) -> str:
        ended = bool(ids) and ids[-1] in self._sampling.stop_ids
        return self._model.chat.decode(ids[:-1] if ended else ids, special=True)

    def _record(self, turn: Turn) -> None:
        turn.reply = self._model.parser.parse(turn.prompt, turn.text, turn.request.callable_tools)
        # Mistral's templates take only ids of nine letters or digits.
        ids = ["".join(self._random.choices(string.ascii_letters, k=9)) for _ in turn.reply.calls]
        turn.message = turn.reply.message(ids)
        if not turn.new.ids:
            return
        if turn.parent and turn.parent.ends_sample:
            turn.sample = turn.parent.sample
        else:
            self._samples.append(turn.sample)
        masked = turn.context[len(turn.sample.ids) :]
        turn.sample.extend(masked, [0.0] * len(masked), ())
        turn.sample.extend(turn.new.ids, turn.new.logprobs, turn.new.versions)
        self._turns.append(turn)
