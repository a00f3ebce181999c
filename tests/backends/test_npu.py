# SPDX-License-Identifier: Apache-2.0
"""The PyTorch backend on the stand-in for an Ascend NPU (tests/engines/npu_shims)."""

import os
from contextlib import closing
from dataclasses import replace

import peft  # noqa: F401  here, and not again in each fork
import pytest
import torch
from safetensors.numpy import load_file
from shared.diffusion.diffusion_fixtures import (
    PIPELINES,
    diffusion_options,
    write_clips,
    write_pictures,
)
from shared.training.npu_fixtures import in_forks, on_npu, on_two_npus
from shared.training.scripted_island import flags, metrics_of
from shared.training.self_test_inputs import BY_NAME, inputs
from shared.training.snapshots import KILLED, island, last_digests, losses

from yeto import preflight
from yeto.backends.torch import cpu_comparison
from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.trainer import TorchTrainer
from yeto.engines import settings
from yeto.learner.cli import main
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.self_test.cases import CASES, skipped
from yeto.self_test.compare import run_case

assert inputs  # a fixture

slow = pytest.mark.slow(reason="a variant")
NPU = ("--device", "npu")
# Another pipeline has the same class of denoiser as each of these.
SAME_OPERATORS = "sd15 sd2-v flux flux2-klein wan21 wan22 cogvideox cogvideox15".split()
SAME_OPERATORS += ["qwen-image-edit", "qwen-image-edit-plus"]


def first_steps(options, count=3):
    """The loss, gradients and trained values of each step."""
    trainer = TorchTrainer(replace(options, global_batch_size=2), Ranks())
    trainer.prepare(lambda _: None)
    tensors, steps, gradients = trainer.parameters().tensors, [], []
    assert {tensor.device.type for tensor in tensors} == {options.device}
    assert options.is_diffusion or trainer._task.loss.selective, "a check fell back to full logits"

    def flat(values):
        return torch.cat([value.detach().flatten() for value in values]).cpu()

    trainer._optimizer.inner.register_step_pre_hook(
        lambda *_: gradients.append(flat(tensor.grad for tensor in tensors))
    )
    before = flat(tensors)
    with closing(trainer.data.feed((0, 1), None)) as feed:
        for _ in range(count):
            loss = trainer.step(feed.next(), 1e-3).loss
            steps.append((loss, gradients[-1], flat(tensors) - before))
    return steps


def assert_equal_steps(found, expected):
    for (loss, gradient, update), want in zip(found, expected, strict=True):
        assert loss == pytest.approx(want[0], rel=1e-5)
        assert (gradient - want[1]).norm() < 1e-4 * want[1].norm()
        assert (update - want[2]).norm() < 1e-2 * want[2].norm()


@pytest.mark.parametrize(
    ("model", "more"),
    [
        ("llama", ""),
        pytest.param("qwen3_moe", "--tuning full", marks=slow),
        pytest.param("qwen3_5_text", "--tuning full --optimizer sgd", marks=slow),
        pytest.param("llama", "--dora --train-modules lm_head --untie", marks=slow),
        pytest.param("llama", "--optimizer muon", marks=slow),
    ],
)
@on_npu
def test_loss_gradients_and_first_steps_equal_the_cpus(inputs, tmp_path, model, more):
    line = [f"--model={inputs / model}", f"--data={inputs}/rows.jsonl", f"--out-dir={tmp_path}"]
    line += ["--seq-len=128", "--dtype=fp32", "--micro-batch-size=1", *more.split()]
    assert_equal_steps(*(first_steps(parse([*line, f"--device={d}"])) for d in ("npu", "cpu")))


@pytest.mark.slow(reason="every diffusion family")
@pytest.mark.parametrize("name", [name for name in PIPELINES if name not in SAME_OPERATORS])
def test_a_diffusion_model_trains_as_on_the_cpu(pipelines, tmp_path, name):
    """With SGD, because AdamW magnifies the rounding of gradients that are almost zero."""
    model, data = pipelines(name), tmp_path / "data"
    more = ["--resolution=32", "--dtype=fp32", "--optimizer=sgd", f"--cache-dir={tmp_path}/cache"]
    if name.endswith("-i2v"):
        write_clips(data, 2)
        more.append("--num-frames=9")
    else:
        write_pictures(data, 2, control=name == "flux-kontext")

    def steps(device):
        return first_steps(diffusion_options(model, data, *more, f"--device={device}"), 1)

    in_forks(1, lambda: assert_equal_steps(steps("npu"), steps("cpu")))


