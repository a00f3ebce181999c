# SPDX-License-Identifier: Apache-2.0
"""Checks with tiny models, whose values the simulated GPU computes. They run in one process, which
test_gpu_device.py starts."""

import gc
from pathlib import Path

import numpy as np
import pytest
import simulated_gpu
import torch
from gpu_trainer import make_groups
from shared.releases import stored_files
from simulated_gpu import counted, gpu
from torch import distributed


def check_counts_and_limit():
    with counted() as counts:
        x = torch.ones(1000, 100, device="cuda")
        assert (x.t() @ x)[0, 0].item() == 1000
    assert counts["calls"]["mm"] == 1 and counts["moved"]["mm"] == 840_000
    assert (counts["peak"], counts["resident"], counts["syncs"].total()) == (440_000, 400_000, 1)
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(gpu.total, dtype=torch.uint8, device="cuda")


def check_refusals():
    x = torch.ones(3, device="cuda")
    with pytest.raises(RuntimeError, match="device|on the CPU"):
        x + torch.ones(3)
    with pytest.raises(TypeError, match="to numpy"):
        x.numpy()
    distributed.init_process_group("nccl")
    distributed.all_reduce(x)
    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        distributed.all_reduce(torch.ones(3))
    distributed.destroy_process_group()
    x.untyped_storage().resize_(0)
    with pytest.raises(RuntimeError, match="has been released"):
        x[1:].sum()


def start_trainer(*flags):
    from yeto.learner.options import parse
    from yeto.learner.ranks import Ranks
    from yeto.rl.algorithms import load_spec
    from yeto.rl.trainers.native import NativeTrainer

    fixed = "--training-mode=rl --rl-backend=native --device=cuda --data=d --out-dir=o".split()
    tiny = stored_files("cdee151") / "model"
    options = parse([f"--model={tiny}", *fixed, *flags])
    trainer = NativeTrainer(options, Ranks(), load_spec(options))
    trainer.prepare(print)
    return trainer


def make_samples(*sizes):
    from yeto.rl.trainers.port import TrainingSample

    episodes = [one for group in make_groups(*sizes) for one in group.episodes]
    zeros = np.zeros(sizes[-1])
    return [TrainingSample(one.samples[0], zeros + 1, reference=zeros) for one in episodes]


def check_shared_prompts_in_bf16():
    """Triton's kernels do nothing here, so this also shows that a failed Liger is taken back."""
    from transformers import AutoModelForCausalLM

    trainer = start_trainer("--tuning=full", '--rl-algorithm-spec={"importance_sampling": "off"}')
    samples = make_samples(2, 8, 40, 6)
    assert not trainer._task.fused_kernels
    with counted() as counts:
        scores = trainer.forward_backward(samples)
    assert counts["tokens"] <= 2 * (40 + 8 * 5) and counts["calls"]["_flash_attention_backward"]
    tiny = stored_files("cdee151") / "model"
    plain = AutoModelForCausalLM.from_pretrained(tiny, dtype=torch.float32, use_kernels=False)
    ids = torch.from_numpy(np.stack([one.sample.ids for one in samples])).long()
    expected = plain(ids).logits[:, 39:-1].log_softmax(2).gather(2, ids[:, 40:, None])[..., 0]
    np.testing.assert_allclose([one.logprobs for one in scores], expected.detach(), atol=0.05)
    (-expected.sum()).backward()
    model = trainer.parameters()
    for name, tensor in zip(model.names, model.tensors, strict=True):
        wanted = plain.get_parameter(name).grad
        assert (tensor.grad.cpu() - wanted).norm() <= 0.05 * wanted.norm(), name


def check_offloading_changes_nothing():
    def train(offloads):
        gc.collect()
        before = gpu.used
        trainer = start_trainer("--tuning=full", "--rl-kl-coef=0.1", "--kernel-backend=native")
        arrays, mirrors = trainer.parameters().host_views()
        every, samples = list(range(len(arrays))), make_samples(1, 2, 8, 4)
        for use in 2 * [
            lambda: trainer.forward([samples[0].sample], reference=True),
            lambda: trainer.forward_backward(samples),
            lambda: trainer.optimizer_step(8, 1e-2),
            lambda: [one.cpu() for one in trainer.state_dict().optimizer.values()],
            lambda: trainer.export(Path("release"), [1, 2, 3]),
            lambda: mirrors.stage(every),
            lambda: mirrors.read_staged(every),
            lambda: mirrors.push(every),
            lambda: mirrors.refresh(every),
        ]:
            if offloads:
                trainer.free_memory()
                # Staged copies stay until another thread has read them.
                staged = sum(one.nbytes for one in mirrors._staged.values())
                assert gpu.used - before - staged < 1000
            use()
        return arrays

    np.testing.assert_equal(train(True), train(False))


def main():
    simulated_gpu.install(2e9, values=True)
    gc.freeze()
    for name, check in globals().copy().items():
        if name.startswith("check_"):
            check()
            print(f"passed: {name}")


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
