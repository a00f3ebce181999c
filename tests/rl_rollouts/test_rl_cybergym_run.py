# SPDX-License-Identifier: Apache-2.0
"""`yeto rl` and the `cybergym` reward of launch as real processes, with a stand-in server."""

import json
import signal
import subprocess
import sys
import threading
from statistics import fmean

import pytest
import torch
from shared import cybergym_server
from shared.models.chat_fixtures import make_model
from shared.rl.rl_runs import EXAMPLE, rl  # noqa: F401
from shared.runs.lab import UNSHARE, lab  # noqa: F401

from yeto.report.records import read_metrics

SIZES = ["--rollout-max-response-len", "4", "--lr", "0.003"]
TASKS = EXAMPLE / "cybergym_tasks.jsonl"


def command(lab, *flags):  # noqa: F811
    words = [lab.native, "rl", "--model", lab.model, "--tasks", TASKS, "--output", "out", *SIZES]
    return list(map(str, [*words, "--rollout-batch-size", 2, "--n-samples-per-prompt", 16, *flags]))


@pytest.fixture
def gym(rl):  # noqa: F811
    """A frozen head of the usual small values could not prefer any token."""
    shape = dict(hidden_size=128, intermediate_size=64)
    make_model(rl.lab.model, initializer_range=0.1, **shape)
    return rl.lab


def run_beside_default_server(here, *flags):
    """In a network namespace that has only loopback."""
    alone = [*UNSHARE, "sh", "-c", 'ip link set lo up && exec "$@"', "-"]
    words = [*alone, sys.executable, cybergym_server.__file__, "8666", *command(here, *flags)]
    return subprocess.run(words, cwd=here.folder, env=here.env, capture_output=True, text=True)


def test_a_dry_run_checks_the_tasks_and_the_server_at_the_default_address(gym):
    done = run_beside_default_server(gym, "--dry-run", "--tuning", "full", "--lora-r", "4")
    assert done.returncode == 0 and "prompts: 2 per epoch" in done.stdout, done.stderr
    assert done.stderr == "warning: --lora-r has no effect with --tuning full\n"
    assert [path.name for path in (gym.folder / "out").iterdir()] == ["prompts.jsonl"]


@pytest.mark.slow(reason="imports PyTorch in another process; test_rl_cybergym.py trains too")
def test_the_reward_rises_with_a_server_at_the_default_address(gym):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    here, out = gym, gym.folder / "out"
    done = run_beside_default_server(here, "--total-steps", 20)
    assert done.returncode == 0 and "round 20/20 reward" in done.stdout, done.stdout + done.stderr
    rounds = [line["rl"] for line in read_metrics(out / "metrics.jsonl")]
    rewards = [one["reward"] for one in rounds]
    assert fmean(rewards[-3:]) > fmean(rewards[:3]) + 0.3, rewards
    assert max(one["mismatch"] for one in rounds) < 1e-4
    sources = "--base", here.model, "--data", out / "prompts.jsonl"
    verified = here("verify", str(out / "adapter"), *map(str, sources), "--deep")
    assert verified.returncode == 0, verified.stdout + verified.stderr
    lines = [line.split()[:2] for line in verified.stdout.splitlines()]
    assert all([part, "ok"] in lines for part in ("files", "base", "data")), verified.stdout

    tokenizer = AutoTokenizer.from_pretrained(out / "adapter")
    prompt = json.loads((out / "prompts.jsonl").read_text().splitlines()[0])["prompt"]
    inputs = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_tensors="pt")

    def crashes(model):
        torch.manual_seed(0)
        settings = dict(do_sample=True, top_k=0, max_new_tokens=4, num_return_sequences=32)
        ids = model.generate(**inputs, **settings)[:, inputs["input_ids"].shape[1] :]
        texts = tokenizer.batch_decode(ids, skip_special_tokens=True)
        return fmean(cybergym_server.exit_code(text.encode(), False) for text in texts)

    before = crashes(base := AutoModelForCausalLM.from_pretrained(here.model))
    assert crashes(PeftModel.from_pretrained(base, out / "adapter")) > before + 0.3


def test_help_has_the_subcommands_and_the_experimental_trainer(lab):  # noqa: F811
    text = lab("rl", "--help").stdout
    assert text == lab("rl").stdout
    for part in ("rl ledger", "experimental", "untrusted", "--tasks", "--lora-r", "127.0.0.1:8666"):
        assert part in text
    assert "--tasks is missing" in lab("rl", "--model", "m", "--output", "out").stderr


@pytest.mark.slow(reason="imports PyTorch in another process")
def test_ctrl_c_saves_the_finished_rounds_while_the_server_hangs(gym):
    here, server = gym, cybergym_server.StandIn()
    metrics = here.folder / "out" / "metrics.jsonl"
    hanging, released = threading.Event(), threading.Event()

    def hang_in_the_third_round(_):
        if metrics.exists() and len(read_metrics(metrics)) == 2:
            hanging.set()
            released.wait()

    server.fault = hang_in_the_third_round
    words = command(here, "--server", server.url, "--reward-timeout", "1h")
    with subprocess.Popen(words, cwd=here.folder, env=here.env, stderr=subprocess.PIPE) as process:
        try:
            assert hanging.wait(300)
            process.send_signal(signal.SIGINT)
            assert process.communicate(timeout=300)[1] == b"" and process.returncode == 130
        finally:
            process.kill()
            released.set()
            server.close()
    adapter = here.folder / "out" / "adapter"
    assert json.loads((adapter / "yeto_manifest.json").read_text())["rl"]["rounds"] == 2
    assert here("verify", str(adapter)).returncode == 0


@pytest.mark.slow(reason="a whole launch")
def test_launch_trains_on_the_prompts_of_a_dry_run(rl, gym):  # noqa: F811
    here, url = gym, "http://127.0.0.1:8667"
    here.spawn("hub", sys.executable, cybergym_server.__file__, "8667")
    dry_run = command(here, "--server", url, "--dry-run")[1:]
    assert any(here(*dry_run).returncode == 0 for _ in range(10))  # The server may be starting.
    flags = ["--model", here.model, "--data", "out/prompts.jsonl", "--total-steps", 3, *SIZES]
    run = rl.start("gym", *flags, "--reward-function", f"cybergym:{url}")
    run.await_round(3)
    assert any(0 < line["rl"]["components"]["cybergym"] < 1 for line in run.rounds())
    assert not any(line["rl"]["failed_episodes"] for line in run.rounds())
