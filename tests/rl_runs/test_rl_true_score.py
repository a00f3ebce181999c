# SPDX-License-Identifier: Apache-2.0
"""Real runs of a policy whose true score is known, over all pairs of the settings that decide how
an episode ends. A right answer gets 1, a wrong one -1, and there is no --rl-limit-reward."""

import json
import os
import signal
from collections import defaultdict
from statistics import fmean
from typing import NamedTuple

import pytest
from shared.combinations import pairs, slow_except
from shared.rl import known_policy
from shared.rl.known_policy import END
from shared.rl.rl_runs import RlLab, lab  # noqa: F401

# "look" asks for another turn, and "hmm" is repeated for ever.
FIRST_WORD = {"right": 0.4, "wrong": 0.2, "look": 0.2, "hmm": 0.2}
POLICY = {"": FIRST_WORD, "hmm": {"hmm": 1}} | dict.fromkeys(["right", "wrong", "look"], {END: 1})
ROUNDS = 4
GROUPS = 8
GROUP_SIZE = 8
DEADLINE_SECONDS = 8  # Far more than an answer takes, and far less than a loop to its limit.
TASK = """
import os, time

REWARDS = {"right": 1.0, "wrong": -1.0}

def answer(completions, **_):
    texts = [messages[0]["content"] for messages in completions]
    return [None if "hmm" in text else REWARDS.get(text, -1.0) for text in texts]

def gate(completions, folder, **_):
    '''While the file `closed` exists, the run cannot get to its end.'''
    if folder[0]:
        with open(f"{folder[0]}/scored", "a") as file:
            file.write(".")
            is_late = file.tell() > 20
        while is_late and os.path.exists(f"{folder[0]}/closed"):
            time.sleep(0.05)  # Polls until the test removes the file.
    return [None] * len(completions)

class Quiz:
    def reset(self, view):
        self.view = "." * view

    def step(self, text):
        return self.view, REWARDS.get(text, 0.0), text in REWARDS, False, {}
"""
AGENT = """
import asyncio, ssl
import openai
from openai.resources import chat  # The client would import this within the first deadline.

async def run(base_url, prompt, metadata):
    http = openai.DefaultAsyncHttpxClient(verify=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    async with openai.AsyncOpenAI(base_url=base_url, http_client=http) as client:
        if deadline := metadata["deadline"]:
            client.timeout = deadline / 2
        try:
            while True:
                request = client.chat.completions.create(model="policy", messages=prompt)
                message = (await asyncio.wait_for(request, deadline)).choices[0].message
                if message.content in ("right", "wrong"):
                    return 1 if message.content == "right" else -1
                prompt += [message, {"role": "user", "content": "." * metadata["view"]}]
        except (openai.BadRequestError, TimeoutError):
            return 0  # Its total so far.
"""
AGENT_FLAGS = {
    "gym": ["--rl-env", "task:Quiz", "--rl-max-turns", 2],
    "function": ["--custom-agent-function-path", "agent:run", "--rl-max-turns", 2],
    "single": ["--reward-function", "task:answer"],
}


class Case(NamedTuple):
    algorithm: str
    agent: str
    limit: str  # What ends an episode that keeps looking.
    timeout: str  # What ends a loop; "none" leaves it to the token limit.
    age: str
    kill: str

    def is_possible(self):
        if self.agent == "single":
            return (self.limit, self.timeout) == ("tokens", "none")
        return self.timeout != "client" or self.agent == "function"

    def chance_of(self, word):
        """That an episode's last reply begins with this word, other than "look"."""
        second_turn = FIRST_WORD["look"] if self.limit == "turns" else 0
        return FIRST_WORD[word] * (1 + second_turn)

    def finish_after(self, word):
        if word == "hmm":
            return {"none": "length", "client": "abandoned", "episode": "time"}[self.timeout]
        if word == "look" and self.agent != "single":
            return "turns" if self.limit == "turns" else "length"
        return "stop"


SETTINGS = [
    ["grpo", "dapo", "ppo"],
    list(AGENT_FLAGS),
    ["turns", "tokens"],
    ["none", "client", "episode"],
    ["default", "0"],
    ["none", "SIGKILL", "SIGTERM"],
]
CASES = [Case(*one) for one in pairs(*SETTINGS, allowed=lambda one: Case(*one).is_possible())]