@pytest.mark.slow(reason="two more islands")
@on_npu
def test_islands_sample_evaluate_and_save(
    llama_folder, rows_file, heldout_file, pipelines, tmp_path
):
    more = *NPU, "--local-steps", "2", "--sample-prompt", "hello"
    text = flags(llama_folder, rows_file, tmp_path / "text", *more, "--tuning", "full")
    assert main([*text, "--val-data", str(heldout_file)]) == 0
    assert any("when" in row for row in metrics_of(tmp_path / "text"))
    assert list(tmp_path.glob("text/*/model*.safetensors"))
    images = [f"--model={pipelines('flux')}", f"--data={write_pictures(tmp_path / 'data')}"]
    images += ["--model-kind=diffusion", "--resolution=32", "--sample-steps=2"]
    assert main([*images, f"--out-dir={tmp_path}/images", *more]) == 0
    assert list(tmp_path.glob("images/samples/*"))


@slow
@pytest.mark.parametrize("name", ["DDP", "FSDP, full tuning"])
def test_two_ranks_agree_with_transformers_in_bf16(inputs, name):
    def train(ranks):
        finding = run_case(BY_NAME[name], inputs, ranks)
        assert finding.verdict == "ok" and finding.found.startswith("bf16"), finding
        assert torch.npu.calls["hccl"] > 0 and torch.npu.settings.device == ranks.rank
        assert os.environ["HCCL_EXEC_TIMEOUT"] == "0" and not torch.npu.settings.jit_compile

    on_two_npus(train)


@on_npu
def test_the_self_test_skips_only_what_needs_cuda():
    found = {case.name: one.found for case in CASES if (one := skipped(case, device_kind()))}
    assert found == dict.fromkeys(["8-bit AdamW", "FlashAttention 2", "Liger"], "needs CUDA")


@slow
@on_npu
def test_a_killed_island_resumes_with_the_npus_random_numbers(llama_folder, rows_file, tmp_path):
    def line(name):
        more = *NPU, "--lora-dropout", "0.3", "--local-steps", "3"
        return flags(llama_folder, rows_file, tmp_path / name, *more)

    assert island(line("whole"), keep=100) == 0
    assert island(line("broken"), kill=2) == KILLED
    assert main(line("broken")) == 0
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    assert losses(broken) == losses(whole) and last_digests(broken) == last_digests(whole)
    assert "npu" in load_file(broken / "snapshots/step-000000003/rng-0.bin")
    calls = torch.npu.calls
    assert calls["get_rng_state"] and calls["set_rng_state"] == 1
    assert calls["max_memory_allocated"] and calls["get_device_properties"]
    peaks = [row["mem_bytes"] for row in metrics_of(broken) if "mem_bytes" in row]
    assert 0 < peaks[-1] <= torch.npu.memory.peak


@slow
@on_npu
def test_a_cpu_island_leaves_the_npus_of_its_machine_alone(llama_folder, rows_file, tmp_path):
    assert main(flags(llama_folder, rows_file, tmp_path, "--local-steps", "1")) == 0
    assert not torch.npu.calls and torch.npu.settings.device is None


@slow
@on_npu
def test_the_micro_batch_size_follows_the_npus_memory(inputs, tmp_path):
    line = [f"--model={inputs}/llama", f"--data={inputs}/rows.jsonl", f"--out-dir={tmp_path}"]
    trainer = TorchTrainer(parse([*line, *NPU, "--seq-len=128", "--global-batch-size=4"]), Ranks())
    events, memory = [], torch.npu.memory
    trainer.prepare(events.append)
    assert trainer.step_metrics(1)["micro_batch"] >= 4 and events[0]["measured"] == memory.peak
    memory.total = (memory.used + memory.peak) * 0.55
    with closing(trainer.data.feed((0, 1), None)) as feed:
        assert trainer.step(feed.next(), 1e-3).applied
    assert trainer.step_metrics(1)["micro_batch"] < 4 and torch.npu.calls["empty_cache"]


