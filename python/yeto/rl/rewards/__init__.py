# SPDX-License-Identifier: Apache-2.0
"""Scores episodes with the user's reward functions, which run in worker processes.

Each worker imports this package, so it imports NumPy and the native module only for type checks.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl.rewards._references import check_references
from yeto.rl.rewards._urls import expanded_url
from yeto.rl.rewards.built_in import load as load_built_in
from yeto.rl.rewards.built_in import needs_sandbox, reads_answer, shown_name
from yeto.rl.rewards.conventions import ANSWER, Function, Sample, Score, answer_of
from yeto.rl.rewards.isolation import service
from yeto.rl.rewards.pool import CallFailed, Pool
from yeto.rl.rewards.reasoning import with_tags
from yeto.rl.rewards.sandbox import check_sandbox
from yeto.rl.rollouts.outage import OutageGuard
from yeto.rl.user import user_code

if TYPE_CHECKING:
    from yeto.learner.options import Options
    from yeto.rl.prompts.chat import ChatTokenizer
    from yeto.rl.prompts.prompts import Prompts
    from yeto.rl.samples import Episode, Group, Prompt

ENVIRONMENT = "environment"  # The component of the reward that an episode brings with it.
AUTO_LIMIT_REWARD = f"{ENVIRONMENT}/limit_reward"  # Its part that rl/scoring/limit_reward.py sets.
_REWARD_MAX = 1e30  # Rewards are stored as float32.
_CONTEXT_TOKENS = 256  # Before a response, in which its reasoning may have been opened.


@dataclass
class _Record:
    """A function's successes minus its failures, on two kinds of response."""

    finished: int = 0
    cut_off: int = 0

    def add(self, samples: Sequence[Sample], scores: Sequence[Score]) -> None:
        for sample, score in zip(samples, scores, strict=True):
            change = -1 if score.error else 1
            if sample.finish == "stop":
                self.finished += change
            else:
                self.cut_off += change

    @property
    def needs_an_ending(self) -> bool:
        """Whether it mostly works, but mostly fails on responses that are cut off."""
        return self.finished > 0 > self.cut_off


