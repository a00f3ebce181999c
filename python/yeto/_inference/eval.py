# SPDX-License-Identifier: Apache-2.0
"""`yeto eval`: scores and asks each of the two models, and compares them row by row."""

import asyncio
import json
import math
import random
import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from statistics import fmean

from yeto._inference.intervals import compare
from yeto._inference.models import LONG_ANSWER_TOKENS, Models, Serving
from yeto._inference.report import Answer, Record, Report, choose_examples
from yeto._inference.request import Request, say
from yeto._inference.rows import Example, Rows, read_rows
from yeto.errors import YetoError
from yeto.rl.agents.single_turn import SingleTurn, stop_strings
from yeto.rl.engines.server import Refusal
from yeto.rl.rewards import ENVIRONMENT, Rewards, open_rewards
from yeto.rl.rewards.reasoning import final_answer
from yeto.rl.samples import plain_value
from yeto.terminal import show_controls

_SHORT_ANSWER_TOKENS = 512
_SCORED_AT_ONCE = 8
_PROGRESS_SECONDS = 15
_FIRST_FAILURES_MAX = 32  # A reward that has never worked is not worth hours of generation.
_FAILURE_HINT = "failures are left out, so return a low score for an answer that is wrong"
_ORDER = (
    "loss",
    "rejected_loss",
    "chosen_wins",
    "margin",
    "exact_match",
    "reward",
    "answer_tokens",
)


def is_match(response: str, reference: str) -> bool:
    """Reasoning, case, the amount of white space, a final period and the .0 of 4.0 do not count."""

    def plain(text: str) -> str:
        text = " ".join(text.split()).removesuffix(".").casefold()
        return re.sub(r"^(-?\d+)\.0$", r"\1", text)

    answer = final_answer(response)
    return answer is not None and plain(answer) == plain(final_answer(reference) or reference)


def answer_limit(models: Models, rows: Rows) -> int:
    thinks = any(models.chat.reasons_after(one.prompt.ids) for one in rows.questions)
    usual = LONG_ANSWER_TOKENS if thinks else _SHORT_ANSWER_TOKENS
    trained: int = models.result.recipe.get("rollout_max_response_len") or usual
    doubled = [2 * one.reference_tokens for one in rows.questions]
    return models.request.max_new_tokens or max([trained, *doubled])


async def _each(what: str, job: Callable[[int], Awaitable[None]], count: int, width: int) -> None:
    """Runs the job for each row, `width` at a time. The order is shuffled, so that the first rows
    are typical of a sorted file too."""
    rows, done, said = iter(random.Random(0).sample(range(count), count)), 0, time.monotonic()

    async def work() -> None:
        nonlocal done, said
        for row in rows:
            await job(row)
            done += 1
            if done == count or time.monotonic() - said > _PROGRESS_SECONDS:
                said = time.monotonic()
                say(f"{what} {done:,} of {count:,} rows")

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(width):
                group.create_task(work())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


