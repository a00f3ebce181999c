# SPDX-License-Identifier: Apache-2.0
"""One short RL run per engine, each in another placement, on a tiny model with tied embeddings."""

import json
import statistics

import torch
from peft import PeftModel
from rl_runs import DECOUPLED, engine_flags, lab, rl  # noqa: F401
from transformers import AutoModelForCausalLM

ROUNDS = 6
KEEP = "--rl-keep-samples"


@torch.no_grad()
def response_logprob(model, sample):
    ids = torch.tensor([sample["ids"]])
    chosen = model(ids).logits[0, :-1].log_softmax(-1).gather(1, ids[0, 1:, None])[:, 0]
    return chosen[torch.tensor(sample["loss_mask"][1:])]


def expect_learning(run, trained, mismatch=1e-4):
    """By Transformers, the result likes the better responses more than the base model does."""
    base = AutoModelForCausalLM.from_pretrained(run.islands.model)
    done = run.islands("rl", "samples", run.name, "--limit", "1000", "-o", "json")
    samples = json.loads(done.stdout)["samples"]
    assert len(samples) == 32 * ROUNDS
    first = samples[0]
    assert first["versions"][0]["version"] == 0
    recorded = torch.tensor(first["logprobs"])[torch.tensor(first["loss_mask"])]
    torch.testing.assert_close(recorded, response_logprob(base, first), atol=10 * mismatch, rtol=0)
    gains = [(response_logprob(trained, s) - response_logprob(base, s)).mean() for s in samples]
    assert statistics.correlation([s["reward"] for s in samples], list(map(float, gains))) > 0.1
    assert [line["step"] for line in run.rounds()] == list(range(1, ROUNDS + 1))
    assert max(line["rl"]["mismatch"] or 0 for line in run.rounds()) < mismatch
    assert run.ledger()["trained"] == 4 * ROUNDS
    assert run.islands("verify", str(run.output)).returncode == 0
    run.until(lambda: not run.processes(), "the end of all processes")


def adapter_of(run):
    base = AutoModelForCausalLM.from_pretrained(run.islands.model)
    return PeftModel.from_pretrained(base, run.output)


def test_a_rollout_island_with_hf_trains_an_adapter(rl):  # noqa: F811
    run = rl.tiny("apart", ROUNDS, KEEP, *DECOUPLED, "--val-data", "held_out.jsonl")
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
    held_out = ("--val-data", "held_out.jsonl", "--rl-eval-every", "4", "--rl-eval-samples", "2")
    run = rl.tiny("turns", ROUNDS, KEEP, *engine_flags("vllm"), *held_out)
    run.expect_end("SUCCEEDED")
    expect_learning(run, adapter_of(run))
    assert {line["rl"]["policy_lag_max"] for line in run.rounds()} == {0}
    evaluations = [(one["when"], one["version"], one["k"]) for one in run.events("rl_eval")]
    assert evaluations == [("before", 0, 2), ("during", 4, 2), ("after", ROUNDS, 2)]
    assert None not in [line["rl"]["mismatch"] for line in run.rounds()]


def test_sglang_on_a_partition_serves_deltas_of_a_whole_model(rl):  # noqa: F811
    partition = ("--gpu", "local:2xcpu", "--rl-rollout-gpus", "1")
    full = ("--tuning", "full", "--rl-release-format", "delta", "--rl-full-release-every", "4")
    run = rl.tiny("split", ROUNDS, KEEP, *engine_flags("sglang"), *partition, *full, "--lr", "1e-3")
    run.expect_end("SUCCEEDED")
    expect_learning(run, AutoModelForCausalLM.from_pretrained(run.output), mismatch=0.02)
    releases = json.loads(rl.lab("rl", "releases", "split", "-o", "json").stdout)["releases"]
    assert (releases[-1]["version"], releases[-1]["kind"]) == (ROUNDS, "delta")
    assert {one["version"]: one["kind"] for one in releases}[4] == "full"
