# SPDX-License-Identifier: Apache-2.0
"""Each family's reasoning is kept apart from its answer, wherever a reply is read."""

import re
import runpy
from pathlib import Path
from typing import NamedTuple

import pytest
from shared.paths import ROOT
from shared.rl import known_policy
from shared.rl.known_policy import CHATML, END
from shared.rl.reward_workers import Run
from shared.rl.rl_agent_fixtures import (
    QUESTION,
    ScriptedEngine,
    agent_options,
    make_chat,
    run_episodes,
)

from yeto.errors import YetoError
from yeto.inference.questions import answer_text
from yeto.inference.scoring import is_match
from yeto.rl.agents.replies import Reply, ReplyParser
from yeto.rl.agents.single_turn import episode_of
from yeto.rl.ports import Generation, Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.rewards import _sample, check_reasoning, replay
from yeto.rl.samples import Group, Prompt, VersionSpan


class Markers(NamedTuple):
    before: str
    between: str
    after: str = ""


THINK = Markers("<think>", "</think>")
FAMILIES = {
    "gptoss": Markers(
        "<|channel|>analysis<|message|>", "<|end|><|start|>assistant<|channel|>final<|message|>"
    ),
    "gemma4": Markers("<|channel>thought\n", "<channel|>"),
    "mistral": Markers("[THINK]", "[/THINK]"),
    "minimax-m3": Markers("<mm:think>", "</mm:think>"),
    "kimi-k3": Markers(
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|><|open|>response<|sep|>",
        "<|close|>response<|sep|><|close|>message<|sep|>",
    ),
}


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def chat_with(markers, template=None, prompt_opens=False):
    """The markers are special tokens, except for <think>."""
    if template is None:
        thought = markers.before + "{{ m.thinking }}" + markers.between
        content = "{% if m.thinking %}" + thought + "{% endif %}{{ m.content }}"
        template = CHATML.replace("{{ m.content }}", content)
    if prompt_opens:
        template += "{% if add_generation_prompt %}" + markers.before + "{% endif %}"
    special = [] if markers == THINK else re.findall(r"<.*?>|\[.*?\]", "".join(markers))
    known_policy.make("model", {"": {END: 1}}, special, template)
    return ChatTokenizer("model", arguments={"enable_thinking": True})


def episode_with(chat, prompt, text):
    ids = chat.encode(text)
    finish = "stop" if text.endswith(END) else "length"
    new = Generation(ids, [0.0] * len(ids), [VersionSpan(0, len(ids), 0)], finish)
    return episode_of(prompt, new, Sampling(999, chat.stop_ids), chat)


def sample_with(chat, text):
    prompt = Prompt(chat.encode_chat(QUESTION), QUESTION, {}, "rows:1")
    return _sample(prompt, "", episode_with(chat, prompt, text), chat)


def check_single_turn(chat, markers):
    is_open = chat.render(QUESTION).rstrip().endswith(markers.before.strip())
    thought = "42" if is_open else f"{markers.before}42"
    text = f"{thought}{markers.between}17{markers.after}"
    whole = sample_with(chat, text + END)
    cut = sample_with(chat, thought)
    assert not chat.unknown_reasoning
    assert (whole.final_answer, whole.tagged_response) == ("17", "<think>42</think>17")
    assert (cut.final_answer, cut.tagged_response) == ("", "<think>42")
    assert is_match(chat.decode_response(whole.prompt_ids, whole.response_ids), "17")
    assert not is_match(chat.decode_response(cut.prompt_ids, cut.response_ids), "42")
    if markers == THINK:
        assert (whole.response, whole.messages) == (text, [{"role": "assistant", "content": text}])
    else:
        assert (whole.response, cut.response) == ("17", "")
        assert whole.messages == [Reply("42", "17").message([])]


def check_environment(chat, markers):
    Path("echo.py").write_text("""
class Echo:
    def reset(self):
        self.actions = []
    def step(self, action):
        self.actions.append(action)
        return "More.", 0, len(self.actions) == 3, {"actions": self.actions}
""")
    text = f"{markers.before}42{markers.between}17{markers.after}"
    engine = ScriptedEngine(chat, [text + END, text + END, markers.before + "42 " * 999])
    options = agent_options(rl_env=f"{Path.cwd()}/echo.py:Echo", rollout_max_prompt_len=4096)
    (episode,) = run_episodes(chat, engine, options)
    action = text if markers == THINK else "17"
    assert episode.metadata == {"actions": [action, action, ""]}, episode.error
    sample = _sample(Prompt([], QUESTION, {}, "rows:1"), "", episode, chat)
    assert sample.final_answer == ""
    if markers != THINK:
        assert (sample.response, sample.messages[0]) == ("", Reply("42", "17").message([]))


