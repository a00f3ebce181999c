# SPDX-License-Identifier: Apache-2.0
"""A GPU, driver or number format that cannot run a job gets another choice or a refusal."""

import json
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from shared.clouds.rented_fleet import cloud  # noqa: F401
from shared.models.chat_fixtures import make_model
from shared.runs.lab import lab  # noqa: F401
from shared.runs.shape_fixtures import CONFIG, answer, model, shape

from yeto import engines, preflight
from yeto.backends.torch import cuda
from yeto.backends.torch.devices import choose_device
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.learner.checks import cuda_packages
from yeto.learner.options import parse
from yeto.node_install import Gpu

__all__ = ["model"]  # a fixture

RL = "--training-mode=rl"
LEARNER = [RL, "--reward-function=math", "--data=d", "--out-dir=o", "--device=cuda"]
LINEAR = {"layer_types": ["linear_attention", "full_attention"], "linear_num_value_heads": 8}
LINEAR |= {"linear_num_key_heads": 8, "linear_key_head_dim": 128, "linear_value_head_dim": 128}
LINEAR |= {"model_type": "qwen3_5_text", "num_hidden_layers": 2}
MAMBA = {"model_type": "granitemoehybrid", "layer_types": ["mamba", "attention"]}
MAMBA |= {"num_hidden_layers": 2, "mamba_d_state": 128, "mamba_n_heads": 8, "mamba_d_head": 64}


def small(folder, kind="llama", **more):
    config = CONFIG | {"model_type": kind, "num_hidden_layers": 2, "vocab_size": 1000} | more
    Path(folder, "config.json").write_text(json.dumps(config))
    return f"--model={folder}"


@pytest.mark.parametrize(
    ("fleet", "gets_hf"),
    [
        ("--gpu=azure:1xt4", True),
        ("--gpu=ssh:1xv100@a", True),
        ("--gpu=ssh:1xl4@a --rl-rollout-fleet=ssh:1xt4@b --rl-store=s3://b/r", True),
        ("--gpu=ssh:1xt4@a --rl-rollout-fleet=ssh:1xl4@b --rl-store=s3://b/r", False),
        ("--gpu=azure:1xt4 --rollout-python=/own/python", False),
        ("--gpu=azure:1xt4 --rollout-engine=vllm", False),
    ],
)
def test_old_gpus_generate_with_transformers(model, fleet, gets_hf):
    launch = answer(RL, small(model), *fleet.split())["launch_argv"]
    assert ("--rollout-engine=hf" in launch) == gets_hf


@pytest.mark.parametrize(
    ("kind", "flags", "why"),
    [
        ("llama", f"{RL} --gpu=azure:1xt4 --rollout-engine=sglang", "SGLang has no kernels"),
        ("llama", f"{RL} --budget=9 --gpus=t4 --dtype=fp16", "SGLang has no kernels"),
        ("llama", f"{RL} --gpu=ssh:1xv100@a --rollout-engine=vllm", "needs CUDA 13"),
        ("llama", f"{RL} --gpu=ssh:1xv100@a --rl-backend=verl --dtype=fp32", "older than Ampere"),
        ("llama", "--gpu=azure:1xt4 --attention-backend=flash-attn-2", "older than Ampere"),
        ("gemma3_text", "--gpu=azure:1xt4 --dtype=fp16", "activations overflow fp16"),
        ("gemma3_text", "--budget=9 --dtype=fp16", "activations overflow fp16"),
        ("gemma2", f"{RL} --gpu=ssh:1xl4@a --dtype=fp16 --rollout-engine=vllm", "vLLM refuses"),
    ],
)
def test_what_cannot_run_is_refused(model, kind, flags, why):
    done = shape(small(model, kind), *flags.split())
    assert done.returncode != 0 and why in done.stdout + done.stderr


def test_only_the_island_without_bf16_is_planned_in_float32(model):
    def memory(*flags):
        found = answer(small(model, "gemma3_text"), *flags)
        return [island["memory"]["terms"]["weights"] for island in found["islands"]]

    old, new = memory("--gpu=ssh:1xt4@a,ssh:1xl4@b")
    assert old == pytest.approx(2 * new)
    assert "--dtype auto -> fp32" in str(answer(small(model, "gemma2"), "--gpu=azure:1xt4"))
    launch = answer(RL, small(model, "gemma2"), "--gpu=azure:1xt4", "--tuning=full")["launch_argv"]
    assert {"--dtype=fp32", "--rl-backend=native"} <= set(launch)


@pytest.mark.parametrize(("gpu", "note"), [("t4", "no fast kernels"), ("b200", "driver 580")])
def test_the_plan_says_what_linear_attention_needs(model, gpu, note):
    assert note in str(answer(small(model, "qwen3_5_text", **LINEAR), f"--gpu=ssh:1x{gpu}@a"))
    assert note not in str(answer(small(model), f"--gpu=ssh:1x{gpu}@a"))


