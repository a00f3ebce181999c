# SPDX-License-Identifier: Apache-2.0
"""The pool of engines under faults, with a fake server in a real process."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from shared.rl.fake_pool import CONFIG, PROMPT, TEN, fake, in_event_loop, until
from shared.rl.rl_engine_fixtures import engine_options

from yeto import child_process, engines
from yeto.child_process import start_child
from yeto.engines import check_engine, engine_name, open_engines, open_pool
from yeto.engines.hf import Hf
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.rl.ports import Sampling

assert fake  # fixtures

GPU = ("--device", "cuda")


def is_gone(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


def shorten(monkeypatch, **limits):
    monkeypatch.setattr(engines, "LIMITS", replace(engines.LIMITS, **limits))


@in_event_loop
async def test_a_request_survives_an_activation_and_names_both_versions(fake):
    async with fake.open() as engine:
        await engine.activate(fake.policy(5))
        request = await fake.stall(engine)
        await engine.activate(fake.policy(3))  # Versions go back after a rollback.
        generation = await request
    assert generation.ids == list(range(3, 13)) and generation.finish == "length"
    assert generation.logprobs == [-5] * 4 + [-3] * 6
    assert generation.versions == [(0, 4, 5), (4, 10, 3)]


@in_event_loop
async def test_an_engine_without_add_adapter_refuses_several_adapters(fake, monkeypatch):
    monkeypatch.delattr(Hf, "add_adapter")
    options = engine_options(fake.base, "--rollout-engine=hf", f"--rollout-python={fake.python}")
    adapters = {"a": fake.policy(1).folder}
    settings = Settings(options, fake.base, ModelFacts.read(fake.base), adapters=adapters)
    async with open_pool(settings, fake.folder / "scratch", [0]) as engine:
        with pytest.raises(YetoError, match="cannot serve several adapters"):
            await engine.activate(None)
    assert len(fake.calls("start")) == 1 and not fake.calls("load")


@in_event_loop
async def test_a_response_ends_at_a_stop_token_or_the_context_length(fake):
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        stopped = await engine.generate(PROMPT, Sampling(10, [5]))
        cut = await engine.generate([0] * 62, TEN)
        with pytest.raises(YetoError, match="1 to 63 tokens, not of 64"):
            await engine.generate([0] * 64, TEN)
    assert (stopped.ids, stopped.finish) == ([3, 4, 5], "stop")
    assert (cut.ids, cut.finish) == ([62, 63], "length")


@pytest.mark.parametrize("fault", ["crash-at-7", "hang-at-7", "frozen"])
@in_event_loop
async def test_a_failed_server_restarts_and_its_request_keeps_its_tokens(fake, monkeypatch, fault):
    shorten(monkeypatch, silence_seconds=45 if fault == "crash-at-7" else 1.5)
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        await engine.activate(fake.policy(2))
        if fault == "frozen":
            request = await fake.stall(engine)
            os.kill(fake.calls("start")[0]["pid"], signal.SIGSTOP)
        else:
            fake.ask_for(fault)
            request = asyncio.create_task(engine.generate(PROMPT, TEN))
        await until(lambda: engine.note == "hf engine 0 restarting")
        generation = await request
        first, second = fake.calls("start")[:2]
        await until(lambda: is_gone(first["pid"]) and is_gone(first["worker"]))
    assert generation.logprobs == [-2] * 10 and generation.versions == [(0, 10, 2)]
    continued = fake.calls("generate")[-1]
    assert (continued["ids"], continued["max_tokens"]) == (list(range(7)), 6)
    assert second["pid"] != first["pid"]


@in_event_loop
async def test_an_idle_server_that_freezes_is_replaced(fake, monkeypatch):
    shorten(monkeypatch, silence_seconds=0.9)
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        os.kill(fake.calls("start")[0]["pid"], signal.SIGSTOP)
        await until(lambda: len(fake.calls("start")) >= 2)
        assert (await engine.generate(PROMPT, TEN)).logprobs == [-1] * 10


@in_event_loop
async def test_a_load_that_hangs_ends_at_its_deadline(fake, monkeypatch):
    shorten(monkeypatch, load_seconds=1)
    fake.ask_for("hang-in-load")
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
    assert len(fake.calls("start")) >= 2


@in_event_loop
async def test_requests_move_to_another_server_when_one_is_given_up(fake, monkeypatch):
    shorten(monkeypatch, restarts=0)
    async with fake.open(*GPU, devices=(0, 1)) as engine:
        await until(lambda: engine.note == "")
        await engine.activate(fake.policy(1))
        fake.ask_for("crash-at-7")
        assert (await engine.generate(PROMPT, TEN)).ids == list(range(3, 13))
        await engine.activate(fake.policy(2))
        assert (await engine.generate(PROMPT, TEN)).logprobs == [-2] * 10
        assert engine.note.endswith("failed")
    assert len({call["pid"] for call in fake.calls("generate")}) == 2


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("crash-at-3", "a made-up crash"),
        ("fail", "status 500"),
        ("nan-at-3", "log-prob nan"),
        ("odd-answer", "format that is not supported"),
    ],
)
@in_event_loop
async def test_restarts_are_bounded(fake, monkeypatch, fault, cause):
    shorten(monkeypatch, restarts=1)
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        fake.ask_for(f"{fault}-always")
        with pytest.raises(YetoError, match=f"(?s)after 1 restarts.*{cause}"):
            await engine.generate(PROMPT, TEN)
        with pytest.raises(YetoError, match="after 1 restarts"):
            await engine.activate(fake.policy(2))
    assert len(fake.calls("start")) == 2


@in_event_loop
async def test_one_failed_or_refused_request_restarts_nothing(fake):
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        fake.ask_for("fail")
        assert len((await engine.generate(PROMPT, TEN)).ids) == 10
        fake.ask_for("refuse-always")
        with pytest.raises(YetoError, match="status 400"):
            await engine.generate(PROMPT, TEN)
        assert engine.note == ""
    assert len(fake.calls("start")) == 1


@in_event_loop
async def test_a_server_that_keeps_old_weights_with_status_200_never_serves(fake):
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        request = await fake.stall(engine)
        fake.ask_for("keep-old-weights")
        await engine.activate(fake.policy(2))
        assert (await request).logprobs == [-1] * 4 + [-2] * 6
        assert len(fake.calls("start")) == 2

        request = await fake.stall(engine)
        served = len(fake.calls("generate"))
        fake.ask_for("keep-old-weights-always")
        for call in (engine.activate(fake.policy(3)), request):
            with pytest.raises(YetoError, match="other log-probs than the trainer .* version 3"):
                await call
    assert len(fake.calls("generate")) == served and len(fake.calls("start")) == 3


@in_event_loop
async def test_a_load_without_effect_is_noticed_within_a_wide_tolerance(fake):
    def loose(version):
        policy = fake.policy(version)
        return replace(policy, probe=replace(policy.probe, tolerance=5))

    async with fake.open() as engine:
        await engine.activate(loose(1))
        fake.ask_for("keep-old-weights")
        await engine.activate(loose(2))
        assert (await engine.generate(PROMPT, TEN)).logprobs == [-2] * 10
    assert len(fake.calls("start")) == 2


@in_event_loop
async def test_a_failed_start_gives_the_cause_the_log_and_the_fix(fake):
    fake.ask_for("fail-to-start")
    async with fake.open() as engine:
        with pytest.raises(YetoError) as raised:
            await engine.activate(fake.policy(1))
    error = raised.value
    assert error.what.startswith("hf engine 0 exited with code 1") and error.code == "E_SETUP"
    assert "key ***\n" in error.what and error.what.endswith("CUDA out of memory")
    assert Path(error.where).is_file() and "--rollout-memory-fraction" in error.hint


@in_event_loop
async def test_an_exception_far_above_the_end_of_the_log_is_shown(tmp_path):
    command = ["sh", "-c", "echo 'ValueError: the cause'; seq 100"]
    async with start_child(command, os.environ, tmp_path / "log") as child:
        assert await child.ended() == "exited with code 0"
        assert child.tail().split()[:5] == ["ValueError:", "the", "cause", "...", "86"]


@pytest.mark.parametrize("fault", ["port-taken", "killed-at-start"])
@in_event_loop
async def test_a_start_that_failed_by_bad_luck_is_repeated(fake, fault):
    fake.ask_for(fault)
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        assert engine.note == ""


@in_event_loop
async def test_a_missing_interpreter_is_named(fake):
    fake.python.unlink()
    async with fake.open() as engine:
        with pytest.raises(YetoError, match="--rollout-python .* is not an executable"):
            await engine.activate(fake.policy(1))


@in_event_loop
async def test_servers_and_their_children_die_with_a_killed_parent(fake):
    program = f"""