def start(lab, case):  # noqa: F811
    rl = RlLab(lab, numpy=case.algorithm != "ppo")  # The NumPy trainer has no value head.
    folder = lab.folder
    tokens = 40 if case.timeout == "none" else 16000
    columns = {
        "view": tokens if case.limit == "tokens" else 1,
        "deadline": DEADLINE_SECONDS if case.timeout == "client" else None,
    }
    known_policy.make(folder / "known", POLICY)
    known_policy.rows(folder / "train.jsonl", 200, lambda _: columns | {"folder": str(folder)})
    known_policy.rows(folder / "test.jsonl", 32, lambda _: columns | {"folder": ""}, 200)
    (folder / "task.py").write_text(TASK)
    (folder / "agent.py").write_text(AGENT)
    flags = [*AGENT_FLAGS[case.agent], "--rl-algorithm", case.algorithm]
    if case.timeout == "episode":
        flags += ["--rl-episode-timeout", DEADLINE_SECONDS]
    if case.age != "default":
        flags += ["--rl-max-policy-age", case.age]
    if case.kill != "none":
        (folder / "closed").touch()
        flags += ["--reward-function", "task:gate", "--reward-timeout", "10m", "--rl-cut-every", 1]
    return rl.start(
        "known", "--model", folder / "known", "--data", "train.jsonl", "--val-data", "test.jsonl",
        "--total-steps", ROUNDS, "--lr", "1e-9", "--rl-eval-samples", 2,
        "--rollout-max-prompt-len", 64, "--rollout-max-response-len", tokens, "--rl-keep-samples",
        *flags, group=(GROUPS, GROUP_SIZE),
    )  # fmt: skip


def check_episodes(run, case):
    """Each has the right finish and keeps its tokens, and stalling gets no more than a mistake."""
    done = run.islands("rl", "samples", run.name, "--limit", "9999", "-o", "json")
    groups = defaultdict(list)
    for sample in json.loads(done.stdout)["samples"]:
        word = max(FIRST_WORD, key=sample["response"].rfind)
        groups[sample["position"]].append((word, sample["reward"]))
        assert sample["finish"] == case.finish_after(word), sample["response"][:200]
    with_mistake = [group for group in groups.values() if "wrong" in dict(group)]
    assert set().union(*with_mistake) == {("right", 1), ("wrong", -1), ("look", -1), ("hmm", -1)}


def check_scores(scores, case):
    """One interval in twenty misses, so the rounds' intervals are averaged."""
    low, high = map(fmean, zip(*(one["reward_interval"] for one in scores), strict=True))
    true_score = 2 * case.chance_of("right") - 1
    shown = fmean(one["reward"] for one in scores)
    print(f"{shown:.3f} in [{low:.3f}, {high:.3f}], and the true score is {true_score:.3f}")
    assert low < true_score < high and low < shown < high and high - low < 0.8
    for one in scores:
        assert one["components"]["environment/limit_reward"] == pytest.approx(-1)


@pytest.mark.parametrize("case", slow_except(CASES, CASES[0]), ids="-".join)
def test_the_shown_score_is_the_true_one(lab, case):  # noqa: F811
    run = start(lab, case)
    if case.kill != "none":
        run.await_round(1)
        os.kill(run.processes("yeto.learner")[0], getattr(signal, case.kill))
        (lab.folder / "closed").unlink()
    run.expect_end("SUCCEEDED")
    rounds = list({line["step"]: line["rl"] for line in run.rounds()}.values())
    check_scores(rounds, case)
    check_scores(run.events("rl_eval"), case)
    check_episodes(run, case)
    assert bool(run.events("resume")) == (case.kill != "none")
    totals = run.ledger()["episodes"]
    scored = totals["finished"] + totals["limit"] + totals["abandoned"]
    assert scored >= ROUNDS * GROUPS * GROUP_SIZE and scored % GROUP_SIZE == 0
    finished = case.chance_of("right") + case.chance_of("wrong")
    finished += FIRST_WORD["look"] if case.agent == "single" else 0
    assert totals["finished"] / scored == pytest.approx(finished, abs=0.11)  # 3.5 standard errors.
    assert bool(totals["abandoned"]) == (case.timeout == "client")
    assert totals["lost"] == 0 or case.kill != "none"
