# SPDX-License-Identifier: Apache-2.0
"""Scores and asks each model of `yeto eval` on the same rows."""

import asyncio
import math
import random
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import fmean

from yeto.engines import Pool
from yeto.engines.server import Refusal
from yeto.errors import YetoError
from yeto.generation import Generation
from yeto.inference.forms import Form
from yeto.inference.models import Models, Serving, Side, in_loading_order
from yeto.inference.progress import Progress, for_each
from yeto.inference.report import Answer, Record
from yeto.inference.request import Request, say
from yeto.inference.rows import Example
from yeto.inference.scoring import (
    Generated,
    answer_limits,
    plain_calls,
    read_generated,
    score_answers,
    score_examples,
)
from yeto.inference.server import PromptTooLong, Server
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.agents.single_turn import SingleTurn, episode_of, stop_strings
from yeto.rl.rewards import Rewards, open_rewards
from yeto.rl.samples import Episode, VersionSpan
from yeto.text._image_limits import ImageLimits

_SCORED_AT_ONCE = 8
_FIRST_FAILURES_MAX = 32  # A reward that has never worked is not worth hours of generation.
FAILURE_HINT = "failures are left out, so return a low score for an answer that is wrong"

# Takes the number of a question, and a seed.
_Generate = Callable[[int, int], Awaitable[Generated]]


async def _each(what: str, job: Callable[[int], Awaitable[None]], count: int, width: int) -> None:
    """The order is shuffled, so that the first rows are typical of a sorted file too."""
    rows = iter(random.Random(0).sample(range(count), count))
    await for_each(rows, job, width, Progress(what, count))


@dataclass
class Candidate:
    """A model, the form in which it is asked, and its scores."""

    name: str
    source: str
    form: Form
    # A sum and its weight, by metric and then by the key of a row.
    totals: dict[str, dict[Hashable, tuple[float, float]]] = field(default_factory=dict)
    values: dict[tuple[str, bytes], list[float]] = field(default_factory=dict)  # Of its answers.


