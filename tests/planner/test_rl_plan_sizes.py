# SPDX-License-Identifier: Apache-2.0
"""The byte counts and the backend in `yeto shape --training-mode rl`, against the real things."""

import json
import os
import subprocess
from dataclasses import replace

import numpy as np
import pytest
import torch
from shared.combinations import VARIANT
from shared.rl.rl_trainer_fixtures import native, rl_options
from transformers import AutoConfig, AutoModelForCausalLM

from yeto._core.rl_buffer import encode_group
from yeto.engines.memory import RUNTIME_BYTES, GpuMemory
from yeto.engines.settings import ModelFacts, Settings
from yeto.rl.releases import Publisher
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.stores.folder import FolderStore
from yeto.rl.teacher.teacher import teacher_settings
from yeto.rl.trainers import choose_backend

SIZES = dict(vocab_size=320, hidden_size=64, intermediate_size=96, num_hidden_layers=3)
SIZES |= dict(num_attention_heads=4, num_key_value_heads=2)


@pytest.fixture
def planned(tmp_path):
    def plan(model, *flags, gpu="ssh:2xh100@box"):
        line = [os.environ["YETO_BIN"], "shape", "--training-mode=rl", "--offline", "--json"]
        config = json.loads((model / "config.json").read_text())
        (longer := tmp_path / "longer").mkdir(exist_ok=True)  # For the default response length.
        (longer / "config.json").write_text(json.dumps(config | {"max_position_embeddings": 2048}))
        line += [f"--model={longer}", f"--gpu={gpu}", *flags]
        env = os.environ | {"YETO_HOME": str(tmp_path / "home")}
        done = subprocess.run(line, capture_output=True, text=True, env=env)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)["rl"]

    return plan


@pytest.mark.parametrize(
    ("family", "sizes"),
    [
        ("llama", SIZES),
        ("qwen3", SIZES | {"head_dim": 32}),
        ("mixtral", SIZES | {"num_local_experts": 4}),
        ("gpt2", dict(vocab_size=320, n_embd=64, n_layer=2, n_head=4)),
    ],
)
def test_the_kv_cache_has_the_size_of_that_of_transformers(planned, tmp_path, family, sizes):
    config = AutoConfig.for_model(family, **sizes)
    config.save_pretrained(tmp_path / "model")
    model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    cache = model(torch.ones(6, 20, dtype=torch.long), use_cache=True).past_key_values
    real = sum(layer.keys.nbytes + layer.values.nbytes for layer in cache.layers)
    flags = ["--rollout-max-prompt-len=12", "--rollout-max-response-len=8"]
    flags += ["--rollout-concurrency=6", "--rollout-num-gpus-per-engine=2", "--tuning=full"]
    engines = planned(tmp_path / "model", *flags)["islands"][0]["engines"]
    assert 2 * engines["kv_needed_gb"] * 1e9 == pytest.approx(real)
    weights = sum(parameter.nbytes for parameter in model.parameters())
    if family != "gpt2":  # Its position embeddings are a third of so small a model.
        assert 2 * engines["terms"]["weights"] * 1e9 == pytest.approx(weights, rel=0.01)


@pytest.mark.parametrize(("prompt", "response"), [(256, 256), (4, 3)])
def test_the_sample_traffic_is_that_of_real_segments(planned, llama_folder, prompt, response):
    generator, length = np.random.default_rng(0), prompt + response
    mask = np.arange(length) >= prompt

    def episode():
        ids = generator.integers(0, 50000, length, np.int32)
        logprobs = -generator.random(length, np.float32) * mask
        sample = Sample(ids, mask, logprobs, [VersionSpan(prompt, length, 17)])
        return Episode([sample], "stop", 1.0, {"score": 1.0})

    groups = [Group(position, [episode() for _ in range(8)]) for position in range(16)]
    real = sum(len(encode_group(group)) for group in groups)
    limits = f"--rollout-max-prompt-len={4 * prompt}", f"--rollout-max-response-len={2 * response}"
    traffic = planned(llama_folder, *limits)["traffic"]
    assert traffic["sample_bytes"] == pytest.approx(real, rel=0.05)


