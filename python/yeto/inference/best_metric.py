# SPDX-License-Identifier: Apache-2.0
"""--best-metric: one metric of `yeto eval`, on the held-out rows of a run in training. The learner
imports this module by name. Its check before a launch needs no PyTorch."""

import asyncio
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, redirect_stdout
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from yeto.backends.serving import ServingFiles, apply_text_flags
from yeto.engines.settings import ModelFacts
from yeto.errors import YetoError
from yeto.generation import Generation, Sampling
from yeto.inference.calls import Outcome
from yeto.inference.models import ModelText, Side
from yeto.inference.questions import Question, digest
from yeto.inference.report import Answer
from yeto.inference.request import Request
from yeto.inference.results import Result
from yeto.inference.rows import Example, HeldoutReader
from yeto.inference.scoring import answer_limits, read_generated, score_answers, score_examples
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.checks.backend import find_backend
from yeto.learner.dataset import Dataset, open_dataset
from yeto.learner.evaluation.row_scores import RowPart, RowScores
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.signals import Preempted
from yeto.learner.ranks import Ranks
from yeto.learner.token_data import PAIR_METRICS, TokenData
from yeto.learner.trainer import Score
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.agents.single_turn import episode_of, with_images
from yeto.rl.rewards import check_functions, check_reward_flags, open_rewards
from yeto.rl.samples import VersionSpan
from yeto.rl.user import user_packages
from yeto.tasks.causal_lm.check import check_model

# The defaults of `yeto eval`, so that it asks the same questions.
_REQUEST = Request("eval", [], "", "table", "auto", "hf", seq_len=32768, turns=200)
_POLL_SECONDS = 0.2
_MATCH_SLACK_TOKENS = 8  # For white space, a final period and the end of the turn.


class HeldoutRows:
    """The held-out rows that count for the metric. Raises YetoError if there are none."""

    def __init__(
        self,
        options: Options,
        base: BaseFolder,
        dataset: Dataset,
        data: TokenData,
        serving: ServingFiles,
    ) -> None:
        self.name: str = str(options.best_metric)
        text = _result_text(options, base, dataset, serving)
        bins = (one for some in data.heldout.values() for batch in some for one in batch.bins)
        places = {dataset.cache.place(row) for one in bins for row in one.rows}
        if not places:
            what, hint = "--best-metric needs held-out rows", "add --val-data FILE or --val-rows N"
            raise YetoError("E_CONFLICT", what, hint=hint)
        trained = dataset.cache.place(data.longest[-1].rows[0])
        try:
            rows = HeldoutReader(text, places, trained).read()
        except YetoError as error:
            what = f"--best-metric cannot use the held-out rows: {error.what}"
            raise YetoError(error.code, what, error.where, error.hint) from None
        self.chat, self._sessions = text.chat, rows.sessions
        self.parser = ReplyParser(text.chat) if rows.turns else None
        self.pairs = [row for row in rows.scored if self.name in PAIR_METRICS and _is_pair(row)]
        self.questions: list[tuple[Question, Sampling]] = []
        for question, limit in zip(rows.questions, answer_limits(text, rows), strict=True):
            if _counts_for(self.name, question):
                limit = _answer_limit(options, text, question, limit)
                limit = min(limit, text.length_max + 1 - len(question.prompt.ids))
                greedy = Sampling(limit, text.chat.stop_ids, top_k=1, trains=False)
                self.questions.append((question, with_images(greedy, question.prompt)))
        if not (self.pairs or self.questions):
            raise _nothing_to_score(self.name, len(places), rows.notes)
        self._rewards = options.reward_function, options.reward_weights  # Others do not pair up.

    def row_scores(self, values: Sequence[float]) -> RowScores:
        """From the value of each pair or question. As in `yeto eval`, copies count once, and the
        turns of a session are one row."""
        named = [(digest([one.key for one in row]), row[0].place) for row in self.pairs]
        named += [(_content_key(one), one.prompt.place) for one, _ in self.questions]
        copies: dict[bytes, list[float]] = defaultdict(list)
        for (key, _), value in zip(named, values, strict=True):
            copies[key].append(value)
        return RowScores.of_parts(
            (
                RowPart(self._sessions.get(place, key), digest(key, self._rewards).hex(), 1),
                fmean(copies[key]),
            )
            for key, place in dict(named).items()
        )


