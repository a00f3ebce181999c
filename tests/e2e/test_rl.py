# SPDX-License-Identifier: Apache-2.0
"""One short RL run per engine, each in another placement, on a tiny model with tied embeddings."""

import json

import torch
from peft import PeftModel
from rl_runs import DECOUPLED, engine_flags, lab, rl  # noqa: F401
from transformers import AutoModelForCausalLM, AutoTokenizer

ROUNDS = 6


def low_id_share(model, folder):
    """The probability of a rewarded token after a held-out prompt, by Transformers."""
    ids = AutoTokenizer.from_pretrained(folder)("Question 201?", return_tensors="pt").input_ids
    with torch.no_grad():
        return float(model(ids).logits[0, -1].softmax(-1)[:160].sum())


def expect_learning(run, trained, mismatch=1e-4):
    folder = run.islands.model
    before = low_id_share(AutoModelForCausalLM.from_pretrained(folder), folder)
    assert low_id_share(trained, folder) > before + 0.01
    assert [line["step"] for line in run.rounds()] == list(range(1, ROUNDS + 1))
    assert max(line["rl"]["mismatch"] or 0 for line in run.rounds()) < mismatch
    assert run.ledger()["trained"] == 4 * ROUNDS
    assert run.islands("verify", str(run.output)).returncode == 0
    run.until(lambda: not run.processes(), "the end of all processes")


def adapter_of(run):
    base = AutoModelForCausalLM.from_pretrained(run.islands.model)
    return PeftModel.from_pretrained(base, run.output)


def test_a_rollout_island_with_hf_trains_an_adapter(rl):  # noqa: F811
    run = rl.tiny("apart", ROUNDS, *DECOUPLED, "--val-data", "held_out.jsonl")
    run.expect_end("SUCCEEDED")
    expect_learning(run, adapter_of(run))
    assert max(line["rl"]["policy_lag_max"] for line in run.rounds()) <= 2
    before, after = run.events("rl_eval")
    assert (before["version"], after["version"], after["prompts"]) == (0, ROUNDS, 4)
    status = run.status()["rl"]
    assert (status["round"], status["heldout_latest"]["reward"]) == (ROUNDS, after["reward"])
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert (manifest["rl"]["rounds"], manifest["rl"]["heldout_reward"]) == (ROUNDS, after["reward"])
    assert (run.output / "reward.png").exists()
    assert "serving policy version" in rl.lab("logs", "apart", "--island", "1").stdout


def test_vllm_takes_turns_with_the_trainer(rl):  # noqa: F811
    run = rl.tiny("turns", ROUNDS, *engine_flags("vllm"))
    run.expect_end("SUCCEEDED")
    expect_learning(run, adapter_of(run))
    assert {line["rl"]["policy_lag_max"] for line in run.rounds()} == {0}
    assert None not in [line["rl"]["mismatch"] for line in run.rounds()]


def test_sglang_on_a_partition_serves_deltas_of_a_whole_model(rl):  # noqa: F811
    partition = ("--gpu", "local:2xcpu", "--rl-rollout-gpus", "1")
    full = ("--tuning", "full", "--rl-release-format", "delta")
    run = rl.tiny("split", ROUNDS, *engine_flags("sglang"), *partition, *full)
    run.expect_end("SUCCEEDED")
    expect_learning(run, AutoModelForCausalLM.from_pretrained(run.output), mismatch=0.02)
    releases = json.loads(rl.lab("rl", "releases", "split", "-o", "json").stdout)["releases"]
    assert (releases[-1]["version"], releases[-1]["kind"]) == (ROUNDS, "delta")