class Evaluation:
    def __init__(self, models: Models, rows: Rows) -> None:
        self._models, self._rows, self._chat = models, rows, models.chat
        self._sampling = models.sampling(answer_limit(models, rows), {})
        self._serving = Serving(models, self._sampling, rows.longest, rows.processor)
        self._rewards: Rewards | None = None
        self._failed_rows = 0  # Before the first reward.
        # By side and question, and then by metric.
        self._values: dict[tuple[str, bytes], dict[str, list[float]]] = {}
        # By metric, side and row.
        self._totals: dict[str, dict[str, dict[Hashable, tuple[float, float]]]]
        self._totals = defaultdict(lambda: {side.name: {} for side in models.sides})
        self.records = [
            Record(one.prompt.place, self._chat.decode(one.prompt.ids), one.reference)
            for one in rows.questions
        ]
        for record in self.records:
            record.answers.update({side.name: [] for side in models.sides})

    async def run(self) -> None:
        options, rows = self._models.options, self._rows
        async with AsyncExitStack() as stack:
            if options.reward_function:
                options = replace(options, rollout_max_response_len=self._sampling.max_tokens)
                self._rewards = await stack.enter_async_context(open_rewards(options, self._chat))
            stack.push_async_callback(self._serving.close)
            # The result is first: a sound reward function may fail on all answers of the base.
            for side in reversed(self._serving.sides):
                await self._serving.activate(side)
                score, ask = partial(self._score, side.name), partial(self._ask, side.name)
                width = math.ceil(self._serving.pool.concurrency / self._models.request.samples)
                await _each(f"{side.name}: scored", score, len(rows.scored), _SCORED_AT_ONCE)
                if rows.questions:
                    most, count = self._sampling.max_tokens, self._serving.pool.concurrency
                    say(f"{side.name}: generating {count} at a time, up to {most:,} tokens each")
                await _each(f"{side.name}: answered", ask, len(rows.questions), width)

    async def _loss(self, example: Example) -> tuple[float, float]:
        """The weighted sum over its trained tokens, and the sum of their weights."""
        ids = example.ids.tolist()
        try:
            found = await self._serving.pool.score(ids, example.images(max(1, example.spans[0][0])))
        except Refusal as error:
            raise YetoError("E_PROTOCOL", f"the engine {error}", example.place) from None
        first, total, weights = len(ids) - len(found), 0.0, 0.0
        for begin, end, weight in example.spans:
            logprobs = found[max(0, begin - first) : end - first]
            total, weights = total - weight * sum(logprobs), weights + weight * len(logprobs)
        if not math.isfinite(total):
            hint = "the weights may be damaged; in fp16, try --dtype bf16 or fp32"
            raise YetoError("E_NON_FINITE", f"the loss is {total}", example.place, hint)
        return total, weights

    async def _score(self, side: str, row: int) -> None:
        found: dict[str, tuple[float, float]] = {}
        for example in self._rows.scored[row]:
            name = "rejected_loss" if example.is_rejected else "loss"
            (total, weight), before = await self._loss(example), found.get(name, (0, 0))
            found[name] = before[0] + total, before[1] + weight
        if len(found) == 2:
            margin = found["rejected_loss"][0] - found["loss"][0]
            found |= {"chosen_wins": (float(margin > 0), 1), "margin": (margin, 1)}
        key = tuple(one.key for one in self._rows.scored[row])
        for name, value in found.items():
            self._totals[name][side][key] = value

    async def _ask(self, side: str, row: int) -> None:
        request, question = self._models.request, self._rows.questions[row]
        prompt, stops = question.prompt, stop_strings(self._models.options)
        agent = SingleTurn(self._serving.pool, self._chat, stops)
        # Both sides draw the same random numbers, which makes their difference more precise.
        seeds = random.Random(f"{request.seed or 0}:{row}").sample(range(2**31), request.samples)
        runs = [agent.run(prompt, replace(self._sampling, seed=seed)) for seed in seeds]
        episodes = await asyncio.gather(*runs)
        if self._rewards:
            episodes = await self._rewards.score(prompt, episodes)
        answers, key = self.records[row].answers[side], question.key
        values = self._values.setdefault((side, key), defaultdict(list))
        for one in episodes:
            if ENVIRONMENT in one.components:  # Training's default for a cut answer is no score.
                one = replace(one, reward=None, error=f"{prompt.place}: no reward function applies")
            ids, cut = one.samples[0].ids[len(prompt.ids) :].tolist(), one.is_truncated
            text = self._chat.decode_response(prompt.ids, ids)
            end = min((text.index(stop) for stop in stops if stop in text), default=None)
            match = None
            if (reference := question.reference) is not None and not self._rewards:
                match = not cut and (is_match(text, reference) or is_match(text[:end], reference))
            answers.append(Answer(text, len(ids), cut, match, one.reward, one.error))
            scores: dict[str, float | None]
            scores = {"exact_match": match, "reward": one.reward, "answer_tokens": len(ids)}
            names = self._rewards.names if self._rewards else []
            for part in one.components.keys() - {ENVIRONMENT}:
                if [part] != names:
                    scores[f"reward/{part}"] = one.components[part]
            for name, value in scores.items():
                if value is not None:
                    values[name].append(value)
        for name, found in values.items():
            self._totals[name][side][key] = fmean(found), 1
        if self._rewards and "reward" not in self._totals:
            self._failed_rows += 1
            if self._failed_rows >= min(_FIRST_FAILURES_MAX, len(self.records)):
                what = f"the reward failed for all {self._failed_rows} rows that were tried"
                raise YetoError("E_DATA", what, answers[0].error, _FAILURE_HINT)

    def add_to(self, report: Report) -> None:
        for name in sorted(self._totals, key=lambda one: (_ORDER.index(one.split("/")[0]), one)):
            totals = self._totals[name]
            against = partial(compare, totals["result"], is_score=name != "answer_tokens")
            if metric := against(totals.get("base")) or against(None):
                report.metrics[name] = metric
        report.data_kind = self._rows.kind
        report.notes += self._rows.notes
        if copies := len(self.records) - len({key for _, key in self._values}):
            report.notes.append(f"rows that repeat another, and are averaged with it: {copies:,}")
        if (match := report.metrics.get("exact_match")) and not match.result.value:
            hint = "--reward-function, such as math, can score free text"
            report.notes.append(f"exact_match compares whole answers; {hint}")
        report.examples = choose_examples(self.records, self._models.request.examples)
        for side in report.models if self.records else ():
            answers = [one for record in self.records for one in record.answers[side]]
            report.max_new_tokens = limit = self._sampling.max_tokens
            report.cut_answers[side] = len(cut := [one.tokens for one in answers if one.cut])
            causes = {
                f"at {limit:,} tokens (--max-new-tokens)": cut.count(limit),
                "at the end of the model's context": len(cut) - cut.count(limit),
            }
            report.notes += [
                f"{count:,} of the {side}'s {len(answers):,} answers were cut {cause}"
                for cause, count in causes.items()
                if count
            ]
            if errors := [one.error for one in answers if one.error]:
                share = f"{len(errors):,} of the {side}'s {len(answers):,} answers"
                report.notes += [f"{share} got no reward: {errors[0]}", f"  {_FAILURE_HINT}"]