import asyncio, os, runpy, pathlib
async def main():
    start_child = runpy.run_path({child_process.__file__!r})["start_child"]
    log = pathlib.Path({str(fake.folder / "log")!r})
    async with start_child([{str(fake.python)!r}, "--port=0"], os.environ, log) as child:
        await child.ended()
asyncio.run(main())
"""
    with subprocess.Popen([sys.executable, "-c", program]) as parent:
        try:
            await until(lambda: fake.calls("start"))
        finally:
            parent.kill()
    (start,) = fake.calls("start")
    await until(lambda: is_gone(start["pid"]) and is_gone(start["worker"]))


@in_event_loop
async def test_a_shared_gpu_is_used_only_between_activation_and_sleep(fake):
    async with fake.open(*GPU, shared=True) as engine:
        await engine.sleep()
        assert not fake.calls("start")
        await engine.activate(fake.policy(1))
        request = await fake.stall(engine)
        await engine.sleep()
        await engine.activate(fake.policy(2))
        assert (await request).versions == [(0, 4, 1), (4, 10, 2)]
        calls = [call["call"] for call in fake.calls("load", "generate", "sleep", "wake")]
        assert calls == ["load", "generate", "sleep", "wake", "load", "generate"]

        await engine.sleep()
        os.kill(fake.calls("start")[0]["pid"], signal.SIGKILL)
        await until(lambda: engine.note == "hf engine 0 down")
        assert len(fake.calls("start")) == 1
        await engine.activate(fake.policy(3))
        assert (await engine.generate(PROMPT, TEN)).logprobs == [-3] * 10


@in_event_loop
async def test_every_start_of_a_server_measures_the_free_memory(fake, monkeypatch):
    tool, answer = fake.folder / "nvidia-smi", fake.folder / "memory"
    tool.write_text(f'#!/bin/sh\ncase "$*" in *memory.free*--id=5) cat {answer};; esac\n')
    tool.chmod(0o755)
    monkeypatch.setenv("PATH", str(fake.folder), prepend=":")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5")
    async with fake.open(*GPU, shared=True) as engine:
        for free, share in (("39000", 0.8), ("20480", 0.45), ("[N/A]", 0.8)):
            answer.write_text(f"40960, {free}\n")
            await engine.resize(1)
            await engine.activate(fake.policy(1))
            start = fake.calls("start")[-1]
            assert f"--memory-fraction={share}" in start["arguments"]
            await engine.resize(0)
            assert is_gone(start["pid"]) and is_gone(start["worker"])


@pytest.mark.parametrize(("tuning", "keep"), [("lora", True), ("full", False)])
@in_event_loop
async def test_a_sleeping_server_keeps_only_weights_that_it_needs_again(fake, tuning, keep):
    async with fake.open(*GPU, "--tuning", tuning, shared=True) as engine:
        await engine.activate(fake.policy(1, is_adapter=keep))
        await engine.sleep()
    assert fake.calls("sleep")[0]["keep"] == keep
    assert ("--enable-weights-cpu-backup" in plan(fake, *GPU, "--tuning", tuning)) == keep


@in_event_loop
async def test_each_server_gets_its_gpus_and_the_users_arguments(fake, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7,2")
    monkeypatch.setenv("RANK", "0")
    monkeypatch.setenv("HF_TOKEN", "secret")
    flags = ("--rollout-engine", "vllm", "--rollout-num-gpus-per-engine", "2", *GPU)
    flags += ("--rollout-engine-arg=--note=a b", "--rollout-python", str(fake.python))
    options = engine_options(fake.base, *flags)
    async with open_engines(options, fake.base, fake.folder / "s", [1, 2, 3, 4], False) as engine:
        await until(lambda: engine.note == "")
        assert engine.concurrency == 512
    starts = fake.calls("start")
    assert {start["CUDA_VISIBLE_DEVICES"] for start in starts} == {"5,6", "7,2"}
    for start in starts:
        assert start["arguments"][-1] == "--note=a b" and start["RANK"] is None
        assert start["HF_TOKEN"] is None
        assert "--tensor-parallel-size=2" in start["arguments"]
        await until(lambda start=start: is_gone(start["pid"]) and is_gone(start["worker"]))
    with pytest.raises(YetoError, match="3 devices cannot be split into engines of 2"):
        await open_engines(options, fake.base, fake.folder / "s", [0, 1, 2], False).__aenter__()


@in_event_loop
async def test_the_samples_of_a_prompt_share_a_server_unless_it_is_busy(fake):
    async with fake.open(*GPU, "--n-samples-per-prompt", "4", devices=(0, 1)) as engine:
        await until(lambda: engine.note == "")
        await engine.activate(fake.policy(1))
        for count, used in ((4, 1), (12, 2)):
            await asyncio.gather(*(engine.generate(PROMPT, TEN) for _ in range(count)))
            assert len({call["pid"] for call in fake.calls("generate")}) == used


@in_event_loop
async def test_a_policy_with_more_tokens_restarts_the_server_on_a_copy(fake):
    async with fake.open("--tuning", "full") as engine:
        await engine.activate(fake.policy(1, is_adapter=False))
        for version in (2, 3):
            await engine.activate(fake.policy(version, is_adapter=False, vocab_size=330))
        assert (await engine.generate(PROMPT, TEN)).logprobs == [-3] * 10
    _, second = fake.calls("start")
    assert f"--model={fake.folder / 'scratch' / 'model'}" in second["arguments"]


@in_event_loop
async def test_a_running_server_is_attached_and_left_running(fake, monkeypatch):
    monkeypatch.setenv("YETO_ENGINE_KEY", "the key")
    async with start_child([str(fake.python), "--port=0"], os.environ, fake.folder / "log") as own:
        await until(lambda: fake.calls("start"))
        url = f"http://127.0.0.1:{fake.calls('start')[0]['port']}"
        async with fake.open("--rollout-url", url) as engine:
            await engine.activate(fake.policy(1))
            assert (await engine.generate(PROMPT, TEN)).logprobs == [-1] * 10
        assert own.process.returncode is None
        monkeypatch.setenv("YETO_ENGINE_KEY", "another")
        async with fake.open("--rollout-url", url) as engine:
            with pytest.raises(YetoError, match="status 401") as raised:
                await engine.activate(fake.policy(1))
    assert raised.value.where == url and "YETO_ENGINE_KEY" in raised.value.hint


def plan(fake, *flags):
    base = BaseFolder(fake.base, "local", "base", None, CONFIG, (), {})
    return "\n".join(check_engine(engine_options(fake.base, *flags), base))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--rollout-engine", "vllm"], "wheel on PyPI needs a GPU"),
        (["--rollout-num-gpus-per-engine", "2"], "needs GPUs"),
        (["--rollout-memory-fraction", "0.5"], "runs on CPUs"),
        (["--rollout-engine-arg=--host=0.0.0.0"], "cannot set --host"),
        ([*GPU, "--rollout-engine-arg=--admin_api_key=x"], "cannot set --admin-api-key"),
        ([*GPU, "--rollout-top-k", "5", "--rollout-top-p", "0.9"], "differently from the trainer"),
        (["--rollout-url", "http://me:word@127.0.0.1:1"], "without a password"),
        (["--rollout-url", "127.0.0.1:1"], "takes an HTTP URL"),
        (["--rollout-url", "http://127.0.0.1:1", "--rollout-python", "x"], "cannot be combined"),
    ],
)
def test_flags_that_cannot_work_are_refused_before_launch(fake, flags, message):
    with pytest.raises(YetoError, match=message) as raised:
        plan(fake, *flags)
    assert raised.value.hint


def test_the_plan_names_engine_environment_and_command(fake):
    assert engine_name(engine_options(fake.base)) == "hf"
    assert "-m yeto.engines.hf_server" in plan(fake)
    on_gpu = plan(fake, *GPU)
    assert "engine: sglang, in an environment that Yeto installs" in on_gpu
    assert "--enable-lora" in on_gpu and "--enable-memory-saver" in on_gpu
    assert "merged" not in on_gpu and "merged" in plan(fake, *GPU, "--dora")
    assert "on every island" in plan(fake, "--rollout-python=/absent", "--rollout-remote")


ELASTIC = (*GPU, "--rl-elastic", "--rl-rollout-gpus", "2")


@in_event_loop
async def test_a_response_of_an_engine_that_must_go_continues_with_its_tokens(fake, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    async with fake.open(*ELASTIC, devices=range(4)) as engine:
        await engine.activate(fake.policy(1))
        await engine.until_serving()
        pids = {call["CUDA_VISIBLE_DEVICES"]: call["pid"] for call in fake.calls("start")}
        assert set(pids) == {"2", "3"} and engine.concurrency == 128
        with monkeypatch.context() as patch:
            patch.setattr(engine, "_usable", lambda: [engine._slots[1]])
            request = await fake.stall(engine)
        await engine.resize(1)
        assert is_gone(pids["2"]) and (engine.concurrency, engine.note) == (64, "")
        assert (await request).ids == list(range(3, 13))
        asked = [(call["pid"], len(call["ids"])) for call in fake.calls("generate")]
        assert asked == [(pids["2"], 3), (pids["3"], 7)]
        await engine.resize(3)
        await engine.until_serving()
        assert {call["CUDA_VISIBLE_DEVICES"] for call in fake.calls("start")[2:]} == {"1", "2"}
        assert not is_gone(pids["3"])


@in_event_loop
async def test_an_added_engine_that_cannot_start_leaves_the_others_serving(fake):
    async with fake.open(*ELASTIC, devices=range(4)) as engine:
        await engine.activate(fake.policy(1))
        await engine.until_serving()
        fake.ask_for("fail-to-start")
        await engine.resize(3)
        with pytest.raises(YetoError, match="engine 2 exited with code 1"):
            await engine.until_serving()
        await engine.resize(2)
        assert len((await engine.generate(PROMPT, TEN)).ids) == 10 and engine.note == ""