class Evaluation:
    """The base gets the form of the first result. A `server` takes the place of the base, or of
    the result if there is none."""

    def __init__(self, request: Request, forms: Sequence[Form], server: Server | None) -> None:
        self.request, self.forms, self.server = request, forms, server
        first = forms[0]
        # All get one limit, because a reward may depend on it.
        own = zip(*(answer_limits(form.models, form.rows) for form in forms), strict=True)
        self.limits = [request.max_new_tokens or max(limits) for limits in own]
        self.limit = max(self.limits, default=1)
        self.server_side = "base" if first.models else "result"
        self.candidates: dict[str, Candidate] = {}
        if server:
            source = f"{server.model} at {server.url}"
            self.candidates[self.server_side] = Candidate(self.server_side, source, first)
        for form in forms:
            for side in form.models.sides if form.models else ():
                self.candidates[side.name] = Candidate(side.name, side.source, form)
        self._servings = self._prepare_servings()
        self.server_prompt_tokens: dict[int, int] = {}  # By question.
        self.too_long: dict[int, PromptTooLong] = {}  # For the server, by question.
        self.calls_as_text = 0  # Among the server's answers.
        self._failed_rows = 0  # Before the first reward.
        # Copies of a row have one key, and a row has the same key in every form.
        scored = next((form.rows.scored for form in forms if form.rows.scored), [])
        self._scored_keys = [tuple(one.key for one in row) for row in scored]
        self.question_keys = [one.key for one in first.rows.questions]
        self.places: dict[Hashable, str] = {}  # Of each key.
        for key, question in zip(self.question_keys, first.rows.questions, strict=True):
            self.places.setdefault(key, question.prompt.place)
        self.places |= zip(self._scored_keys, (row[0].place for row in scored), strict=True)
        self.records = [self._record(row) for row in range(len(self.question_keys))]

    def _prepare_servings(self) -> list[Serving]:
        """Models with one base share an engine, unless their images have different sizes."""
        groups: dict[Hashable, list[tuple[Form, Models, Side]]] = defaultdict(list)
        for form in self.forms:
            images = ImageLimits.of(form.options.recipe) if form.rows.processor else None
            if models := form.models:
                # A result is first: a sound reward function may fail on all answers of the base.
                for side in reversed(models.sides):
                    groups[side.weights, images].append((form, models, side))
        servings = []
        for group in groups.values():
            form, models, _ = group[0]
            sampling = models.sampling(self.limit, {})
            longest = max(one.rows.longest for one, _, _ in group)
            sides = [side for _, _, side in group]
            servings.append(Serving(models, sampling, longest, form.rows.processor, sides))
        return servings

    def _record(self, row: int) -> Record:
        def prompt(form: Form) -> str:
            question = form.rows.questions[row]
            return form.chat.decode(question.prompt.ids) if form.chat else question.query.text

        first, *others = self.forms
        question = first.rows.questions[row]
        answers: dict[str, list[Answer]] = {name: [] for name in self.candidates}
        record = Record(question.prompt.place, prompt(first), question.reference, answers)
        prompts = {form.name: prompt(form) for form in others}
        record.other_prompts = {name: one for name, one in prompts.items() if one != record.prompt}
        if question.row:
            record.turn, record.reference_calls = question.row.turn, plain_calls(question.due_calls)
        splits = (form.rows.questions[row].row for form in self.forms)
        record.shortened = any(one.is_shortened for one in splits if one)
        return record

    async def run(self) -> None:
        server, first = self.server, self.forms[0]
        if server and self._servings:  # A wrong key or name must not show only after all answers.
            with suppress(PromptTooLong):
                await server.answer(first.rows.questions[0], self.limits[0], seed=0)
        for serving in self._servings:
            try:
                for side in in_loading_order(serving.sides):
                    await self._run_local(serving, side)
            finally:
                await serving.close()
        if server:
            async with self._open_rewards(first) as rewards:
                generate = partial(self._generate_on_server, server)
                ask = partial(self._ask, self.candidates[self.server_side], generate, rewards)
                await self._ask_all("server", ask, server.concurrency)
            if len(self.too_long) == len(self.records):
                raise self.too_long[0]

    def _open_rewards(self, form: Form) -> AbstractAsyncContextManager[Rewards | None]:
        options = replace(form.options, rollout_max_response_len=self.limit)
        return open_rewards(options, form.chat) if options.reward_function else nullcontext()

    async def _run_local(self, serving: Serving, side: Side) -> None:
        candidate = self.candidates[side.name]
        form = candidate.form
        assert form.models
        chat, sampling = form.models.chat, form.models.sampling(self.limit, {})
        parser = ReplyParser(chat) if form.rows.turns else None

        async def generate(row: int, seed: int) -> Generated:
            question = form.rows.questions[row]
            agent = SingleTurn(serving.pool, chat, stop_strings(form.options))
            own = replace(sampling, seed=seed, max_tokens=self.limits[row])
            return read_generated(question, await agent.run(question.prompt, own), chat, parser)

        async with self._open_rewards(form) as rewards:
            await serving.activate(side)
            score = partial(self._score, serving.pool, candidate)
            await _each(f"{side.name}: scored", score, len(form.rows.scored), _SCORED_AT_ONCE)
            ask = partial(self._ask, candidate, generate, rewards)
            await self._ask_all(side.name, ask, serving.pool.concurrency)

    async def _ask_all(
        self, label: str, ask: Callable[[int], Awaitable[None]], concurrency: int
    ) -> None:
        if self.records:
            say(f"{label}: generating {concurrency} at a time, up to {self.limit:,} tokens each")
            width = math.ceil(concurrency / self.request.samples)
            await _each(f"{label}: answered", ask, len(self.records), width)

    async def _generate_on_server(self, server: Server, row: int, seed: int) -> Generated:
        form = self.forms[0]
        question = form.rows.questions[row]
        reply = await server.answer(question, self.limits[row], seed)
        if reply.shortened:
            self.records[row].shortened = True
            if not form.models:
                self.records[row].prompt = reply.shortened.query().text
        elif reply.prompt_tokens:
            self.server_prompt_tokens[row] = reply.prompt_tokens
        self.calls_as_text += bool(question.due_calls) and reply.action.has_call_as_text
        message = {"role": "assistant", "content": reply.text}
        episode = Episode(
            [], "length" if reply.cut else "stop", text=reply.text, messages=[message]
        )
        text = reply.text
        if form.models:  # A reward that counts tokens must treat all sides alike.
            chat, sampling = form.models.chat, form.models.sampling(self.limit, {})
            written = chat.reasoning.with_markers(text) if chat.reasoning else text
            ids = chat.encode(written) + ([] if reply.cut else chat.stop_ids[:1])
            new = Generation(ids, [0.0] * len(ids), [VersionSpan(0, len(ids), 0)], episode.finish)
            local = episode_of(question.prompt, new, sampling, chat)
            if chat.reasoning:
                text = chat.decode_response(question.prompt.ids, ids)
                return Generated(local, text, reply.tokens, reply.action)
            episode = replace(episode, samples=local.samples)
        return Generated(episode, text, reply.tokens, reply.action)

    async def _score(self, pool: Pool, candidate: Candidate, row: int) -> None:
        examples = candidate.form.rows.scored[row]
        found = score_examples(examples, [await _logprobs(pool, one) for one in examples])
        for name, value in found.items():
            candidate.totals.setdefault(name, {})[self._scored_keys[row]] = value

    async def _ask(
        self, candidate: Candidate, generate: _Generate, rewards: Rewards | None, row: int
    ) -> None:
        request, form = self.request, candidate.form
        # All sides draw the same random numbers, which makes their differences more precise.
        seeds = random.Random(f"{request.seed or 0}:{row}").sample(range(2**31), request.samples)
        try:
            generated = await asyncio.gather(*(generate(row, seed) for seed in seeds))
        except PromptTooLong as error:
            self.too_long[row] = error
            return
        question, stops = form.rows.questions[row], stop_strings(form.options)
        answers, key = self.records[row].answers[candidate.name], self.question_keys[row]
        for answer, scores in await score_answers(question, generated, rewards, stops):
            answers.append(answer)
            for name, value in scores.items():
                values = candidate.values.setdefault((name, key), [])
                values.append(value)
                candidate.totals.setdefault(name, {})[key] = fmean(values), 1
        if rewards and not any("reward" in one.totals for one in self.candidates.values()):
            self._failed_rows += 1
            if self._failed_rows >= min(_FIRST_FAILURES_MAX, len(self.records)):
                what = f"the reward failed for all {self._failed_rows} rows that were tried"
                raise YetoError("E_DATA", what, answers[0].error, FAILURE_HINT)


async def _logprobs(pool: Pool, example: Example) -> Sequence[float]:
    try:
        return await pool.score(example.ids.tolist(), example.scored_images)
    except Refusal as error:
        raise YetoError("E_PROTOCOL", f"the engine {error}", example.place) from None