@on_npu
def test_cuda_features_are_refused_before_the_first_step(llama_folder, rows_file, tmp_path, capsys):
    for more in (
        "--kernel-backend liger",
        "--attention-backend flash-attn-2",
        "--attention-backend flex",
        "--optimizer adamw-8bit",
    ):
        assert main(flags(llama_folder, rows_file, tmp_path, *NPU, *more.split())) == 64
        said = capsys.readouterr()
        assert f"{more} needs a CUDA device" in said.err and "step 1/" not in said.out
    settings._has_npu.cache_clear()
    for device in ("npu", "auto"):
        rl = "--training-mode", "rl", "--reward-function", "math", "--device", device
        line = [f"--model={llama_folder}", f"--data={rows_file}", f"--out-dir={tmp_path}", *rl]
        assert main(line) == 64
        assert "RL is not supported on Ascend NPUs" in capsys.readouterr().err


@on_npu
def test_a_wrong_kernel_is_found_before_the_model_is_loaded(rows_file, tmp_path, capsys):
    from torch_npu.kernels import faults

    device = torch.device("npu")
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        assert cpu_comparison.problem(device, dtype) is None
    for operator, name in [
        ("bmm", "causal attention"),
        ("embedding_dense_backward", "embedding"),
        ("mm", "matrix product"),
    ]:
        faults.clear()
        faults[operator] = lambda output: output.mul_(1.1)
        found = cpu_comparison.problem(device, torch.bfloat16)
        assert found.startswith(f"{name} differs"), found
    assert main(flags(tmp_path / "no model", rows_file, tmp_path, *NPU)) == 11
    assert "this NPU cannot train: matrix product differs" in capsys.readouterr().err
    faults.clear()
    faults["silu"] = lambda output: output.fill_(torch.nan)
    assert "cannot train on NPU 0: SiLU differs" in preflight.card_trouble(1, device="npu")


@on_npu
def test_the_preflight_reads_npu_smi(capsys):
    os.environ["STANDIN_NPU_USED_MB"] = "58959"
    assert preflight.card_trouble(1, device="npu") is None
    assert capsys.readouterr().out == "NPU 0: 910B3, health OK, 58959 of 65536 MB in use\n"
    os.environ["STANDIN_NPU_HEALTH"] = "Critical"
    assert preflight.card_trouble(1, device="npu") == "npu-smi reports a critical alarm for NPU 0"
    os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "1"
    assert preflight.card_trouble(1, device="npu") is None
    os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "1,0"
    assert "in ascending order" in preflight.card_trouble(1, device="npu")


def test_without_torch_npu_the_error_names_the_extra(llama_folder, rows_file, tmp_path, capsys):
    assert main(flags(llama_folder, rows_file, tmp_path, *NPU)) == 64
    said = capsys.readouterr().err
    assert "finds no NPU device" in said and "without torch_npu" in said and "[ascend]" in said


@on_npu
def test_the_stand_in_refuses_what_would_fail_on_a_real_npu():
    ones = torch.ones(2, device="npu")
    for statement, message in [
        ("ones + torch.ones(2)", "two devices"),
        ("ones.dot(torch.ones(2))", "one is on the CPU"),
        ("ones.numpy()", "can't convert npu"),
        ("ones.double()", "no float64"),
        ("ones.cuda()", "(?i)cuda|no NVIDIA driver"),
        ("torch.cuda.empty_cache()", "uses CUDA on an NPU"),
        ("torch.cuda.is_available()", "uses CUDA on an NPU"),
        ("torch.autocast('cuda')", "uses CUDA on an NPU"),
    ]:
        with pytest.raises((RuntimeError, TypeError, AssertionError), match=message):
            exec(statement, {"__name__": "yeto.example", "torch": torch, "ones": ones})
