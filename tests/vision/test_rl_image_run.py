# SPDX-License-Identifier: Apache-2.0
"""A whole RL run on prompts with images, whose reward depends only on the picture."""

import json

import pytest
from PIL import Image
from safetensors.numpy import load_file, save_file
from shared.models.vision_fixtures import make_vision_model
from shared.rl.rl_runs import DECOUPLED, lab, rl  # noqa: F401

REWARD = """
def score(completion_ids, color, **_):
    return [float(ids[0] % 2 == (one == "red")) for ids, one in zip(completion_ids, color)]
"""


@pytest.mark.slow(reason="starts PyTorch three times")
def test_a_policy_learns_to_look_although_its_trainer_is_killed(rl):  # noqa: F811
    folder, rows = rl.lab.folder, []
    for color in ("red", "blue"):
        Image.new("RGB", (24, 12), color).save(folder / f"{color}.png")
        rows += [{"prompt": "<image>what?", "images": [f"{color}.png"], "color": color}] * 2
    (folder / "colors.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "looks.py").write_text(REWARD)
    model = make_vision_model(folder / "sees", "qwen3_vl")
    weights = load_file(model / "model.safetensors")
    weights["lm_head.weight"] *= 5  # With its small logits, no adapter could get more than 0.58.
    save_file(weights, model / "model.safetensors", {"format": "pt"})
    run = rl.start(
        "colors", "--model", model, *DECOUPLED,
        "--data=colors.jsonl", "--reward-function=looks:score", "--total-steps=40", "--lr=0.003",
        "--rollout-max-response-len=1", "--rollout-max-prompt-len=96", "--rl-cut-every=1",
        group=(4, 16),
    )  # fmt: skip
    run.await_round(3)
    run.kill("yeto.learner")
    run.expect_end("SUCCEEDED")
    rounds = [line["rl"] for line in run.rounds()]
    print([round(one["reward"], 2) for one in rounds])
    assert sum(one["reward"] for one in rounds[-5:]) / 5 > 0.75  # Without looking it is 0.5.
    assert max(one["mismatch"] or 0 for one in rounds) < 1e-3
    assert run.events("resume") and (run.output / "preprocessor_config.json").exists()