@pytest.mark.slow(reason="it runs the learner's check")
def test_launch_chooses_and_refuses_as_shape_does(lab, cloud):  # noqa: F811
    lab.use_torch()
    lab.rows.write_text('{"prompt": "1 + 1?", "answer": "2"}\n' * 64)
    launch = ["launch", f"--model={lab.model}", f"--data={lab.rows}", "--gpu=azure:1xt4"]
    launch += [RL, "--reward-function=math", "--rollout-max-response-len=16", "--dry-run"]
    launch += ["--offline"]
    done = lab(*launch)
    assert done.returncode == 0 and "engine: hf" in done.stdout + done.stderr, done
    done = lab(*launch, "--rollout-engine=sglang")
    assert done.returncode != 0 and "SGLang has no kernels" in done.stderr
    launch[launch.index("--gpu=azure:1xt4")] = "--gpu=aws:1xl4"
    lab.env["YETO_PYTHON"] = sys.executable  # That of `cloud` would check the job for a CPU.
    done = lab(*launch, "--lora-targets=q_proj,v_proj")
    text = done.stdout + done.stderr
    assert done.returncode == 0 and "engine: vllm" in text and "is merged" not in text, done


@pytest.mark.parametrize(("kind", "has_hint"), [("gemma2", True), ("gemma3_text", False)])
def test_a_model_that_is_too_large_in_float32_may_try_fp16(model, kind, has_hint):
    done = shape(small(model, kind, num_hidden_layers=20), "--gpu=azure:1xt4")
    text = done.stdout + done.stderr
    assert "does not fit" in text and ("--dtype fp16 needs less" in text) == has_hint


@pytest.mark.parametrize(
    ("kind", "dtype"), [("llama", "float16"), ("gemma3_text", "float32"), ("gemma2", "float32")]
)
def test_a_learner_on_a_t4_decides_as_the_plan_does(tmp_path, monkeypatch, kind, dtype):
    monkeypatch.setattr(cuda.Cuda, "available", lambda _: True)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: False)
    for module in (engines, engines.settings):
        monkeypatch.setattr(module, "gpu_capabilities", lambda: [7.5])
    folder = make_model(tmp_path / kind)
    options = parse([small(folder, kind), *LEARNER])
    assert choose_device(options)[1] == getattr(torch, dtype)
    assert Settings(options, folder, ModelFacts.read(folder)).dtype == dtype
    with pytest.raises(YetoError, match="SGLang has no kernels"):
        engines.check_engine_flags(options)


def pretend_gpu(monkeypatch, major, triton):
    """Returns the rule without its cache."""
    problem = cuda.linear_attention_problem.__wrapped__
    monkeypatch.setattr(cuda, "linear_attention_problem", problem)
    monkeypatch.setattr(cuda, "metadata", SimpleNamespace(version=lambda _: triton))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (major, 0))
    return problem


@pytest.mark.parametrize(
    ("major", "triton", "has_scan", "has_others"),
    [
        (7, "3.9.0", False, False),
        (8, "3.6.0", True, True),
        (9, "3.7.0", False, True),
        (9, "3.7.1", True, True),
        (10, "3.6.0", False, False),
        (10, "3.7.1", True, True),
    ],
)
def test_an_old_triton_costs_hopper_only_the_scan(monkeypatch, major, triton, has_scan, has_others):
    problem = pretend_gpu(monkeypatch, major, triton)
    assert (problem(torch.device("cuda"), for_mamba=True) is None) == has_scan
    assert (problem(torch.device("cuda")) is None) == has_others


@pytest.mark.parametrize(
    ("config", "triton", "driver", "install"),
    [
        (MAMBA, "3.6.0", "580.65", "pip install torch==2.16.0 && "),
        (MAMBA, "3.6.0", "570.86", "/whl/cu126 torch==2.14.0+cu126 && "),
        (MAMBA, "3.7.1", "580.65", None),
        (LINEAR, "3.6.0", "580.65", None),
        ({}, "3.6.0", "580.65", None),
    ],
)
def test_the_plan_for_a_local_hopper_gpu_says_what_to_install(
    monkeypatch, config, triton, driver, install
):
    pretend_gpu(monkeypatch, 9, triton)
    base = SimpleNamespace(config=config)
    monkeypatch.setattr(cuda_packages, "first_gpu", lambda: Gpu("NVIDIA H200", driver))
    monkeypatch.setattr("yeto.learner.base.open_model", lambda *_, **__: base)
    report = cuda_packages.report(parse(["--check", "--model=m", "--data=d"]))
    assert ("needs Triton 3.7.1" in report["recommended"]) == bool(install)
    assert install in report["install"] if install else "torch==" not in report["install"]


@pytest.mark.parametrize(
    ("major", "triton", "config", "is_fit"),
    [
        (10, "3.6.0", {"text_config": LINEAR}, False),
        (12, "3.6.0", LINEAR, False),
        (10, "3.6.0", {}, True),
        (10, "3.7.1", LINEAR, True),
        (9, "3.6.0", LINEAR, True),
        (9, "3.6.0", MAMBA, False),
        (9, "3.8.0", MAMBA, True),
        (7, "3.6.0", LINEAR, True),
    ],
)
def test_a_node_whose_old_driver_costs_it_linear_attention_is_unfit(
    tmp_path, monkeypatch, capsys, major, triton, config, is_fit
):
    pretend_gpu(monkeypatch, major, triton)
    monkeypatch.setattr(preflight, "first_gpu", lambda: Gpu("NVIDIA", "570.86"))
    monkeypatch.setattr(preflight, "card_trouble", lambda *_: None)
    monkeypatch.chdir(tmp_path)
    Path("model-config.json").write_text(json.dumps(config))
    code = preflight.main(["--cards=1", "--weights-bytes=4", "--model=./inputs/model"])
    assert code == (0 if is_fit else preflight.UNFIT)
    assert is_fit or "needs Triton 3.7.1" in capsys.readouterr().out
