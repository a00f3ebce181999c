# SPDX-License-Identifier: Apache-2.0
"""A real run with an agent, and the commands that inspect it."""

import json

import pytest
from shared.rl.rl_runs import DECOUPLED, lab, rl  # noqa: F401

AGENT = """
from openai import AsyncOpenAI

async def run(base_url, prompt, metadata):
    messages = [{"role": "user", "content": prompt}]
    async with AsyncOpenAI(base_url=base_url) as client:
        for _ in range(2):
            reply = await client.chat.completions.create(model="m", messages=messages, max_tokens=4)
            messages += [reply.choices[0].message, {"role": "user", "content": "And?"}]
"""


@pytest.mark.slow(reason="a whole run beside those of each engine")
def test_an_agents_turns_are_trained_and_can_be_scored_again(rl):  # noqa: F811
    (rl.lab.folder / "agent.py").write_text(AGENT)
    run = rl.start(
        "agent", "--model", rl.lab.model, "--data", "prompts.jsonl", "--total-steps", 2, *DECOUPLED,
        "--custom-agent-function-path", "agent:run", "--reward-function", "rewards:low_ids",
        "--rollout-max-prompt-len", 64, "--rollout-max-response-len", 64, "--rl-keep-samples",
        "--val-data", "held_out.jsonl",
    )  # fmt: skip
    run.expect_end("SUCCEEDED")
    assert run.rounds()[0]["rl"]["mismatch"] < 1e-4
    assert run.ledger()["trained"] == 8

    def samples(*flags):
        done = rl.lab("rl", "samples", "agent", "--position", "0", "-o", "json", *flags)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)["samples"]

    assert any(len(one["versions"]) == 2 and "And?" in one["response"] for one in samples())
    (rl.lab.folder / "rewards.py").write_text("def low_ids(sample):\n    return 7\n")
    assert {one["reward"] for one in samples("--replay")} == {7}
