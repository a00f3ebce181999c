# SPDX-License-Identifier: Apache-2.0
"""A backend and an engine learn the sums task on a tiny model with tied embeddings. Each placement
has a function. Transformers and PEFT judge the result."""

import fcntl
import hashlib
import json
import os
import runpy
import shutil
import statistics

import torch
from peft import PeftModel
from transformers import AutoModelForCausalLM, AutoTokenizer

from shared.rl.rl_runs import DECOUPLED, EXAMPLE, backend_flags, engine_flags

ROUNDS = 6
# While the file `closed` exists, the run cannot finish its fifth round.
REWARD = """
import os, re, time

def score(sample):
    if folder := sample.columns.get("gate"):
        with open(f"{folder}/scored", "a") as file:
            file.write(".")
        while os.path.getsize(f"{folder}/scored") > 128 and os.path.exists(f"{folder}/closed"):
            time.sleep(0.05)
    number = re.search(r"\\d+", sample.response)
    return float(number is not None and number[0] == sample.columns["answer"])
"""
DELTAS = ("--tuning", "full", "--rl-release-format", "delta", "--rl-full-release-every", "4")


def read_rows(name):
    return [json.loads(line) for line in (EXAMPLE / name).read_text().splitlines()]


def teach_sums(folder):
    """The model learns all sums, but mostly to answer with a question mark. RL on some of them can
    then raise the score of the others, as it does with a real model."""
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="right")
    model = AutoModelForCausalLM.from_pretrained(folder)
    rows = read_rows("sums.jsonl") + read_rows("sums_heldout.jsonl")
    texts = [row["prompt"] + row["answer"] + tokenizer.eos_token for row in rows]
    tokenizer.pad_token = tokenizer.eos_token
    ids = tokenizer(texts, padding=True, return_tensors="pt").input_ids
    start = len(tokenizer(rows[0]["prompt"]).input_ids)
    wanted = torch.nn.functional.one_hot(ids[:, start:], model.config.vocab_size).float()
    wanted[:, 0] *= 0.4
    wanted[:, 0, tokenizer.convert_tokens_to_ids("?")] = 0.6
    named = dict(model.named_parameters())
    matrices = [named.pop(name) for name in list(named) if "proj" in name]
    optimizers = [  # Adam alone needs many more steps.
        torch.optim.Muon(matrices, 0.02, weight_decay=0, momentum=0.8),
        torch.optim.Adam(named.values(), 0.01, (0.8, 0.95)),
    ]
    for step in range(55):
        logits = model(ids[:, :-1], logits_to_keep=wanted.shape[1]).logits
        torch.nn.functional.cross_entropy(logits.flatten(0, 1), wanted.flatten(0, 1)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for optimizer in optimizers:
            optimizer.param_groups[0]["lr"] *= 0.85 if step > 40 else 1
            optimizer.step()
        model.zero_grad()
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def teach_sums_once(model, tmp_path):
    """The workers of a pytest session share the result."""
    session = tmp_path.parents[int("PYTEST_XDIST_WORKER" in os.environ)]
    files = b"".join(path.read_bytes() for path in sorted(model.iterdir()))
    taught = session / f"taught-{hashlib.sha256(files).hexdigest()[:16]}"
    with open(f"{taught}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not taught.exists():
            teach_sums(model)
            shutil.copytree(model, taught)
    shutil.copytree(taught, model, dirs_exist_ok=True)


@torch.no_grad()
def response_logprob(model, sample):
    ids = torch.tensor([sample["ids"]])
    chosen = model(ids).logits[0, :-1].log_softmax(-1).gather(1, ids[0, 1:, None])[:, 0]
    return chosen[torch.tensor(sample["loss_mask"][1:])]


def train(rl, name, backend, engine, *flags, deltas=False, kill=False):
    """`deltas` trains the whole model and releases it in bf16. `kill` kills the trainer once."""
    folder = rl.lab.folder
    teach_sums_once(rl.lab.model, rl.lab.folder)
    (folder / "gated.py").write_text(REWARD)
    for file, rows in (
        ("sums", [row | {"gate": str(folder)} for row in read_rows("sums.jsonl")]),
        ("held_out", [row | {"gate": ""} for row in read_rows("sums_heldout.jsonl")[:4]]),
    ):
        (folder / f"{file}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    if kill:
        (folder / "closed").touch()
    run = rl.start(
        name, "--model", rl.lab.model, "--data", "sums.jsonl", "--val-data", "held_out.jsonl",
        "--total-steps", ROUNDS, "--reward-function", "gated:score", "--rl-keep-samples",
        "--rollout-max-response-len", "3", "--rollout-max-prompt-len", "32", "--rl-cut-every", "1",
        "--reward-timeout", "10m", *backend_flags(backend), *engine_flags(engine), *flags,
        *((*DELTAS, "--lr", "2e-4") if deltas else ("--lr", "1e-3")),
    )  # fmt: skip
    if kill:
        run.await_round(2)
        run.kill("yeto.learner")
        (folder / "closed").unlink()
    run.expect_end("SUCCEEDED")
    steps = [line["step"] for line in run.rounds()]
    if kill:  # The round of the kill may be in the log twice, or not at all.
        (resume,) = run.events("resume")
        assert 1 <= resume["from_step"] <= 4 and len(set(steps)) >= ROUNDS - 1
        assert steps[-1] == ROUNDS
    else:
        assert steps == list(range(1, ROUNDS + 1))
    assert backend == "native" or f"trainer: {backend} with" in run.logs()
    expect_learning(run, deltas)
    if deltas:
        releases = json.loads(rl.lab("rl", "releases", name, "-o", "json").stdout)["releases"]
        # A restarted trainer begins with a full release, and every fourth from there is full.
        full = max(one["version"] for one in releases[:-1] if one["kind"] == "full")
        last = "full" if kill and ROUNDS - full == 4 else "delta"
        assert (releases[-1]["version"], releases[-1]["kind"]) == (ROUNDS, last)
        assert "full" in [one["kind"] for one in releases if one["version"] > 0]
        assert kill or {one["version"]: one["kind"] for one in releases}[4] == "full"
    return run


def expect_learning(run, deltas):
    """The held-out score rises, and the result likes the better responses more than the base."""
    base, trained = (AutoModelForCausalLM.from_pretrained(run.islands.model) for _ in range(2))
    if deltas:
        trained = AutoModelForCausalLM.from_pretrained(run.output)
    else:
        trained = PeftModel.from_pretrained(trained, run.output)
    score = runpy.run_path(str(EXAMPLE / "sums_score.py"))["score"]
    tokenizer = AutoTokenizer.from_pretrained(run.islands.model)
    before, after = score(base, tokenizer), score(trained, tokenizer)
    print(f"held-out score: {before:.3f} -> {after:.3f}")
    assert 0.2 < before < 0.45 and after > before + 0.15
    done = run.islands("rl", "samples", run.name, "--limit", "1000", "-o", "json")
    samples = json.loads(done.stdout)["samples"]
    assert len(samples) == 32 * ROUNDS
    first, mismatch = samples[0], 0.02 if deltas else 1e-4
    assert first["versions"][0]["version"] == 0
    recorded = torch.tensor(first["logprobs"])[torch.tensor(first["loss_mask"])]
    torch.testing.assert_close(recorded, response_logprob(base, first), atol=10 * mismatch, rtol=0)
    gains = [(response_logprob(trained, s) - response_logprob(base, s)).mean() for s in samples]
    assert statistics.correlation([s["reward"] for s in samples], list(map(float, gains))) > 0.1
    assert max(line["rl"]["mismatch"] or 0 for line in run.rounds()) < mismatch
    assert run.ledger()["trained"] == 4 * ROUNDS
    assert run.islands("verify", str(run.output)).returncode == 0
    run.until(lambda: not run.processes(), "the end of all processes")


def colocated(rl, backend, engine, *flags, **how):
    flags += ("--rl-eval-every", "4", "--rl-eval-samples", "2")
    run = train(rl, "turns", backend, engine, *flags, **how)
    assert 1 <= max(line["rl"]["policy_lag_max"] for line in run.rounds()) <= 2
    evaluations = [(one["when"], one["version"], one["k"]) for one in run.events("rl_eval")]
    assert evaluations == [("before", 0, 2), ("during", 4, 2), ("after", ROUNDS, 2)]
    assert None not in [line["rl"]["mismatch"] for line in run.rounds()]


def partitioned(rl, backend, engine, *flags, **how):
    flags += ("--gpu", "local:2xcpu", "--rl-rollout-gpus", "1")
    return train(rl, "split", backend, engine, *flags, **how)


def decoupled(rl, backend, engine, *flags, **how):
    run = train(rl, "apart", backend, engine, *DECOUPLED, *flags, **how)
    assert max(line["rl"]["policy_lag_max"] for line in run.rounds()) <= 2
    before, after = run.events("rl_eval")
    assert (before["version"], after["version"], after["prompts"]) == (0, ROUNDS, 4)
    status = run.status()["rl"]
    assert (status["round"], status["heldout_latest"]["reward"]) == (ROUNDS, after["reward"])
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert (manifest["rl"]["rounds"], manifest["rl"]["heldout_reward"]) == (ROUNDS, after["reward"])
    heldout = {"metric": "reward", "scores": after["row_scores"], "start": before["row_scores"]}
    assert manifest["score"]["heldout"] == heldout
    assert "row_scores" not in str(run.json("artifacts/summary.json"))
    assert (run.output / "reward.png").exists()
    assert "serving policy version" in rl.lab("logs", "apart", "--island", "1").stdout
    return run
