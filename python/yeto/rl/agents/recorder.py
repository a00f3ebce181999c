# SPDX-License-Identifier: Apache-2.0
"""Turns the requests of one episode into samples with exact token ids.

A request that continues an earlier turn gets that turn's ids, followed by the ids of what the
template writes after it. Any other request is tokenized whole and starts a new sample. Either way,
a generated token has a loss in exactly one sample, even if the client stopped waiting for it.
"""

import random
import re
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from itertools import islice
from os.path import commonprefix
from typing import Any

import numpy as np

from yeto.errors import YetoError
from yeto.generation.journal import Call, Journal
from yeto.generation.serving_clock import ServingClock
from yeto.learner.log import log
from yeto.rl.agents.call_formats import Tools
from yeto.rl.agents.replies import Reply, ReplyParser, reply_in, without_beginning
from yeto.rl.ports import Generation, Generator, Sampling
from yeto.rl.prompts.chat import ChatTokenizer, message_text
from yeto.rl.samples import Episode, Message, Prompt, Sample, VersionSpan
from yeto.text.conversation import THINK_CLOSE, THINK_OPEN

# Text that is watched is generated in pieces. They double in size, because an engine without a
# prefix cache reads the whole context again for each.
_PIECE_TOKENS_MIN, _PIECE_TOKENS_MAX = 8, 128
# Templates write these into the prompt of the newest turn, and leave them out of earlier turns.
_THINK_TAG = re.compile(rf"(?:{THINK_OPEN}|{THINK_CLOSE})\s*")
UNKNOWN_CONTEXT = 1 << 30


class LimitReached(Exception):
    """The conversation has used all its tokens, or the episode all its turns."""


@dataclass(frozen=True)
class Model:
    """What the episodes of a run share."""

    engine: Generator
    chat: ChatTokenizer
    parser: ReplyParser
    max_prompt_tokens: int
    max_turns: int
    keeps_reasoning: bool = False  # --rl-keep-reasoning
    clock: ServingClock = field(default_factory=ServingClock)
    context: int = UNKNOWN_CONTEXT  # The longest sequence that the engine takes.


@dataclass(frozen=True)
class Request:
    messages: Sequence[Message]
    tools: Tools | None = None
    allows_calls: bool = True
    max_tokens: int | None = None
    stop: Sequence[str] = ()
    template_arguments: Mapping[str, Any] = field(default_factory=dict)
    text: str | None = None  # A prompt that is continued as it is, in place of `messages`.
    hides_reasoning: bool = False  # The client is not given the reasoning, so cannot send it back.
    ids: Sequence[int] | None = None  # Those of `text`, if the client has tokenized it.
    has_media: bool = False  # `messages` have a placeholder for each image, recording or file.
    choice: int = 0  # Its index among the replies that one request to `yeto serve` asks for.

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


class _Piece(Journal):
    """One engine call. As that call's journal, it keeps the tokens if the call is cancelled, and
    gives them back if it is made again."""

    def __init__(self, sampling: Sampling) -> None:
        super().__init__()
        self._sampling = sampling
        self.call: Call | None = None

    async def generate(self, engine: Generator, context: Sequence[int]) -> Generation:
        return await engine.generate(context, replace(self._sampling, journal=self))

    def begin_call(self, context: Sequence[int], max_tokens: int) -> Call:
        if self.call is None:
            self.call = (self._sampling.journal or Journal()).begin_call(context, max_tokens)
        return self.call


