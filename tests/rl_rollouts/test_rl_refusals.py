# SPDX-License-Identifier: Apache-2.0
"""Refused requests are counted and never trained as wrong answers, and a launch finds them in a
trial episode."""

import json
import sys
import urllib.error
import urllib.request
from types import SimpleNamespace

import pytest
from shared.models.chat_fixtures import make_tokenizer
from shared.rl.rl_agent_fixtures import (
    QUESTION,
    ScriptedEngine,
    agent_options,
    make_chat,
    run_episodes,
)

from yeto._core import rl_buffer
from yeto.errors import YetoError
from yeto.rl.agents import recorder
from yeto.rl.agents.trial import play_trial
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Group, Prompt
from yeto.rl.transport.buffer import _group
from yeto.rl.user import user_code

TOOLS = [{"type": "function", "function": {"name": "look", "parameters": {"type": "object"}}}]
IMAGE = [{"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}]
LONG = "Zq " * 2000


def user(content):
    return [{"role": "user", "content": content}]


def ask(url, messages, **more):
    """As a harness, it swallows a refusal."""
    body = json.dumps({"messages": messages, **more}).encode()
    try:
        with urllib.request.urlopen(f"{url}/chat/completions", body) as reply:
            return json.load(reply)["choices"][0]["message"]
    except urllib.error.HTTPError as error:
        error.close()
        return None


@pytest.fixture
def play(monkeypatch):
    def played(agent, reply="a", context=None, **changes):
        chat = make_chat("qwen")
        engine = ScriptedEngine(chat, [f"{reply}<|im_end|>"] * 120)
        if context:
            engine.context = context
        monkeypatch.setattr(user_code, "load", lambda _: agent)
        changes = (
            changes if "rl_env" in changes else changes | {"custom_agent_function_path": "a:b"}
        )
        return run_episodes(chat, engine, agent_options(**changes))[0]

    return played


@pytest.mark.parametrize(
    ("cause", "content", "more"),
    [
        ("prompt_too_long", LONG, {}),
        ("not_text", IMAGE, {"stream": True}),
        ("invalid", "Hi", {"n": 2}),
    ],
    ids=["long", "image", "invalid"],
)
def test_a_swallowed_refusal_drops_the_episode_and_is_stored(play, cause, content, more):
    def agent(url, prompt, metadata):
        ask(url, user("Write a title."))
        ask(url, user(content), tools=TOOLS, **more)
        return 0.0

    episode = play(agent)
    assert (episode.reward, episode.refusals) == (None, {cause: 1})
    assert "last request was refused" in episode.error
    (stored,) = rl_buffer.decode_segment(rl_buffer.encode_group(Group(0, [episode])), "")
    assert _group(stored).episodes[0].refusals == {cause: 1}


def test_a_title_after_a_refusal_is_no_recovery(play):
    def agent(url, prompt, metadata):
        ask(url, user(IMAGE), tools=TOOLS)
        ask(url, user("Write a title."))
        return 0.0

    assert play(agent).reward is None


def test_an_environment_that_shows_an_image_is_counted(play):
    class Pictures:
        def reset(self):
            return "Look."

        def step(self, text):
            return user(IMAGE), 0.0, False

    episode = play(Pictures, rl_env="a:B")
    assert (episode.reward, episode.refusals) == (None, {"not_text": 1})


def test_an_agent_that_compacts_at_a_full_context_keeps_its_episode(play):
    def agent(url, prompt, metadata):
        assert ask(url, [*prompt, ask(url, prompt), *user("Zq " * 100)]) is None
        for step in range(110):
            ask(url, user(f"So far: {step} steps."))
        return 1.0

    episode = play(agent, context=100)
    assert (episode.finish, episode.reward, episode.refusals) == ("stop", 1, {"context_full": 1})


@pytest.mark.parametrize("edits", [False, True])
def test_keeping_reasoning_is_recommended_only_if_it_helps(play, monkeypatch, edits):
    def agent(url, prompt, metadata):
        content = ask(url, prompt)["content"] + "!" * edits
        ask(url, [*prompt, {"role": "assistant", "content": content}, *user("More.")])
        return 1.0

    hints = []
    monkeypatch.setattr(recorder, "_recommend_keeping_reasoning", lambda: hints.append(1))
    assert len(play(agent, "<think>\nHm.\n</think>\n\na").samples) == 2
    assert bool(hints) != edits


AGENT = """
import json, os, subprocess, urllib.error, urllib.request

def ask(url, messages):
    body = json.dumps({{"messages": messages, "tools": {tools}}}).encode()
    try:
        reply = urllib.request.urlopen(url + "/chat/completions", body)
        return json.load(reply)["choices"][0]["message"]
    except urllib.error.HTTPError:
        return None

def use_tool(url, prompt, result):
    call = ask(url, prompt)
    answer = {{"role": "tool", "tool_call_id": call["tool_calls"][0]["id"], "content": result}}
    return ask(url, [*prompt, call, answer])

def run(url, prompt, metadata):
    {body}
    return 0.0
"""


@pytest.fixture
def trial(tmp_path, monkeypatch):
    def played(body):
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "path", list(sys.path))
        (tmp_path / "tried.py").write_text(AGENT.format(tools=TOOLS, body=body))
        make_tokenizer("qwen").save_pretrained(tmp_path)
        row = Prompt([], QUESTION, {}, "rows.jsonl:1")
        prompts = SimpleNamespace(chat=ChatTokenizer(tmp_path), context=None, at=lambda _: row)
        options = agent_options(custom_agent_function_path="tried.py:run", reward_env=["PASSED"])
        return play_trial(options, prompts)

    return played


def test_a_trial_calls_a_tool_and_sees_no_secret(trial, monkeypatch, capfd):
    monkeypatch.setenv("PASSED", "1")
    monkeypatch.setenv("HF_TOKEN", "made-up")
    (line,) = trial(
        "print('noise'); assert 'PASSED' in os.environ and 'HF_TOKEN' not in os.environ; "
        "assert use_tool(url, prompt, 'ok')['content'] == '1'"
    )
    assert "scripted replies: 2" in line and not capfd.readouterr().out


@pytest.mark.slow(reason="each case starts a process")
@pytest.mark.parametrize(
    ("body", "cause"),
    [
        ("ask(url, [{'role': 'user', 'content': 'Zq ' * 2000}])", "first request has"),
        (f"use_tool(url, prompt, {IMAGE})", "image"),
        ("metadata['absent']", "KeyError"),
        ("ask(url, prompt); undefined", "NameError"),
        ("os._exit(3)", "exited with code 3"),
        ("ask(url, prompt); return {'score': 1}", "without a reward"),
    ],
)
def test_a_trial_refuses_what_cannot_work(trial, body, cause):
    with pytest.raises(YetoError, match=f"trial episode .*{cause}"):
        trial(body)


@pytest.mark.slow(reason="each case starts a process")
@pytest.mark.parametrize(
    "body",
    [
        "import absent_package",
        "subprocess.run(['absent-program'])",
        "ask(url, prompt)['content'].split('Answer:')[1]",
    ],
)
def test_a_trial_that_proves_nothing_refuses_nothing(trial, body):
    assert trial(body) == []