def _result_text(
    options: Options, base: BaseFolder, dataset: Dataset, serving: ServingFiles
) -> ModelText:
    """With the tokenizer and template that the result will have."""
    unused = "chat_template", "cache_store", "strict"
    recipe = {name: value for name, value in options.recipe.items() if name not in unused}
    if form := dataset.summary["prompt_format"]:
        recipe["prompt_format"] = form
    options = replace(options, recipe=recipe, check=True, overlong="drop")
    request = replace(_REQUEST, loss_only=options.best_metric in PAIR_METRICS)
    with tempfile.TemporaryDirectory() as folder:
        serving.write(Path(folder))
        result = Result(Path(folder))
        return ModelText(request, options, result, Side("result", base, result))


def _answer_limit(options: Options, text: ModelText, question: Question, usual: int) -> int:
    """`usual` is the limit of `yeto eval`. Without reasoning, an answer cannot match once it has
    more tokens than its reference has bytes."""
    limit = options.given_response_len or usual
    is_plain = question.due_calls is None and not text.chat.reasons_after(question.prompt.ids)
    if options.best_metric != "exact_match" or not is_plain:
        return limit
    longest = max(
        len((one or "").encode()) for one in (question.reference, question.query.reference)
    )
    return min(limit, longest + _MATCH_SLACK_TOKENS)


def _is_pair(row: Sequence[Example]) -> bool:
    return len({one.is_rejected for one in row}) == 2


def _counts_for(metric: str, question: Question) -> bool:
    if metric in ("reward", "exact_match"):
        return metric == "reward" or question.reference is not None
    due = question.due_calls
    right = Outcome.RIGHT_CALL if due else Outcome.RIGHT_NO_CALL
    return due is not None and metric in right.scores()


def _content_key(question: Question) -> bytes:
    """As `Question.key`, but the same for every tokenizer."""
    query = question.query
    asked = query.content, query.tools, query.template_args, [one.key for one in query.images]
    return digest(asked, query.reference or question.reference)


def _nothing_to_score(metric: str, rows: int, notes: Sequence[str]) -> YetoError:
    needs = "a tool call that can be scored"
    if metric in PAIR_METRICS:
        needs = "a chosen and a rejected answer"
    elif metric in ("reward", "exact_match"):
        needs = "a prompt and an answer"
    elif metric == "no_call_when_not_due":
        needs = "tools, and a turn without a call"
    what = f"--best-metric {metric} needs {needs}, and none of the {rows:,} held-out rows has that"
    return YetoError("E_DATA", what, "\n".join(notes), "use another metric, or other held-out rows")


def _check_rewards(options: Options, rows: HeldoutRows) -> None:
    prompts = [question.prompt for question, _ in rows.questions]
    check_functions(options, rows.chat, prompts, list(prompts[0].columns))


def check(options: Options) -> None:
    """Raises YetoError if the islands could not compute the metric. It packs the user's code."""
    _check_backend(options)
    check_reward_flags(options)
    base = open_model(options, fetch_weights=False)
    dataset = open_dataset(options, base.path)
    data = TokenData(options, dataset, packing=options.packing != "off")
    tokenizer = check_model(options).tokenizer
    apply_text_flags(tokenizer, base, options.recipe)
    serving = ServingFiles.trained_on(dataset, base, tokenizer, options.recipe)
    # The report is the only output, whatever the user's modules print.
    with redirect_stdout(sys.stderr), user_packages.packed_code(options):
        rows = HeldoutRows(options, base, dataset, data, serving)
        if options.reward_function:
            user_packages.check_reward_packages(options)
            _check_rewards(options, rows)