class Rewards:
    """The `Reward` port: the weighted sum of all functions that apply."""

    def __init__(
        self,
        pool: Pool,
        weights: Sequence[float],
        chat: ChatTokenizer | None,  # None if the episodes have text, but no tokens.
        limit_reward: float | None = 0.0,  # None: auto.
        multi_turn: bool = False,
    ) -> None:
        self._limit_reward, self._multi_turn = limit_reward, multi_turn
        self._pool, self._weights, self._chat = pool, weights, chat
        self.functions = pool.functions
        self.names = component_names([function.name for function in self.functions])
        self._records = [_Record() for _ in self.names]
        self._guards = [
            OutageGuard(f"the reward {name}", partial(self._scores, index), together=one.takes_list)
            for index, (name, one) in enumerate(zip(self.names, self.functions, strict=True))
        ]

    @property
    def trouble(self) -> str:
        """Empty unless groups wait for a function whose service is away."""
        return next(filter(None, (guard.trouble for guard in self._guards)), "")

    def scored_at(self) -> float:
        """When a call last succeeded or ran a program, by `time.monotonic`."""
        return self._pool.scored_at

    async def score(self, prompt: Prompt, episodes: Sequence[Episode]) -> list[Episode]:
        text = prompt.content
        if not isinstance(text, str):
            text = self._chat.decode(prompt.ids, special=True) if self._chat else ""
        samples = [_sample(prompt, text, one, self._chat) for one in episodes if not one.error]
        has_trained = any(sample.policy_version for sample in samples)
        calls = [guard.run(samples, has_trained) for guard in self._guards]
        found = await asyncio.gather(*calls)
        for record, scores in zip(self._records, found, strict=True):
            record.add(samples, scores)
        by_function = list(map(iter, found))
        return [
            replace(episode, reward=None)
            if episode.error
            else self._total(prompt, episode, [next(scores) for scores in by_function])
            for episode in episodes
        ]

    async def score_once(self, index: int, sample: Sample) -> Score:
        """With one function, and without waiting for a service that is away."""
        return (await self._call(index, [sample]))[0]

    async def _scores(self, index: int, samples: list[Sample]) -> list[Score]:
        """If a call fails as a whole, only the samples that also fail alone get no score."""
        function = self.functions[index]
        if len(samples) == 1 or (samples and (function.takes_list or function.is_async)):
            scores = await self._call(index, samples)
            if len(samples) == 1 or not scores[0].whole_call:
                return scores
        alone = await asyncio.gather(*(self._call(index, [sample]) for sample in samples))
        scores = [one[0] for one in alone]
        rest = [at for at, score in enumerate(scores) if not score.whole_call]
        if function.takes_list and len(rest) > 1:  # It may compare the responses.
            together = await self._call(index, [samples[at] for at in rest])
            for at, score in zip(rest, together, strict=True):
                scores[at] = score
        return scores

    async def _call(self, index: int, samples: list[Sample]) -> list[Score]:
        try:
            return await self._pool.call(index, samples)
        except CallFailed as failure:
            return [Score(error=str(failure), whole_call=True)] * len(samples)

    def _total(self, prompt: Prompt, episode: Episode, scores: Sequence[Score]) -> Episode:
        components, errors, terms = dict(episode.components), [], []
        scores = list(scores)
        for index, score in enumerate(scores):
            # To drop what a working function cannot read would hide a policy that never ends.
            if score.error and episode.is_truncated and self._records[index].needs_an_ending:
                scores[index] = Score()
                episode = replace(episode, lacks_final_reward=True)
        lacks_reward = self._multi_turn or all(
            one.value is None and not one.error for one in scores
        )
        unjudged = episode.lacks_final_reward or (episode.reward is None and lacks_reward)
        if episode.is_truncated and unjudged:
            episode = replace(episode, reward=(episode.reward or 0.0) + (self._limit_reward or 0.0))
            if self._limit_reward is None:
                components[AUTO_LIMIT_REWARD] = 0.0
        if episode.reward is not None:
            terms.append(episode.reward)
            if abs(episode.reward) < _REWARD_MAX:
                components[ENVIRONMENT] = episode.reward
        for name, weight, score in zip(self.names, self._weights, scores, strict=True):
            if score.error:
                errors.append(f"{name} {score.error}")
            elif score.value is not None:
                terms.append(weight * score.value)
                components[name] = score.value
            components |= {f"{name}/{key}": value for key, value in score.metrics.items()}
        if not terms and not errors:
            errors.append("no reward function applies, and the episode has no reward of its own")
        if not abs(sum(terms)) < _REWARD_MAX:
            errors.append(f"the reward is {sum(terms)}")
        if errors:
            error = f"{prompt.place}: {'; '.join(errors)}"
            return replace(episode, reward=None, components=components, error=error)
        return replace(episode, reward=float(sum(terms)), components=components)


def component_names(names: Sequence[str]) -> list[str]:
    """The keys in `Episode.components` of reward functions with these names."""
    return [
        f"{name}#{index + 1}" if [ENVIRONMENT, *names].count(name) > 1 else name
        for index, name in enumerate(names)
    ]


@asynccontextmanager
async def open_rewards(
    options: Options, chat: ChatTokenizer | None, prompts: int | None = None
) -> AsyncIterator[Rewards]:
    """Starts a worker and imports the functions there. Raises YetoError if one cannot be used.
    The number of `prompts` tells functions how many rounds a run of --epochs has."""
    service.configure(options.sandbox_url)
    # `yeto launch` also loads the functions on a machine that will not score.
    if not options.rollout_remote:
        await asyncio.to_thread(prepare_sandbox, options)
    rounds = options.rl_round_count(prompts) if prompts else options.rl_rounds
    weights, pool = _weights(options), Pool(options, rounds)
    try:
        await pool.start()
        yield Rewards(pool, weights, chat, options.rl_limit_reward, options.is_multi_turn)
    finally:
        pool.close()


def prepare_sandbox(options: Options) -> None:
    """Decides where this process runs generated code. Raises YetoError if the run is known to
    need that, and it does not work."""
    service.configure(options.sandbox_url)
    if options.sandbox_url or any(map(needs_sandbox, options.reward_function or ())):
        check_sandbox()


def _check_service_at_launch(options: Options) -> None:
    """Other machines may reach a service that this one does not."""
    service.configure(options.sandbox_url)
    if not (options.sandbox_url and options.rollout_remote):
        return
    if options.code_host == "rented" and service.is_on_loopback():
        what = "rented machines cannot reach a --sandbox-url on this machine's loopback"
        raise YetoError("E_CONFIG", what, hint="give the service's public address, or no flag")
    try:
        check_sandbox()
    except YetoError as error:
        if error.code != "E_UNREACHABLE":
            raise
        log.warning(f"{error.what}; an island that cannot reach it either will not start")


