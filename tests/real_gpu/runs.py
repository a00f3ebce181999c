# SPDX-License-Identifier: Apache-2.0
"""Whole runs with the default optimizer, and the commands that use their results."""

import json
import os
import random
import shutil
import signal
import socket
import subprocess
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from shared.real_sizes import words, write_conversations, write_rows

import yeto
from real_gpu import judge
from real_gpu.gradients import FUSED, SMALL, write_tokens
from real_gpu.workbench import result_of, steps_of, versions_of

# The case stops the run. Its rate is so low that a thousand steps do not overfit.
_ENDLESS = {"max_steps": 1_000_000, "warmup": 0, "learning_rate": 5e-5}
_QUESTIONS = 8
_REWARD = "def score(completion_ids, **_):\n    return [ids[0] % 2 for ids in completion_ids]\n"


def _small_model(bench):
    return bench.model("qwen3-1.7b", 4, **SMALL)


def _conversations(bench, name, count, lengths, seed=0):
    return write_conversations(Path(name), count, *map(bench.scaled, lengths), seed)


def _texts(bench, lengths=(60, 500)):
    data = _conversations(bench, "rows.jsonl", 48, lengths)
    return {"data": data, "val_data": _conversations(bench, "heldout.jsonl", 4, lengths, seed=1)}


def _check_result(bench, run, base):
    """The delivered weights have the held-out loss that the run claims, and have learned."""
    status, versions = run.status(), versions_of(run)
    before, delivered = status["heldout_loss_before"], status["delivered_step"]
    bench.note(versions=versions)
    claimed = next(one["score"] for one in reversed(versions) if one["step"] == delivered)
    found = judge.loss(judge.load(base, result_of(run)), judge.read_rows("heldout.jsonl", base))
    bench.note(loss_before=before, loss_after=[claimed, found], steps=len(steps_of(run)))
    judge.check_loss(claimed, found)
    highest = before if bench.is_rehearsal else 0.99 * before
    assert found < highest, f"the loss went from {before} to {found}"


def lora_8b(bench):
    base = bench.model("qwen3-8b")
    run = bench.train(kernels=FUSED, model=base, **_texts(bench, (200, 3900)))
    with bench.lock("large"):
        _check_result(bench, run, base)


def kill(bench):
    base = _small_model(bench)
    run = bench.launch(model=base, snapshot_every=1, **_texts(bench), **_ENDLESS)
    snapshots = run.folder / "islands/0/snapshots"
    bench.wait_until(run, lambda: any(snapshots.glob("step-*[0-9]/MANIFEST.json")))
    os.kill(run.status()["islands"][0]["pid"], signal.SIGKILL)

    def has_trained_again():
        events = [line.get("event") for line in run.metrics()]
        return "resume" in events and None in events[events.index("resume") :]

    bench.wait_until(run, has_trained_again, restarts=1)
    run.stop()
    bench.finish(run, FUSED, restarts=1)
    (resumed,) = (line for line in run.metrics() if line.get("event") == "resume")
    assert resumed["from_step"] > 0, resumed
    _check_result(bench, run, base)


def _free_ports():
    """The first of two in a row. They lie below those that the kernel gives to connections."""
    while True:
        port = random.randrange(20000, 32000, 2)
        with socket.socket() as first, socket.socket() as second, suppress(OSError):
            first.bind(("127.0.0.1", port))
            second.bind(("127.0.0.1", port + 1))
            return port


def two_islands(bench, exchange):
    """A second local island would take the next GPU, so it joins as another machine would."""
    base = _small_model(bench)
    address = f"127.0.0.1:{_free_ports()}"
    joined = {"external_learners": 1, "syncer_public_addr": address, "exchange": exchange}
    run = bench.launch(model=base, **joined, **_texts(bench), **_ENDLESS)
    with open("ticket", "w") as ticket:
        assert bench.start("join", run.name, "--issue", stdout=ticket).wait() == 0
    guest = bench.start("join", "@ticket", f"--gpu={bench.gpu.removeprefix('local:')}")

    def both_are_merged():
        status = run.folder / "status.json"
        seats = json.loads(status.read_text())["seats"] if status.exists() else []
        return len(seats) == 2 and all(seat["merged"] >= 20 for seat in seats)

    bench.wait_until(run, both_are_merged)
    run.stop()
    bench.finish(run, FUSED)
    assert guest.wait() == 0
    assert not [line for line in run.metrics() if line.get("event") in ("crash", "resume")]
    _check_result(bench, run, base)