class BestMetric:
    """All `ranks` make it and call it together. Rank 0 reads the rows and scores the answers."""

    def __init__(self, options: Options, trainer: Any, ranks: Ranks) -> None:
        from yeto.inference.trained_model import Job, TrainedModel

        _check_backend(options)
        self._options, self._ranks = options, ranks
        task, base = trainer.loaded_task, trainer.base
        facts = ModelFacts.read(base.path)
        self._model = TrainedModel(trainer.parameters(), facts, task.dataset.images, ranks)
        jobs = []
        if ranks.rank == 0:
            rows = HeldoutRows(options, base, task.dataset, trainer.data, task.serving_files)
            self._rows = rows
            if options.reward_function:
                user_packages.prepare_island_rewards(options)
                _check_rewards(options, rows)
            for example in (one for row in rows.pairs for one in row):
                images = example.scored_images
                seen = (images.files, images.prompt_tokens) if images else ()
                jobs.append(Job(example.ids.tolist(), None, *seen))
            for question, sampling in rows.questions:
                files = sampling.images.files if sampling.images else ()
                jobs.append(Job(list(question.prompt.ids), replace(sampling, images=None), files))
            count = f"{len(rows.pairs):,} pairs" if rows.pairs else f"{len(jobs):,} greedy answers"
            log.info(f"the best version is selected by {rows.name} of {count} (--best-metric)")
        self._jobs: list[Job] = ranks.share(jobs)

    def add_to(self, score: Score, is_stopping: Callable[[], bool]) -> Score:
        """For the weights in the tensors. The score lacks the metric if that cannot be computed.
        Raises Preempted on all ranks once `is_stopping` is true."""
        name = str(self._options.best_metric)
        outputs = self._model.run(self._jobs, is_stopping)
        found: RowScores | None = None
        was_stopped, problem = False, ""
        try:
            if self._ranks.rank == 0:
                found = self._rows.row_scores(self._values(outputs, is_stopping))
        except Preempted:
            was_stopped = True
        except YetoError as error:
            problem = error.what
            log.warning(f"these weights get no {name}: {problem}")
        found, was_stopped, problem = self._ranks.share((found, was_stopped, problem))
        if was_stopped:
            raise Preempted
        score = replace(score, metric=name, metric_error=problem)
        if found is None:
            return replace(score, metrics={k: v for k, v in score.metrics.items() if k != name})
        metrics = score.metrics | {name: found.mean}
        return replace(score, rows=score.rows | {name: found}, metrics=metrics)

    def _values(self, outputs: list[Any] | None, is_stopping: Callable[[], bool]) -> list[float]:
        if outputs is None:
            raise YetoError("E_NON_FINITE", "the model's logits are not finite")
        rows, logprobs = self._rows, iter(outputs)
        if rows.pairs:
            scores = (score_examples(row, [next(logprobs) for _ in row]) for row in rows.pairs)
            return [one[rows.name][0] for one in scores]
        scored = asyncio.run(self._score_answers(outputs, is_stopping))
        values = [float(scores[rows.name]) for _, scores in scored if rows.name in scores]
        errors = [answer.error for answer, _ in scored if answer.error]
        if not values:
            raise YetoError("E_DATA", f"the reward failed for all answers, such as {errors[0]}")
        # If they were left out, a version would gain from answers that the reward cannot read.
        lowest = min(0.0, *values)
        if errors:
            share = f"{len(errors):,} of {len(scored):,} answers"
            log.warning(f"{share} got no reward and count as {lowest:g}, such as {errors[0]}")
        return [float(scores.get(rows.name, lowest)) for _, scores in scored]

    async def _score_answers(
        self, outputs: list[list[int]], is_stopping: Callable[[], bool]
    ) -> list[tuple[Answer, dict[str, float]]]:
        rows, rewards, calls = self._rows, None, []
        async with AsyncExitStack() as stack:
            if self._options.reward_function:
                limit = max(sampling.max_tokens for _, sampling in rows.questions)
                options = replace(self._options, rollout_max_response_len=limit)
                rewards = await stack.enter_async_context(open_rewards(options, rows.chat))
            for (question, sampling), ids in zip(rows.questions, outputs, strict=True):
                finish = "stop" if ids[-1] in sampling.stop_ids else "length"
                new = Generation(ids, [0.0] * len(ids), [VersionSpan(0, len(ids), 0)], finish)
                episode = episode_of(question.prompt, new, sampling, rows.chat)
                generated = read_generated(question, episode, rows.chat, rows.parser)
                calls.append(score_answers(question, [generated], rewards))
            scoring = asyncio.gather(*calls)
            while not (await asyncio.wait([scoring], timeout=_POLL_SECONDS))[0]:
                report_progress()  # Each call has its own time limit.
                if is_stopping():
                    scoring.cancel()
                    await asyncio.gather(scoring, return_exceptions=True)
                    raise Preempted
            return [one for [one] in scoring.result()]


def _check_backend(options: Options) -> None:
    name = options.island_backend
    if name != "torch" and not hasattr(find_backend(name), "loaded_task"):
        what = f"--island-backend {name} cannot generate answers, which --best-metric needs"
        raise YetoError("E_CONFLICT", what, hint="remove --best-metric, or use the torch backend")