def _check(request: Request) -> None:
    needs_answers = request.out or request.data_kind == "prompts"
    samples = request.samples > 1 or request.top_p or request.top_k
    for is_wrong, what in [
        (not (request.data or request.tasks), "yeto eval needs --data or --tasks"),
        (request.data and request.tasks, "give --data and --tasks in separate commands"),
        (samples and not request.temperature, "--samples, --top-p and --top-k need --temperature"),
        (request.loss_only and needs_answers, "--loss-only excludes --out and --data-kind prompts"),
        (request.against and not request.compare, "--no-compare excludes --against"),
        (
            request.data and (request.apply_chat_template or request.num_fewshot),
            "--num-fewshot and --apply-chat-template need --tasks",
        ),
    ]:
        if is_wrong:
            raise YetoError("E_USAGE", what, hint="yeto eval --help shows examples")
    if request.out:  # It must not fail after hours of work.
        try:
            Path(request.out).touch(exist_ok=False)
        except OSError as error:
            what, hint = f"--out: {error.strerror}", "name a new file in an existing directory"
            raise YetoError("E_IO", what, request.out, hint) from None
        Path(request.out).unlink()


def _write(path: str, records: Sequence[object]) -> None:
    with open(path, "x", encoding="utf-8") as file:
        file.writelines(json.dumps(one, default=plain_value) + "\n" for one in records)


def _evaluate_data(models: Models, report: Report) -> list[object]:
    rows, options = read_rows(models), models.options
    if options.reward_function and not rows.questions:
        what = "--reward-function needs answers, and none are generated"
        raise YetoError("E_CONFLICT", what, hint="use rows with prompts, without --loss-only")
    for name in ("data_format", "data_columns", "reward_function", "reward_weights"):
        trained, flag = models.result.recipe.get(name), "--" + name.replace("_", "-")
        is_given = any(word.startswith(flag) for word in models.request.learner_flags)
        if trained and trained != "auto" and not is_given:
            value = " ".join(trained) if isinstance(trained, list) else trained
            report.notes.append(f"training had {flag} {value}, and this evaluation does not")
    evaluation = Evaluation(models, rows)
    sampled = models.result.recipe.get("rollout_temperature")
    if sampled and rows.kind == "prompts" and not models.request.temperature:
        report.notes.append(f"answers are greedy; training sampled at --temperature {sampled}")
    try:
        asyncio.run(evaluation.run())
    except BaseException:  # Hours of answers survive an error or Ctrl-C.
        done = [asdict(one) for one in evaluation.records if any(one.answers.values())]
        if done and (out := models.request.out):
            _write(out, done)
            say(f"the answers so far are in {out}")
        raise
    evaluation.add_to(report)
    return [asdict(record) for record in evaluation.records]


def run(request: Request, scratch: Path) -> None:
    _check(request)
    models = Models(request, scratch)
    report = Report({side.name: side.source for side in models.sides}, models.notes)
    if request.tasks:
        from yeto._inference.tasks import evaluate_tasks

        records = evaluate_tasks(models, report)
    else:
        records = _evaluate_data(models, report)
    try:
        if request.out:
            _write(request.out, records)
    finally:
        if request.o == "table":
            print(show_controls(report.text()), flush=True)
        else:
            request.print_json({"schema": "yeto.eval/1", **asdict(report)})