def rl(bench):
    """The defaults on a GPU, Miles and SGLang, need a download."""
    base = _small_model(bench)
    prompts = ({"prompt": [{"role": "user", "content": f" {word}" * 9}]} for word in words()[:32])
    Path("reward.py").write_text(_REWARD)
    run = bench.train(
        kernels=FUSED, model=base, data=write_rows(Path("prompts.jsonl"), prompts),
        training_mode="rl", reward_function="reward.py:score", rl_backend="native",
        rollout_engine="hf", total_steps=3, rollout_batch_size=4, n_samples_per_prompt=8,
        rollout_max_response_len=bench.scaled(48),
    )  # fmt: skip
    rounds = steps_of(run)
    bench.note(rounds=rounds)
    assert len(rounds) == 3
    for one in rounds:  # The engine's log-probs come from Transformers' own layers.
        assert one["grad_norm"] > 0 and one["rl"]["mismatch"] <= one["rl"]["mismatch_limit"], one
    adapter = judge.trained(judge.load(base, result_of(run)))
    assert all(tensor.isfinite().all() and tensor.any() for tensor in adapter.values())


def idle_experts(bench, **flags):
    """Most experts get no token in a step, and ranks of 1 and 3 are not aligned to 16 bytes."""
    base = bench.model("qwen3-30b-a3b", 2, num_experts_per_tok=2, **SMALL)
    data, steps = write_tokens(bench, [8, 9, 10, 11, 12] * 4), bench.scaled(20)
    run = bench.train(
        kernels=["Triton"], model=base, data=data, batch_examples=1, max_steps=steps, **flags
    )
    yeto.merge(run, "merged", check=4)


def _memorized(bench):
    """The base, an adapter that knows the answers, and the rows."""
    known = words()[500:]
    turns = (
        [("user", known[number : number + 3]), ("assistant", known[20 + 4 * number :][:4])]
        for number in range(_QUESTIONS)
    )
    rows = [
        {"messages": [{"role": role, "content": " " + " ".join(said)} for role, said in row]}
        for row in turns
    ]
    base, data = _small_model(bench), write_rows(Path("rows.jsonl"), rows)

    def train(folder):
        flags = {"max_steps": 100, "batch_examples": _QUESTIONS}
        rate = 1e-2 if bench.is_rehearsal else 1e-3
        run = bench.train(kernels=FUSED, model=base, data=data, learning_rate=rate, **flags)
        shutil.copytree(result_of(run), folder)

    return base, bench.shared("memorized", train), rows


def evaluate(bench):
    base, adapter, _ = _memorized(bench)
    metrics = yeto.eval(adapter, data="rows.jsonl", max_new_tokens=8)["metrics"]
    bench.note(metrics=metrics)
    expected = judge.loss(judge.load(base), judge.read_rows("rows.jsonl", base))
    judge.check_loss(metrics["loss"]["base"]["value"], expected)
    assert [metrics["exact_match"][side]["value"] for side in ("base", "result")] == [0, 1]


def serve(bench):
    _, adapter, rows = _memorized(bench)
    server = bench.start("serve", adapter, "--port=0", "-o", "jsonl", stdout=subprocess.PIPE)
    url = json.loads(server.stdout.readline())["url"]
    client = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def ask(row):
        body = {"messages": row["messages"][:1], "temperature": 0, "max_tokens": 8}
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(
            f"{url}/chat/completions", json.dumps(body).encode(), headers
        )
        with client.open(request) as reply:
            return json.load(reply)["choices"][0]["message"]["content"].strip()

    with ThreadPoolExecutor(len(rows)) as pool:
        answers = list(pool.map(ask, rows))
    assert answers == [row["messages"][1]["content"].strip() for row in rows], answers


def merge(bench):
    base, adapter, _ = _memorized(bench)
    yeto.merge(adapter, "merged", check=4)
    rows = judge.read_rows("rows.jsonl", base)
    losses = [judge.loss(judge.load(base, one), rows) for one in (None, adapter, "merged")]
    bench.note(base_adapter_merged=losses)
    assert abs(losses[2] - losses[1]) <= 0.01 * (losses[0] - losses[1]), losses


CASES = {
    "lora_8b": lora_8b,
    "kill": kill,
    "islands_gradients": partial(two_islands, exchange="gradients"),
    "islands_weights": partial(two_islands, exchange="weights"),
    "rl": rl,
    "eval": evaluate,
    "idle_experts": idle_experts,
    "idle_experts_rank_1": partial(idle_experts, lora_r=8),
    "idle_experts_rank_3": partial(idle_experts, lora_expert_r=3),
}
LAST_CASES = {"serve": serve, "merge": merge}  # They would only wait for the adapter of `eval`.
