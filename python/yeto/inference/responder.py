# SPDX-License-Identifier: Apache-2.0
"""Answers one request of `yeto serve`.

A reply that must fit a schema or call a tool has up to two parts. In the first, the model is free
to reason, and to call a tool if it may. Unless that part already fits, the second follows its
reasoning under a constraint. So a backend needs to know nothing of reasoning or of tools.
"""

import asyncio
import json
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random

from yeto.errors import YetoError
from yeto.generation import Sampling
from yeto.inference.constraints import Constraint, Constraints
from yeto.inference.request_prompts import PromptForm
from yeto.inference.text_streams import TextStream
from yeto.inference.vocabulary import vocabulary_of
from yeto.rl.agents.api_server import Watcher
from yeto.rl.agents.apis.base import Exchange, Json
from yeto.rl.agents.call_formats import Tools
from yeto.rl.agents.recorder import LimitReached, Request, Turn, reply_reserve
from yeto.rl.agents.replies import Reply, ReplyParser, without_beginning
from yeto.rl.prompts.chat import ChatTokenizer


@dataclass(frozen=True)
class ServedModel:
    stream: TextStream
    chat: ChatTokenizer
    parser: ReplyParser
    sampling: Sampling  # For what a request does not say.
    context: int  # The most tokens of a prompt and its reply.
    form: PromptForm


@dataclass
class _Draft:
    """A reply while it is written."""

    turn: Turn
    sampling: Sampling
    watch: Watcher | None
    tools: Tools | None  # Those that its text may call.
    shows_content: bool = True
    ends_at_content: bool = False
    scored: list[tuple[int, Json]] = field(default_factory=list)  # With their places in the text.


