# SPDX-License-Identifier: Apache-2.0
"""The code examples of docs/rl are run, and its table of presets is compared with the code."""

import json
import re
from pathlib import Path

import pytest
from shared.paths import ROOT
from shared.rl.presets import preset, tokens_of
from shared.rl.reward_workers import Run
from shared.rl.rl_agent_fixtures import ScriptedEngine, agent_options, make_chat, run_episodes
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.rl.algorithms.spec import _PRESETS, load_loss_function
from yeto.rl.rewards.conventions import answer_of

PAGES = ROOT / "docs/rl"


def example(page, language="python"):
    return (PAGES / page).read_text().split(f"```{language}\n")[1].split("```")[0]


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_example_prompts_have_their_answers():
    rows = [json.loads(line) for line in example("prompts.md", "json").splitlines()]
    prompts = open_prompts(rl_options(write_jsonl(Path("p.jsonl"), rows)))
    assert {answer_of(prompts.at(at).columns) for at in range(len(prompts))} == {9, "9"}


def test_the_example_reward_scores_responses():
    assert Run(example("rewards.md"), names=["mine:score"]).rewards(" 9", "8") == [1, 0]


def test_the_example_agent_plays_episodes(monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "any")
    Path("page_agent.py").write_text(example("agents.md"))
    chat, options = make_chat("qwen"), agent_options(custom_agent_function_path="page_agent:run")
    engine = ScriptedEngine(chat, ["42<|im_end|>", "41<|im_end|>"])
    episodes = run_episodes(chat, engine, options, {"answer": "42"}, count=2)
    assert [episode.reward for episode in episodes] == [1, 0]


def test_the_example_loss_has_the_policy_gradient():
    Path("page_loss.py").write_text(example("algorithms.md"))
    tokens = tokens_of(preset("grpo"), [0, 0], advantage=0.5)
    load_loss_function("page_loss.py:reinforce")(tokens).sum().backward()
    assert tokens.logprobs.grad.tolist() == [-0.5, -0.5]


@pytest.mark.parametrize("name", _PRESETS)
def test_the_table_of_presets_has_their_values(name):
    spec, page = preset(name), (PAGES / "algorithms.md").read_text()
    (row,) = re.findall(rf"^\| \[`{name}`\].*", page, re.MULTILINE)
    clip = f"{spec.clip_low:g}, {spec.clip_high:g}"
    assert f"| `{spec.advantage}` | `{spec.loss}` | {clip} | `{spec.aggregation}` |" in row
    assert ("in the reward" in row) == (spec.kl_placement == "reward")