@dataclass(eq=False)
class Turn:
    """One request and its reply."""

    request: Request
    prompt: str  # The rendered request; with `keeps_reasoning`, without our earlier reasoning.
    context: list[int]
    parent: "Turn | None"
    new: _Tokens = field(default_factory=_Tokens)
    text: str = ""  # Of `new`, with special tokens but without the stop token or stop string.
    stopped: bool = False  # By a stop token or a stop string.
    reply: Reply = Reply("", "")
    message: dict[str, Any] = field(default_factory=dict)
    sample: _Tokens = field(default_factory=_Tokens)
    fills_context: bool = False  # The engine takes no more tokens.
    stop_string: str = ""  # The one that ended the reply.
    interrupted: bool = False  # The client left before the end, and has not asked again.
    echoes: Sequence[Reply] = ()  # The reply, also with its stop string, which agents may put back.
    streamed: bool = False  # The client that left had been sent the beginning.
    left_in_pause: bool = False  # It left while the engines were paused.
    action: str = ""  # What an environment's `step` gets of `text`.
    counted: int = 0  # Generated tokens that `new` lacks: `yeto serve` keeps none.
    logprobs: list[dict[str, Any]] | None = None  # For the client, as in Chat Completions.
    _piece: _Piece | None = None  # The engine call that has not returned.

    @property
    def new_tokens(self) -> int:
        return len(self.new.ids) + self.counted

    @cached_property
    def _untagged_prompt(self) -> str:
        return _THINK_TAG.sub("", self.prompt)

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
        self._begun: list[Turn] = []  # Including those that are unfinished or have no tokens.
        self._prompt_tokens = 0  # Of the longest conversation's first request.
        self._unanswered: Turn | None = None  # The last request, unless a reply has ended since.
        self._generating = 0  # The number of replies under way.
        self._idle_since = model.clock.now()
        # These three are cleared when a request is accepted, as after the agent has compacted.
        self.limit = ""  # "length" or "turns", if a request was refused or cut for it.
        self.refused = False  # Whether one was refused for that.
        self.rejection = ""  # Why one was refused, if not for a limit.
        self.refusals: Counter[str] = Counter()  # Of the whole episode, by cause.
        self._has_offered_tools = False
        self.is_out_of_time = False  # Set before the player is cancelled at the time limit.
        self.engine_error: YetoError | None = None

    def begin(self, request: Request, is_retry: bool = False) -> Turn:
        """Finds the ids that the engine continues. A request that repeats an interrupted one gets
        that turn again, and one that `is_retry` also a complete one. Raises LimitReached, or
        YetoError for a request that cannot be rendered."""
        try:
            turn = self._repeated_turn(request, is_retry) or self._new_turn(request)
        except YetoError as error:
            if (cause := _cause_of(error, request)) == "not_text":
                error.hint = "an agent or environment can show the model only text"
            self.reject(cause, error_text(error))
            raise
        turn.interrupted = False
        self._unanswered = turn
        return turn

    def reject(self, cause: str, why: str) -> None:
        """Notes a refusal that is not the policy's fault."""
        self.refusals[cause] += 1
        self.rejection = self.rejection or why  # A harness may try other requests after it.

    def _repeated_turn(self, request: Request, is_retry: bool) -> Turn | None:
        used = {turn.parent for turn in self._begun}
        same = [turn for turn in self._begun if turn not in used and turn.request == request]
        if interrupted := [turn for turn in same if turn.interrupted]:
            return interrupted[0]
        return same[0] if same and is_retry and self.count_turns(request) == 1 else None

    def _new_turn(self, request: Request) -> Turn:
        model = self._model
        if len(self._begun) >= model.max_turns:
            self.limit, self.refused = self.limit or "turns", True
            self.refusals["turn_limit"] += 1
            raise LimitReached(f"the episode has had its {model.max_turns} turns (--rl-max-turns)")
        if request.text is None:
            turn = self._chat_turn(request, model.keeps_reasoning)
            if turn.parent is None and self._forks_over_reasoning(request):
                _recommend_keeping_reasoning()
        elif request.ids:
            turn = self._ids_turn(request, list(request.ids))
        else:
            turn = self._text_turn(request, request.text)
        if turn.parent is None:
            self._count_prompt(turn)
        else:
            turn.parent.interrupted = False  # The agent has used all that it was sent.
            turn.parent._piece = None
        if self._tokens_left(turn) <= 0:
            self.limit, self.refused = "length", True
            self.refusals["context_full"] += 1
            used = f"{self._sampling.max_tokens} tokens (--rollout-max-response-len)"
            if len(turn.context) >= model.context:
                used = f"context of {model.context} tokens"
            raise LimitReached(f"the conversation has used its {used}")
        self._begun.append(turn)
        self.limit, self.refused = "", False
        # A harness also asks for titles and the like, without tools. That is no recovery.
        if request.tools or not self._has_offered_tools:
            self.rejection = ""
        return turn

    def _forks_over_reasoning(self, request: Request) -> bool:
        reasoned = any(one.reply.reasoning or THINK_CLOSE in one.text for one in self._turns)
        if self._model.keeps_reasoning or not reasoned:
            return False
        return self._chat_turn(request, keeps_reasoning=True).parent is not None

    def count_turns(self, request: Request) -> int:
        """More than one if the agent draws several replies to this request."""
        return sum(turn.request == request for turn in self._begun)

    def count_tokens(self, request: Request) -> int:
        """The size of a chat request's context. This uses no turn."""
        return len(self._chat_turn(request, self._model.keeps_reasoning).context)

    async def generate(
        self, turn: Turn, watch: Callable[[Reply], Awaitable[None]] | None = None
    ) -> None:
        """Fills `turn` in. `watch` gets ever longer beginnings of the reply. If the call is
        cancelled, the tokens so far are kept, and another call continues them."""
        request, parser = turn.request, self._model.parser
        wanted = request.max_tokens or self._sampling.max_tokens
        self._generating += 1
        try:
            while not turn.stopped:
                left = self._tokens_left(turn)
                count = min(left, wanted - len(turn.new.ids))
                if watch or request.stop:
                    count = min(count, _PIECE_TOKENS_MIN + len(turn.new.ids), _PIECE_TOKENS_MAX)
                if count <= 0:
                    self.limit = "length" if left <= 0 else self.limit
                    break
                await self._generate_piece(turn, count)
                if watch and not turn.stopped:
                    text = without_beginning(turn.text.rstrip("\ufffd"), request.stop)
                    if request.text is None:
                        await watch(parser.parse_start(turn.prompt, text, request.callable_tools))
                    else:
                        await watch(Reply("", text))
            self._unanswered = None
        finally:
            self._generating -= 1
            self._idle_since = self._model.clock.now()
            self._record(turn)

    def abandon(self, turn: Turn, streamed: bool) -> None:
        """The client left before the reply's end."""
        turn.interrupted = True
        turn.streamed = streamed
        turn.left_in_pause = not self._model.clock.is_running

    def close(self) -> None:
        """Records the tokens of cancelled engine calls, once no request can continue them."""
        for turn in self._begun:
            if turn._piece and (call := turn._piece.call):
                self._add_piece(turn, Generation(call.ids, call.logprobs, call.versions, "length"))
                self._record(turn)

    @property
    def sampling(self) -> Sampling:
        return self._sampling

    @property
    def interrupted_turns(self) -> list[Turn]:
        return [turn for turn in self._begun if turn.interrupted]

    @property
    def abandoned_turn(self) -> Turn | None:
        """The last request, if its client left and has got no other reply since it asked."""
        return self._unanswered if self._unanswered in self.interrupted_turns else None

    @property
    def idle_seconds(self) -> float:
        """For how long no reply has been under way."""
        return 0.0 if self._generating else self._model.clock.now() - self._idle_since

    @property
    def has_tokens(self) -> bool:
        return bool(self._turns)

    @property
    def is_cut_off(self) -> bool:
        """Whether a token limit, ours or the agent's, ended the last reply."""
        return self.has_tokens and not (self._last_turn.stopped or self._last_turn.interrupted)

    @property
    def _last_turn(self) -> Turn:
        """Not one that the agent left behind when it went on."""
        if self._unanswered and self._unanswered.new.ids:
            return self._unanswered
        return ([turn for turn in self._turns if not turn.interrupted] or self._turns)[-1]

    def episode(self, reward: float | None, metadata: Mapping[str, Any]) -> Episode:
        if not self._turns:
            return self.failed("the episode ended without a reply of the model")
        last = self._last_turn
        messages = [*self._as_generated(last.request), last.message]
        first = next((i for i, one in enumerate(messages) if self._origin(one, i)), 0)
        return Episode(
            [tokens.sample() for tokens in self._samples],
            self.limit or ("length" if self.is_cut_off else "stop"),
            reward,
            text=self._model.parser.response_text(last.prompt, last.text),
            messages=messages[first:],
            metadata=metadata,
        )

    def failed(self, error: str) -> Episode:
        return Episode([tokens.sample() for tokens in self._samples], "error", error=error)

    def _origin(self, message: Message, index: int) -> Reply | None:
        """The reply of ours that a conversation's message at `index` repeats, if any."""
        if (said := reply_in(message)) is None:
            return None
        ids = _call_ids(message)
        for turn in sorted(self._turns[::-1], key=lambda one: len(one.request.messages) != index):
            for echo in turn.echoes:
                # Clients tidy a call's arguments, for example by adding defaults, but keep its id.
                is_same_call = bool(ids) and ids == _call_ids(turn.message)
                own = said._replace(calls=echo.calls) if is_same_call else said
                if own == echo:
                    return echo
                if own == (short := _without_reasoning(echo)):
                    return echo if turn.request.hides_reasoning else short
        return None

    def _as_generated(self, request: Request, reasoning: bool = True) -> list[Message]:
        """Undoes a client's reformatting of our replies, but keeps its ids for the calls."""
        messages = list(request.messages)
        for index, message in enumerate(messages):
            if reply := self._origin(message, index):
                ids = _call_ids(message)
                messages[index] = (reply if reasoning else _without_reasoning(reply)).message(ids)
        return messages

    def _latest_first(self) -> list[Turn]:
        return sorted(self._turns, key=lambda one: (len(one.context), one.ends_sample))[::-1]

    def _chat_turn(self, request: Request, keeps_reasoning: bool) -> Turn:
        """Continues the latest turn of the conversation whose text the template has kept."""
        model = self._model
        if request.tools:
            model.parser.require_calls()
            self._has_offered_tools = True
        if request.has_media:
            raise YetoError("E_DATA", "content must be text in training, not an image or a file")
        settings = request.tools, True, {**self._arguments, **request.template_arguments}
        # Reasoning that is kept comes with the earlier turn's ids, and is not compared.
        messages = self._as_generated(request, reasoning=not keeps_reasoning)
        turn = Turn(request, model.chat.render(messages, *settings), [], None)
        for earlier in self._latest_first():
            if (end := self._end_of_reply(earlier, turn, keeps_reasoning)) is None:
                continue
            rest = model.chat.encode_chat(messages, *settings, end)
            has_stop_token = earlier.stopped and not earlier.stop_string
            if has_stop_token and list(rest[:1]) != earlier.new.ids[-1:]:
                continue  # The template ends the turn differently.
            context = [*earlier.context, *earlier.new.ids, *rest[has_stop_token:]]
            return replace(turn, context=context, parent=earlier)
        return replace(turn, context=model.chat.encode_chat(self._as_generated(request), *settings))

    def _end_of_reply(self, turn: Turn, later: Turn, keeps_reasoning: bool) -> int | None:
        """Where the stop token of the turn's reply begins in the prompt of `later`. None unless the
        reply is there, apart from its formatting."""
        parser, prompt = self._model.parser, later.prompt
        if prompt.startswith(turn.prompt):
            begin = len(turn.prompt)
        elif later._untagged_prompt.startswith(turn._untagged_prompt):
            begin = len(turn._untagged_prompt)
            for tag in _THINK_TAG.finditer(prompt):
                begin += len(tag[0]) if tag.start() < begin else 0
        else:
            return None
        spelled = len(parser.stop_pattern.findall(turn.text))
        stop = next(islice(parser.stop_pattern.finditer(prompt, begin), spelled, None), None)
        if stop is None:
            return None
        text = prompt[begin : stop.start()]
        said = parser.parse(prompt[:begin], text, turn.request.callable_tools)
        if keeps_reasoning:
            same = _without_reasoning(said) in map(_without_reasoning, turn.echoes)
        else:
            same = said in turn.echoes
        return stop.start() if same else None

    def _text_turn(self, request: Request, prompt: str) -> Turn:
        """Continues the latest turn that `prompt` repeats up to its stop string or stop token,
        apart from the white space around the reply."""
        chat = self._model.chat
        for turn in self._latest_first():
            if not prompt.startswith(turn.prompt):
                continue
            whole = self._text_after(turn, turn.new.ids)
            reply, stop = turn.text.strip(), whole[len(turn.text) :].strip()
            rest = prompt[len(turn.prompt) :]
            for part in filter(None, [reply, stop]):
                if not rest.lstrip().startswith(part):
                    break
                rest = rest.lstrip().removeprefix(part)
            else:
                rest = rest.removeprefix(commonprefix([whole[len(whole.rstrip()) :], rest]))
                # SentencePiece adds a space at the start of a text, but not after a special token.
                mark = chat.stop_ids[:1]
                ids = chat.encode(chat.decode(mark, special=True) + rest)[len(mark) :]
                if prompt != turn.prompt:
                    return Turn(request, prompt, [*turn.context, *turn.new.ids, *ids], turn)
        return Turn(request, prompt, chat.encode_plain(prompt), None)

    def _ids_turn(self, request: Request, ids: list[int]) -> Turn:
        """Continues the latest turn whose ids it begins with."""
        for turn in self._latest_first():
            earlier = [*turn.context, *turn.new.ids]
            if ids[: len(earlier)] == earlier:
                return Turn(request, request.text or "", ids, turn)
        return Turn(request, request.text or "", ids, None)

    def _count_prompt(self, turn: Turn) -> None:
        """The first request of a conversation is a prompt, and no part of the response."""
        if any(self._origin(one, index) for index, one in enumerate(turn.request.messages)):
            return
        tokens, limit = len(turn.context), self._model.max_prompt_tokens
        # A harness may have asked for a title before, without tools.
        is_first = not any(one.request.tools or not turn.request.tools for one in self._turns)
        what = f"the first request has {tokens} tokens with its tools, and"
        context = self._model.context
        if is_first and tokens >= context - reply_reserve(context):
            hint = (
                "that leaves too few for the replies; shorten the request, or raise --seq-len, "
                "which needs a model with that context and machines with the memory"
            )
            raise YetoError("E_RANGE", f"{what} a sequence has at most {context}", hint=hint)
        if is_first and tokens > limit:
            hint = "raise --rollout-max-prompt-len"
            raise YetoError("E_RANGE", f"{what} the limit is {limit}", hint=hint)
        self._prompt_tokens = max(self._prompt_tokens, min(tokens, limit))

    def _tokens_left(self, turn: Turn) -> int:
        longest = min(self._prompt_tokens + self._sampling.max_tokens, self._model.context)
        return 0 if turn.fills_context else longest - len(turn.context) - len(turn.new.ids)

    async def _generate_piece(self, turn: Turn, count: int) -> None:
        if turn._piece is None:
            seed = None if self._sampling.seed is None else self._random.getrandbits(31)
            turn._piece = _Piece(replace(self._sampling, max_tokens=count, seed=seed))
        try:
            new = await turn._piece.generate(self._model.engine, [*turn.context, *turn.new.ids])
        except YetoError as error:
            if error.code == "E_RANGE":  # The model's context is shorter than the flags allow.
                turn.fills_context = True
                return
            self.engine_error = error
            raise
        self._add_piece(turn, new)

    def _add_piece(self, turn: Turn, new: Generation) -> None:
        turn._piece = None
        ids = list(new.ids)
        turn.stopped = new.finish == "stop"
        turn.text = self._decode(turn, ids)
        if any(stop in turn.text for stop in turn.request.stop):
            while len(ids) > 1 and self._has_stop(turn, ids[:-1]):
                ids.pop()
            text = self._decode(turn, ids)
            turn.stop_string = min((one for one in turn.request.stop if one in text), key=text.find)
            turn.text, turn.stopped = text.partition(turn.stop_string)[0], True
        turn.new.extend(ids, new.logprobs, new.versions)

    def _has_stop(self, turn: Turn, ids: list[int]) -> bool:
        text = self._decode(turn, ids)
        return any(stop in text for stop in turn.request.stop)

    def _decode(self, turn: Turn, more: list[int]) -> str:
        ids = turn.new.ids + more
        ended = bool(ids) and ids[-1] in self._sampling.stop_ids
        return self._text_after(turn, ids[:-1] if ended else ids)

    def _text_after(self, turn: Turn, ids: list[int]) -> str:
        """SentencePiece drops the space at the start of a text, which a plain completion needs."""
        decode = self._model.chat.decode
        before = [] if turn.request.text is None else turn.context[-1:]
        return decode(before + ids, special=True).removeprefix(decode(before, special=True))

    def _record(self, turn: Turn) -> None:
        if turn.request.text is None:
            turn.action = self._model.parser.action_text(turn.prompt, turn.text, turn.stopped)
            texts = dict.fromkeys([turn.text, turn.text + turn.stop_string])
            parse, tools = self._model.parser.parse, turn.request.callable_tools
            turn.echoes = [parse(turn.prompt, text, tools) for text in texts]
        turn.reply = turn.echoes[0] if turn.echoes else Reply("", turn.text)
        turn.message = turn.reply.new_message(self._random)
        if turn in self._turns:  # It has been continued.
            self._remove_from_samples(turn)
        if turn.new.ids:
            self._add_to_sample(turn)

    def _remove_from_samples(self, turn: Turn) -> None:
        others = [one for one in self._turns if one is not turn]
        self._turns, self._samples = [], []
        for other in others:
            self._add_to_sample(other)

    def _add_to_sample(self, turn: Turn) -> None:
        if turn.parent and turn.parent.ends_sample:
            turn.sample = turn.parent.sample
        else:
            turn.sample = _Tokens()
            self._samples.append(turn.sample)
        masked = turn.context[len(turn.sample.ids) :]
        turn.sample.extend(masked, [0.0] * len(masked), ())
        turn.sample.extend(turn.new.ids, turn.new.logprobs, turn.new.versions)
        self._turns.append(turn)


def reply_reserve(context: int) -> int:
    """The tokens of a context that a prompt must leave. An agent cannot use half a call."""
    return min(1024, context // 8)


def error_text(error: Exception) -> str:
    """One line, with the hint if there is one."""
    return "; ".join(filter(None, [str(error), getattr(error, "hint", "")]))


def _cause_of(error: YetoError, request: Request) -> str:
    if error.code == "E_RANGE":
        return "prompt_too_long"
    try:
        for message in request.messages:
            message_text(message)
    except YetoError:
        return "not_text"
    return "not_text" if request.has_media else "template"


@cache  # Once in a process.
def _recommend_keeping_reasoning() -> None:
    log.warning(
        "an episode became several sequences only because earlier reasoning was dropped; "
        "--rl-keep-reasoning would keep it one"
    )


def _call_ids(message: Message) -> list[str]:
    return [call.get("id", "") for call in message.get("tool_calls") or ()]


def _without_reasoning(reply: Reply) -> Reply:
    """With a template that has no field for reasoning, it is part of the content."""
    return Reply("", reply.content.rpartition(THINK_CLOSE)[2].strip(), reply.calls)