@pytest.mark.parametrize(
    "flags", ["--lora-r=256", "--tuning=full", "--tuning=full --rl-release-format=delta"]
)
def test_the_release_traffic_is_that_of_real_releases(planned, llama_folder, tmp_path, flags):
    trainer = native(llama_folder, *flags.split()).trainer
    trainer.export(tmp_path / "weights", [1, 2, 3])
    publisher = Publisher(FolderStore(tmp_path / "store"), tmp_path, trainer.release_kind, 1, 1, {})
    real = publisher.publish(tmp_path / "weights", 0, None).bytes
    plan = planned(llama_folder, *flags.split(), "--rl-full-release-every=1", gpu="local:1xcpu")
    traffic = plan["traffic"]
    assert traffic["release_format"] == trainer.release_kind
    # The difference is the configuration and the names of the tensors.
    assert traffic["release_upload_bytes"] == pytest.approx(real, abs=8000)
    assert real > 40000


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--tuning=full",
        "--tuning=full --tensor-parallel=2",
        "--tuning=full --island-backend=megatron",
        "--tuning=full --shard=fsdp",
        "--shard=fsdp",
        "--shard=ddp",
        "--dora",
        "--rl-elastic --rl-rollout-gpus=1",
        "--optimizer=sgd",
        "--dtype=fp16",
        "--base-quantization=nf4",
        "--rl-algorithm=ppo",
        "--rollout-top-p=0.9",
        "--rl-backend=verl",
        "--rl-backend=verl --pipeline-parallel=2 --rl-trainer-python=python",
        "--rl-backend=native",
    ],
)
def test_the_plan_is_for_the_backend_that_the_island_chooses(planned, llama_folder, flags):
    backend = choose_backend(rl_options(llama_folder, "--device=cuda", "--ranks=2", *flags.split()))
    runtime = planned(llama_folder, *flags.split(), gpu="ssh:4xh100@box")["islands"][0]["trainer"][
        "runtime"
    ]
    assert runtime == ("native" if backend.name == "native" else backend.island_backend)


@pytest.mark.parametrize("flags", [(), ("--rl-rollout-gpus=1",)])
def test_the_plan_has_the_defaults_that_engines_start_with(planned, llama_folder, flags):
    options = rl_options(llama_folder, "--device=cuda", *flags)
    settings = Settings(options, llama_folder, ModelFacts.read(llama_folder), 1, not flags)
    engines = planned(llama_folder, "--rollout-batch-size=999", *flags)["islands"][0]["engines"]
    assert engines["reserved_gb"] == pytest.approx(80 * settings.memory_fraction)
    assert engines["terms"]["runtime"] == pytest.approx(RUNTIME_BYTES / 1e9)
    assert engines["responses_at_once"] == settings.batch_size


def test_the_teacher_gets_the_memory_that_was_planned(planned, llama_folder, tmp_path):
    config = AutoConfig.for_model("llama")  # 6.74 billion parameters.
    config.save_pretrained(folder := tmp_path / "teacher")
    flags = (f"--teacher={folder}", "--rollout-max-response-len=512", "--dtype=bf16")
    plan, remote = (
        planned(llama_folder, *flags, *url) for url in ((), ["--teacher-url=http://127.0.0.1:1"])
    )
    assert "teacher" not in remote["islands"][0]["engines"]["terms"]
    assert plan["rounds_per_h"] < remote["rounds_per_h"]
    options = replace(
        rl_options(llama_folder), device="cuda", dtype="bf16", rollout_max_response_len=512
    )
    teacher = teacher_settings(options, folder)
    teacher = replace(
        teacher, model=replace(teacher.model, parameters=6.74e9), gpu=GpuMemory(80e9, 80e9)
    )
    gpu = GpuMemory(80e9, 80e9 * (1 - teacher.memory_fraction))
    engine = Settings(
        options, llama_folder, ModelFacts.read(llama_folder), 1, True, gpu, teacher=teacher
    )
    taken = plan["islands"][0]["engines"]["terms"]["teacher"]
    assert 80 * (0.8 - engine.memory_fraction) == pytest.approx(taken, rel=0.01)
    assert 13.5 < 80 * teacher.memory_fraction < taken


@VARIANT
def test_a_teachers_island_is_sized_for_the_teacher_alone(planned, llama_folder, tmp_path):
    AutoConfig.for_model("llama", num_hidden_layers=240).save_pretrained(tmp_path / "teacher")
    flags = (f"--teacher={tmp_path}/teacher", "--rollout-max-response-len=512", "--dtype=bf16")
    flags += ("--rl-store=/shared",)
    two, four = (
        planned(llama_folder, *flags, f"--teacher-island=ssh:{n}xh100@far") for n in (2, 4)
    )
    trainer, teacher = two["islands"]
    assert two["placement"] == "colocated" and "teacher" not in trainer["engines"]["terms"]
    assert (teacher["role"], teacher["engines"]["gpus_each"]) == ("teacher", 2)
    # 48.8 billion parameters, and keys and values of three sequences.
    needed = 48.8e9 + 3 * 1536 * 240 * 2 * 4096 + 2048 * 10 * 32000 + RUNTIME_BYTES
    assert teacher["peak_gb_per_device"] == pytest.approx(needed / 1e9, rel=0.01)
    assert two["rounds_per_h"] < four["rounds_per_h"]
    for island, message in (
        ("ssh:1xh100@far", "the teacher does not fit"),
        ("2*local:1xcpu", "takes one machine"),
    ):
        with pytest.raises(AssertionError, match=message):
            planned(llama_folder, *flags, f"--teacher-island={island}")
