# SPDX-License-Identifier: Apache-2.0
"""What the mean reward of a round or an evaluation consists of, and when it misleads."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any, NotRequired, TypedDict

from yeto._core.rl_buffer import count_outcomes
from yeto.rl.samples import Episode
from yeto.rl.scoring.estimates import Estimate, Measure, measured, reward_of
from yeto.rl.scoring.limit_reward import LimitScale
from yeto.rl.scoring.passing import DEFAULT_THRESHOLD, PassRule

Groups = Sequence[Sequence[Episode]]

# A line of metrics must fit into one message to the syncer.
_SOURCE_SCORES_MAX, _SOURCE_CHARS_MAX = 32, 60
_OTHER_SOURCES = "(other)"

# For each share: above what it gets a warning, and the rest of that warning.
_WARNINGS = {
    "truncated": (
        0.25,
        "were cut off at a limit; unless yeto rl samples shows that they loop or stall, raise "
        "--rollout-max-response-len, or an agent's --rl-max-turns or --rl-episode-timeout",
    ),
    "abandoned": (
        0.05,
        "were abandoned by the agent's client, and count as cut off; raise the client's time-out",
    ),
    "dropped": (
        0.05,
        "failed and count in no score; the errors are in yeto logs and yeto rl samples --failed",
    ),
    "forked": (
        0.25,
        "became several sequences, which repeats their context; that is expected of an agent that "
        "compacts or holds several conversations, and any other should keep its history unchanged",
    ),
}


class Score(TypedDict):
    """It is stored as JSON. The figures are None if no response was scored."""

    reward: float | None  # The mean over prompts of each one's mean.
    pass_at_k: float | None  # The share of prompts with a score that passes.
    responses: int
    prompts: int
    failed: int  # Responses without a reward, which count in neither figure.
    functions: NotRequired[dict[str, "Score"]]  # Of a data source, if there are several.


@dataclass(frozen=True, kw_only=True)
class Breakdown:
    """The fields that rounds and evaluations have in common. None is unknown."""

    responses: int | None = None  # Those with a reward.
    dropped: float | None = None  # The share of all responses that have none.
    forked: float | None = None  # The share of `responses` with several sequences.
    functions: dict[str, Score] = field(default_factory=dict)  # Unweighted.
    sources: dict[str, Score] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    outcomes: dict[str, int] | None = None  # Episodes: finished, limit, abandoned and lost.
    reward_interval: list[float] | None = None  # The ends of a 95 % interval.
    limit_scale: LimitScale | None = None
    pass_rate: float | None = None  # The share of responses that pass, as a mean over prompts.


def score(
    groups: Groups, function: str | None = None, threshold: float = DEFAULT_THRESHOLD
) -> Score:
    """Of the total reward, or of one function on the responses that it applies to."""
    measure = _component(function) if function else reward_of
    values = [known for group in groups if (known := measured(group, measure))]

    def passes(episode: Episode) -> bool | None:
        value = measure(episode)
        return None if value is None else value >= threshold

    return Score(
        reward=Estimate(groups, measure).over_prompts(),
        pass_at_k=Estimate(groups, passes, max).over_prompts(),
        responses=sum(map(len, values)),
        prompts=len(values),
        failed=sum(one.reward is None for group in groups for one in group),
    )


def break_down(
    groups: Groups,
    sources: Sequence[str],
    pass_function: str | None = None,
    dropped: float | None = None,
    lost_attempts: int = 0,
    *,
    rule: PassRule | None = None,
) -> dict[str, Any]:
    """The arguments of a `Breakdown`, with `truncated` and `components`. `sources` has each group's
    data source, if known. `dropped` replaces the share that is found in these groups."""
    rule = rule or PassRule()
    episodes = [one for group in groups for one in rewarded_episodes(group)]
    unrewarded = 1 - len(episodes) / sum(map(len, groups))
    outcomes = count_outcomes(one for group in groups for one in group)
    outcomes["lost"] += lost_attempts
    shares = {
        "truncated": Estimate(groups, lambda one: one.is_truncated).over_episodes(),
        "dropped": unrewarded if dropped is None else dropped,
        "forked": fmean(len(one.samples) > 1 for one in episodes) if episodes else None,
    }
    warned = shares | {"abandoned": outcomes["abandoned"] / max(1, len(episodes))}
    components = dict.fromkeys(name for one in episodes for name in one.components)
    names = [name for name in components if "/" not in name]  # The others are extra metrics.
    return {
        **shares,
        "responses": len(episodes),
        "components": {
            name: Estimate(groups, _component(name)).over_episodes() for name in components
        },
        "outcomes": outcomes,
        "reward_interval": Estimate(groups, reward_of).interval(unrewarded),
        "pass_rate": Estimate(groups, rule.passes).over_prompts(),
        "functions": {name: score(groups, name, rule.threshold) for name in names},
        "sources": _source_scores(groups, sources, names, pass_function, rule.threshold),
        "warnings": [
            f"{warned[name]:.0%} of the responses {text}"
            for name, (limit, text) in _WARNINGS.items()
            if round(warned[name] or 0, 9) > limit
        ],
    }


def _component(name: str) -> Measure:
    return lambda episode: episode.components.get(name)


def rewarded_episodes(group: Sequence[Episode]) -> list[Episode]:
    return [one for one in group if one.reward is not None]


def _source_scores(
    groups: Groups,
    sources: Sequence[str],
    names: Sequence[str],
    pass_function: str | None,
    threshold: float,
) -> dict[str, Score]:
    nested = names if len(names) > 1 else ()
    largest = dict(Counter(sources).most_common(_SOURCE_SCORES_MAX // (1 + len(nested))))
    parts = defaultdict(list)
    for source, group in zip(sources, groups, strict=False):
        parts[source[-_SOURCE_CHARS_MAX:] if source in largest else _OTHER_SOURCES].append(group)
    found = {}
    for source, part in sorted(parts.items()):
        found[source] = own = score(part)
        own["pass_at_k"] = (
            score(part, pass_function, threshold)["pass_at_k"] if pass_function else None
        )
        if nested:
            own["functions"] = {name: score(part, name, threshold) for name in nested}
    return found
