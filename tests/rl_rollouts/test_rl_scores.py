# SPDX-License-Identifier: Apache-2.0
"""Scores with their denominators, and stop strings."""

import asyncio
import json
from dataclasses import asdict, replace
from types import SimpleNamespace

import numpy as np
import pytest
from shared.rl.rl_agent_fixtures import ScriptedEngine, make_chat

from yeto.learner.exchange.boundary import METRIC_BYTES_MAX
from yeto.rl.agents.single_turn import SingleTurn, stop_strings
from yeto.rl.ports import Sampling
from yeto.rl.samples import Episode, Group, Prompt, Sample, VersionSpan
from yeto.rl.scoring.round_statistics import explain_no_variance, round_statistics
from yeto.rl.stores import open_store
from yeto.rl.transport.evaluation import Evaluations, Request, summarize

REQUEST = Request("id", "worker", 0, True)
SAMPLE = Sample(np.arange(2), np.array([False, True]), np.zeros(2), [VersionSpan(1, 2, 0)])
FAILED = Episode([], "error", error="away")


def episode(finish="stop", **components):
    return Episode([SAMPLE], finish, sum(components.values()), components)


def test_a_format_reward_does_not_pass_a_prompt(tmp_path):
    wrong, right = episode(math=0, form=1), episode(math=1)
    groups = [[wrong, wrong], [right, wrong], [wrong, FAILED], [FAILED, FAILED]]
    result = summarize(REQUEST, 0, groups, ["easy", "easy", "hard", "lost"], ["math", "form"])
    assert (result.reward, result.pass_at_k, result.pass_function) == (1, 1 / 3, "math")
    assert (result.responses, result.failed, result.dropped) == (5, 3, 3 / 8)
    assert [result.functions[name]["responses"] for name in ("math", "form")] == [5, 4]
    assert [one["pass_at_k"] for one in result.sources.values()] == [0.5, 0, None]
    assert result.sources["easy"]["functions"]["math"]["reward"] == 0.25
    assert [one[:27] for one in result.warnings] == ["38% of the responses failed"]
    store = Evaluations(open_store(tmp_path))
    assert store.answer("worker", result) and store.result(REQUEST) == result


def test_the_environment_decides_what_passes_if_it_gives_rewards():
    cut = episode("turns", environment=0, form=1)
    for other, name in ((episode(environment=0, form=1), "environment"), (episode(form=1), "form")):
        assert summarize(REQUEST, 0, [[cut, other]], functions=["form"]).pass_function == name


def test_an_evaluation_without_a_reward_has_no_score():
    result = summarize(REQUEST, 0, [[FAILED]], ["a"], ["math"])
    assert (result.reward, result.truncated, result.dropped) == (None, None, 1)


def heldout_result(*groups, limit=None):
    prompts = [Prompt([n], "", {}, f"rows:{n}") for n in range(len(groups))]
    request = replace(REQUEST, limit_rewards={"": limit} if limit else {})
    return summarize(request, 0, groups, prompts=prompts)


def test_the_scores_by_prompt_have_the_reported_mean():
    result = heldout_result([episode(math=1), FAILED], [episode(math=0), episode(math=0.5)])
    scores = result.heldout_scores().scores["reward"]
    assert sorted(zip(scores.totals, scores.weights, strict=True)) == [(0.5, 2), (2, 2)]
    assert scores.mean == result.reward


def test_rewards_pair_up_only_on_one_scale():
    stalls = Episode([SAMPLE], "turns", 0.0, {"environment": 0.0, "environment/limit_reward": 0.0})
    answered = heldout_result([episode(environment=1)])
    mild, harsh = (heldout_result([stalls], limit=limit) for limit in (-1, -5))
    paired = harsh.heldout_scores(answered)
    assert paired.scores["reward"].rows == paired.start["reward"].rows
    assert (paired.scores["reward"].mean, paired.start["reward"].mean) == (-5, 1)
    assert not harsh.heldout_scores(mild).start
    assert mild.heldout_scores().scores["reward"].rows != paired.scores["reward"].rows


def test_a_cut_keeps_the_first_result(tmp_path):
    lost, fresh = (Evaluations(open_store(tmp_path / name)) for name in ("lost", "fresh"))
    lost.compare_with_earlier(first := heldout_result([episode(math=1)]), is_first=True)
    fresh.restore(lost.cut_files())
    assert fresh.first() == first


def test_many_sources_fit_a_line_of_metrics():
    groups = [[episode(accuracy_reward=1 / 3, format_reward=1 / 7)]] * 500
    result = summarize(
        replace(REQUEST, limit_rewards={}), 0, groups, [f"{n:090}" for n in range(500)]
    )
    assert sum(one["responses"] for one in result.sources.values()) == 500
    assert len(json.dumps(asdict(result))) < METRIC_BYTES_MAX - 2000


def test_a_round_warns_of_high_shares():
    forked = replace(episode(a=1), samples=[SAMPLE] * 2)
    groups = [Group(0, [episode("turns", a=0), episode("length", a=0), forked, forked])]
    found = round_statistics(groups, 0, dropped=0.1)
    assert (found.truncated, found.dropped, found.forked, len(found.warnings)) == (0.5, 0.1, 0.5, 3)
    assert not round_statistics([Group(0, [forked, *[episode(a=1)] * 18, FAILED])], 0).warnings


def test_only_a_run_that_has_learned_a_full_reward_is_called_solved():
    assert "nothing was learned" in explain_no_variance(10, 0.1, 0.1, learned=False)
    assert "solved" not in explain_no_variance(10, 0.1, 0.1, learned=True)
    assert "solved" in explain_no_variance(10, 1, 1, learned=True)


@pytest.mark.parametrize(
    ("reply", "length", "finish"),
    [
        ("a\n\nb</a>", 3, "stop"),
        ("a" * 30 + "</a>b", 34, "stop"),  # It lies in two pieces.
        ("a" * 66 + "</a>b", 70, "stop"),
        ("a" * 67 + "</a>b", 70, "length"),
        ("a" * 40, 41, "stop"),
    ],
)
def test_a_response_ends_with_its_first_stop_string(reply, length, finish):
    chat = make_chat("qwen")
    stop = stop_strings(SimpleNamespace(rollout_stop=["</a>", r"\n\n"]))
    agent = SingleTurn(ScriptedEngine(chat, [reply + "<|im_end|>"]), chat, stop)
    prompt = Prompt(chat.encode("</a>"), "</a>", {}, "p:1")
    found = asyncio.run(agent.run(prompt, Sampling(70, chat.stop_ids, seed=1)))
    assert (found.text, found.generated_tokens, found.finish) == (reply[:length], length, finish)
    (sample,) = found.samples
    covered = [at for begin, end, _ in sample.versions for at in range(begin, end)]
    assert covered == np.flatnonzero(sample.loss_mask).tolist()
    assert sample.logprobs[covered].tolist() == [-at / 1024 for at in covered]