class Responder:
    """Implements `api_server.Responder` for one request, which it tokenizes when it is made."""

    refused = False

    def __init__(self, model: ServedModel, sampling: Sampling, exchange: Exchange) -> None:
        self._model, self._parser = model, model.parser
        self._demands = demands = exchange.demands()
        self._sampling = replace(sampling, top_logprobs=demands.top_logprobs)
        self._calls_max = None if exchange.allows_parallel_calls else 1
        self._is_bound = demands.schema is not None or bool(demands.forced)
        if demands.is_prefilled and self._is_bound:
            raise YetoError("E_DATA", "a prefilled reply cannot have a schema or a forced tool")
        if tools := exchange.request.tools:
            model.parser.require_calls()
        self._constraints = Constraints(demands, tools or ())
        self._forced = self._call_constraint(demands.forced) if demands.forced else None
        distinct = {request.text: request for request in exchange.requests}
        self._prompts = {k: model.form.prompt(v, demands.is_prefilled) for k, v in distinct.items()}

    def begin(self, request: Request, is_retry: bool = False) -> Turn:
        prompt, context = self._prompts[request.text], self._model.context
        limit = context - min(self._max_tokens(request), reply_reserve(context))
        if (count := len(prompt.ids)) > limit:
            raise LimitReached(f"the conversation has {count} tokens, and the limit is {limit}")
        return Turn(request, prompt.text, prompt.ids, None)

    def count_tokens(self, request: Request) -> int:
        return len(self._prompts[request.text].ids)

    async def generate(self, turn: Turn, watch: Watcher | None = None) -> None:
        request, seed = turn.request, self._sampling.seed
        seed = None if seed is None else seed + request.choice
        sampling = replace(self._sampling, seed=seed, images=self._prompts[request.text].images)
        draft = _Draft(turn, sampling, watch, request.callable_tools)
        await (self._write_bound(draft) if self._is_bound else self._write(draft, Constraint()))
        await self._mend_strict_call(draft)
        reply = self._read(draft, turn.text, is_whole=True)
        turn.reply = reply._replace(calls=reply.calls[: self._calls_max])
        turn.message = turn.reply.new_message(Random())

    def abandon(self, turn: Turn, streamed: bool) -> None:
        """Nothing is kept of a reply."""

    async def _write_bound(self, draft: _Draft) -> None:
        turn, forced = draft.turn, self._forced
        may_call = bool(draft.tools) and not forced
        reasons = turn.request.text is None and self._model.chat.reasons_after(turn.context)
        draft.shows_content, draft.ends_at_content = False, not may_call
        if may_call or reasons:
            has_ended = await self._write(draft, Constraint())
            if has_ended and (turn.stop_string or not turn.stopped):  # It was cut off.
                return
            has_calls = bool(self._parse(draft).calls)
            if has_ended and ((may_call and has_calls) or self._fits(draft)):
                draft.shows_content = not has_calls
                return
        reasoning = self._parser.reasoning_part(turn.prompt, turn.text, bool(forced))
        draft.shows_content, draft.tools = not forced, draft.tools if forced else None
        await self._rewrite(
            draft, reasoning, forced or Constraint(json.dumps(self._demands.schema))
        )

    async def _mend_strict_call(self, draft: _Draft) -> None:
        """Writes the first call that does not fit again, in place of all calls."""
        calls = self._parse(draft).calls if self._demands.strict and draft.turn.stopped else ()
        if wrong := [call.name for call in calls if not self._constraints.call_fits(call)]:
            constraint = await asyncio.to_thread(self._call_constraint, wrong[:1])
            await self._rewrite(draft, self._parser.before_calls(draft.turn.text), constraint)

    async def _rewrite(self, draft: _Draft, kept: str, constraint: Constraint) -> None:
        turn, draft.ends_at_content = draft.turn, False
        turn.text, turn.stopped, turn.stop_string = kept + constraint.head, False, ""
        draft.scored = [one for one in draft.scored if one[0] < len(kept)]
        await self._write(draft, constraint)
        if turn.stopped and not turn.stop_string:
            turn.text += constraint.tail
            is_call = constraint.grammar or constraint.head
            if not self._fits(draft) or (is_call and not self._parse(draft).calls):
                hint = "check that the server has constrained decoding for all of this schema"
                raise YetoError("E_PROTOCOL", "the reply does not fit its schema", hint=hint)

    async def _write(self, draft: _Draft, constraint: Constraint) -> bool:
        """Continues the turn's text. False if it was ended at its first content."""
        turn, model = draft.turn, self._model
        ids = turn.context + (model.chat.encode(turn.text) if turn.text else [])
        most = min(self._max_tokens(turn.request) - turn.counted, model.context - len(ids))
        if most <= 0:
            return True
        sampling = constraint.applied(replace(draft.sampling, max_tokens=most))
        async with aclosing(model.stream(ids, sampling)) as pieces:
            async for piece in pieces:
                place = len(turn.text)
                for token in piece.logprobs:
                    draft.scored.append((place, token))
                    place += len(token["token"])
                turn.text, turn.stopped = turn.text + piece.text, piece.has_stopped
                turn.counted += piece.tokens
                self._cut_at_stop(turn)
                if turn.stopped:
                    break
                if draft.ends_at_content and self._parse_start(draft, turn.text).content:
                    return False
                if draft.watch:
                    text = without_beginning(turn.text, turn.request.stop)
                    await draft.watch(self._read(draft, text, is_whole=False))
        return True

    def _max_tokens(self, request: Request) -> int:
        return min(self._sampling.max_tokens, request.max_tokens or self._sampling.max_tokens)

    def _call_constraint(self, names: Sequence[str]) -> Constraint:
        chat, is_foreign = self._model.chat, self._model.stream.is_foreign
        write = partial(self._parser.write_call, chat)
        return self._constraints.of_call(names, write, vocabulary_of(chat), is_foreign)

    def _fits(self, draft: _Draft) -> bool:
        if (reply := self._parse(draft)).calls:
            return all(map(self._constraints.call_fits, reply.calls))
        return not self._forced and self._constraints.content_fits(reply.content)

    def _cut_at_stop(self, turn: Turn) -> None:
        if stop_token := self._parser.stop_pattern.search(turn.text):
            turn.text, turn.stopped = turn.text[: stop_token.start()], True
        if found := [one for one in turn.request.stop if one in turn.text]:
            turn.stop_string = min(found, key=turn.text.find)
            turn.text, turn.stopped = turn.text.partition(turn.stop_string)[0], True

    def _parse(self, draft: _Draft) -> Reply:
        if (turn := draft.turn).request.text is not None:
            return Reply("", turn.text)
        return self._parser.parse(turn.prompt, turn.text, draft.tools)

    def _parse_start(self, draft: _Draft, text: str) -> Reply:
        if (turn := draft.turn).request.text is not None:
            return Reply("", text)
        return self._parser.parse_start(turn.prompt, text, draft.tools)

    def _read(self, draft: _Draft, text: str, is_whole: bool) -> Reply:
        """What the client gets of `text`. It also sets the turn's log-probs for that."""
        turn = draft.turn
        reply = self._parse(draft) if is_whole else self._parse_start(draft, text)
        if self._demands.top_logprobs is not None:
            is_chat = turn.request.text is None
            begin = self._parser.answer_begin(turn.prompt, text) if is_chat else 0
            end = len(text) + (is_whole and not turn.stopped)  # A last token may have no text yet.
            turn.logprobs = [token for place, token in draft.scored if begin <= place < end]
        if not draft.shows_content:
            return reply._replace(content="")
        if self._demands.is_prefilled and reply.content:
            return reply._replace(content=text[: len(text) - len(text.lstrip())] + reply.content)
        return reply