def check_reward_flags(options: Options) -> None:
    """Refuses malformed names and weights, without importing the user's code."""
    for name in options.reward_function or ():
        if not user_code.BUILT_IN.match(name):
            user_code.split_name(name)
        elif options.is_diffusion:
            what = f"the built-in reward {shown_name(name)} scores text, not images"
            raise YetoError("E_CONFLICT", what, hint="name a function of yours, as FILE.py:NAME")
        # math has nothing to parse and is slow to import. A URL's variables may be set later.
        elif name.partition(":")[0] != "math" and "${" not in name:
            load_built_in(name)
    if options.sandbox_url and "${" not in options.sandbox_url:
        expanded_url(options.sandbox_url)
    if options.reward_function:
        _weights(options)


def check_rewards(options: Options, prompts: Prompts, score_references: bool = False) -> list[str]:
    """Refuses what cannot work, without calling a user's function. Returns lines for the plan."""
    if not (options.has_reward or options.teacher):
        hint = "add --reward-function MODULE:NAME, or a built-in one such as math, or a --teacher"
        raise YetoError("E_USAGE", "RL needs a reward", hint=hint)
    rows = [prompts.at(position) for position in range(min(len(prompts), 100))]
    for row in rows if prompts.maps_answer else ():
        if answer_of(row.columns) != row.columns["answer"]:
            raise YetoError(
                "E_DATA",
                "--data-columns output= names the reference answer, but reward functions would "
                "take another one from reward_model, ground_truth, label or solution",
                row.place,
                "add ignore=COLUMN for that column to --data-columns",
            )
    return check_functions(options, prompts.chat, rows, prompts.columns, score_references)


def check_functions(
    options: Options,
    chat: ChatTokenizer | None,
    rows: Sequence[Prompt],
    columns: Sequence[str],
    score_references: bool = False,
) -> list[str]:
    """As `check_rewards`, for some `rows` of data that has these `columns`."""
    for variable in options.reward_env or ():
        if variable not in os.environ:
            what = f"--reward-env {variable.partition('=')[0]}: this variable is not set"
            raise YetoError("E_CONFIG", what, hint="export it, and give only its name to the flag")
    if options.sandbox_url:  # As the workers will, which get only the variables of --reward-env.
        expanded_url(options.sandbox_url, options.reward_env or ())
    _check_service_at_launch(options)
    if warning := check_reasoning(options, chat):
        log.warning(warning)
    has_answer = any(answer_of(row.columns) is not None for row in rows)

    async def load() -> list[str]:
        async with open_rewards(options, chat) as rewards:
            _check_filter_metric(options, rewards.names)
            lines = _check_columns(options, columns, rewards.functions, has_answer)
            if score_references:
                lines += await check_references(options, rows, rewards.score_once)
            return lines

    return asyncio.run(load())


def _check_columns(
    options: Options, columns: Sequence[str], functions: Sequence[Function], has_answer: bool
) -> list[str]:
    """Refuses a function that needs a column which the data lacks. Returns lines for the plan."""
    names, lines = options.reward_function or (), []
    for name, weight, function in zip(names, _weights(options), functions, strict=True):
        for column in function.columns:
            is_environment = function.convention == "TRL" and column == "environments"
            if is_environment and column not in columns:
                what = f"{shown_name(name)} needs `environments`, but the run has no environment"
                hint = "add --rl-env MODULE:CLASS, or a column of that name to the data"
                raise YetoError("E_CONFIG", what, hint=hint)
            if not (has_answer if column == ANSWER else column in columns):
                raise YetoError(
                    "E_DATA",
                    f"the reward function {shown_name(name)} needs "
                    + ("a reference answer" if column == ANSWER else f"the column `{column}`")
                    + ", which the data does not have",
                    f"the columns are: {', '.join(columns[:30]) or 'only the prompt'}",
                    "name its column with --data-columns output=COLUMN"
                    if column == ANSWER
                    else "add the column to the data, or change the function",
                )
        lines.append(f"reward: {shown_name(name)} ({function.convention}), weight {weight:g}")
    return lines