@pytest.mark.parametrize("prompt_opens", [False, True])
@pytest.mark.parametrize("markers", [THINK, *FAMILIES.values()], ids=["think", *FAMILIES])
def test_rewards_and_environments_get_the_answer(markers, prompt_opens):
    chat = chat_with(markers, prompt_opens=prompt_opens)
    check_single_turn(chat, markers)
    check_environment(chat, markers)


@pytest.mark.slow(reason="installs TRL, which has the published templates")
@pytest.mark.parametrize(
    "family", "gptoss gemma4 mistral qwen3 deepseek glm nemotron laguna lfm2".split()
)
def test_the_published_templates(family):
    rivals = runpy.run_path(str(ROOT / "bench" / "rivals.py"))
    environment = rivals["python_with"]("trl", [rivals["TRL"]]).parents[1]
    files = environment.glob(f"lib/*/site-packages/trl/chat_templates/{family}*.jinja")
    templates = [file.read_text() for file in sorted(files) if "training" not in file.name]
    templates = [one for one in templates if "think" in one]
    assert templates
    markers = FAMILIES.get(family, THINK)
    for template in templates:
        chat = chat_with(markers, "{% set bos_token = '' %}" + template)
        check_single_turn(chat, markers)
        check_environment(chat, markers)


@pytest.mark.parametrize("markers", FAMILIES.values(), ids=FAMILIES)
def test_a_stream_never_shows_reasoning_or_markers_as_content(markers):
    parser = ReplyParser(chat_with(markers))
    text = f"{markers.before}1 < 2{markers.between}a[0]{markers.after}"
    assert parser.parse("", text, None) == Reply("1 < 2", "a[0]")
    for end in range(len(text) + 1):
        start = parser.parse_start("", text[:end], None)
        assert "1 < 2".startswith(start.reasoning) and "a[0]".startswith(start.content)


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("<|channel|>final<|message|>42<|endoftext|>!", "42!"),
        ("<|channel|>final <|constrain|>json<|message|>{}", "{}"),
        ("<|channel|>commentary to=functions.f<|message|>42", ""),
        (" to=functions.f<|channel|>commentary json<|message|>42", ""),
        ("<|channel|>analysis<|message|></think>42", ""),
        ("<|channel|>analysis<|message|>42<|end|><|start|>assistant<|channel|>fin", ""),
    ],
)
def test_only_the_final_channel_of_gpt_oss_is_an_answer(text, answer):
    sample = sample_with(make_chat("oss"), text)
    assert sample.response == sample.final_answer == answer


@pytest.mark.parametrize("markers", FAMILIES.values(), ids=FAMILIES)
def test_reasoning_that_a_server_has_parsed_is_scored_like_a_local_reply(markers):
    chat = chat_with(markers)
    text = chat.reasoning.with_markers(answer_text({"content": "17", "reasoning": "42"}))
    assert sample_with(chat, text + END).messages == [Reply("42", "17").message([])]


def test_built_in_rewards_replay_only_the_answer():
    before, between, _ = markers = FAMILIES["gptoss"]
    run = Run(names=["math", "regex:9"])
    run.prompts.chat = chat = chat_with(markers)
    prompt = run.prompts.at(0)
    texts = ["Is it 9? No, so", rf"\boxed{{9}}? No.{between}17{END}", f"Add 7.{between}9{END}"]
    episodes = [episode_with(chat, prompt, before + text) for text in texts]
    assert [one.reward for one in replay(run.options, run.prompts, Group(0, episodes))] == [0, 0, 2]


@pytest.mark.parametrize(
    "template",
    [None, CHATML.replace("m.content", "m.content.split('<|end_thought|>')[-1]")],
    ids=["written", "removed"],
)
def test_an_unknown_format_is_named(template):
    chat = chat_with(Markers("<|muse|>", "<|end_thought|>"), template)
    run = Run(names=["math"])
    run.prompts.chat = chat
    with pytest.raises(YetoError, match="unknown format.*end_thought.*math"):
        run.check()
    assert "<|end_thought|>" in check_reasoning(Run().options, chat)
    for flag in ("--run-dir=stored", "--resume-from=snapshot"):
        assert "<|end_thought|>" in check_reasoning(Run(names=["math"], flags=[flag]).options, chat)
    assert sample_with(chat, f"1<|end_thought|>2{END}").tagged_response == "1<|end_thought|>2"