def check_reasoning(options: Options, chat: ChatTokenizer | None) -> str:
    """A warning if the model's reasoning cannot be told from its answer. Raises YetoError if a
    built-in reward of a new run depends on that."""
    if chat is None or not chat.unknown_reasoning:
        return ""
    unknown = f"the chat template marks reasoning in an unknown format ({chat.unknown_reasoning})"
    name = next(filter(reads_answer, options.reward_function or ()), None)
    if name and options.is_new_run:
        raise YetoError(
            "E_MODEL",
            f"{unknown}, so the reward {shown_name(name)} would read it as the answer",
            chat.tokenizer.place,
            "write a reward function that takes the answer from sample.tagged_response, which "
            "keeps these markers",
        )
    return f"{unknown}, so it is scored as a part of the answer"


def _check_filter_metric(options: Options, names: Sequence[str]) -> None:
    known = [*names, ENVIRONMENT] if options.is_multi_turn else names
    if options.rl_filter_metric not in (None, *known):
        what = f"--rl-filter-metric {options.rl_filter_metric} names no reward function of this run"
        raise YetoError("E_CONFIG", what, hint=f"the functions are: {', '.join(known) or 'none'}")


def replay(options: Options, prompts: Prompts, group: Group) -> list[Episode]:
    """Scores a stored group again. An agent's messages and metadata are not stored, so functions
    see only its last response. Episodes that failed before scoring are returned as they are."""

    def restored(episode: Episode) -> Episode:
        if episode.finish == "error" or not episode.samples:
            return episode
        own = episode.components.get(ENVIRONMENT)
        message = prompts.chat.decode_message(*_last_response(episode))
        episode = replace(episode, text=message["content"], messages=[message])
        return replace(episode, reward=own, components={}, error="")

    async def score() -> list[Episode]:
        async with open_rewards(options, prompts.chat, len(prompts)) as rewards:
            episodes = [restored(episode) for episode in group.episodes]
            return await rewards.score(prompts.at(group.position), episodes)

    return asyncio.run(score())


def _weights(options: Options) -> list[float]:
    count, text = len(options.reward_function or ()), options.reward_weights
    try:
        weights = [1.0] * count if text is None else [float(one) for one in text.split(",")]
    except ValueError:
        weights = [math.nan]
    if len(weights) != count or not all(map(math.isfinite, weights)):
        what = f"--reward-weights {text} must be {count} finite number{'s' * (count != 1)}"
        raise YetoError("E_TYPE", what, hint="give one for each --reward-function, like 1,0.2")
    return weights


def _last_response(episode: Episode) -> tuple[list[int], list[int]]:
    """The ids of its context, and its own."""
    if not episode.samples:
        return [], []
    ids, mask = episode.samples[-1].ids.tolist(), episode.samples[-1].loss_mask.tobytes()
    end = mask.rfind(1) + 1
    begin = mask.rfind(0, 0, end) + 1
    return ids[:begin], ids[begin:end]


def _tagged_response(episode: Episode, chat: ChatTokenizer) -> str:
    context, ids = _last_response(episode)
    raw = chat.decode(ids[:-1] if ids and ids[-1] in chat.stop_ids else ids, special=True)
    if chat.unknown_reasoning:
        return raw
    if chat.reasoning:
        raw = chat.reasoning.with_think_tags(chat.decode(context, special=True), raw)
    before = chat.decode(context[-_CONTEXT_TOKENS:], special=True)
    return with_tags(episode.text, raw, before, episode.finish not in ("stop", "turns"))


def _sample(
    prompt: Prompt, prompt_text: str, episode: Episode, chat: ChatTokenizer | None
) -> Sample:
    ids, mask, version = [], [], 0
    if episode.samples and episode.samples[-1].versions:
        last = episode.samples[-1]
        begin, version = last.versions[0].begin, last.versions[-1].version
        ids, mask = last.ids[begin:].tolist(), last.loss_mask[begin:].astype(int).tolist()
    return Sample(
        prompt=prompt.content,
        response=episode.text,
        columns=prompt.columns,
        messages=episode.messages or [{"role": "assistant", "content": episode.text}],
        metadata=episode.metadata,
        finish=episode.finish,
        prompt_ids=list(map(int, prompt.ids)),
        response_ids=ids,
        loss_mask=mask,
        policy_version=int(version),
        prompt_text=prompt_text,
        tagged_response=_tagged_response(episode, chat) if chat else episode.text,
    )
