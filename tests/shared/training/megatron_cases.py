# SPDX-License-Identifier: Apache-2.0
"""What test_megatron.py checks on every rank, in a process that has Megatron-Core. Run as a script,
this is that process."""

import gc
import sys
from contextlib import closing
from dataclasses import replace
from functools import cache
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch

from shared.fork_server import serve
from shared.torch_threads import schedule_as_batch
from yeto.backends.megatron.checkpoint import Checkpoint
from yeto.backends.megatron.trainer import MegatronTrainer
from yeto.backends.torch.trainer import TorchTrainer
from yeto.errors import YetoError
from yeto.learner.cli import main
from yeto.learner.data.training import Training
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks

NOT_FOR_TORCH = ("--island-backend", "--ranks", "--dtype", "--gradient-checkpointing")
NOT_FOR_TORCH += tuple(f"--{kind}-parallel" for kind in ("tensor", "pipeline", "expert"))


def start(flags):
    options = parse(flags)
    ranks = MegatronTrainer.start_ranks(options, [])
    trainer = MegatronTrainer(options, ranks)
    trainer.prepare(lambda event: None)
    return trainer, ranks


def own_rows(model, tensors):
    """Of whole tensors by `NAME` or `NAME/PART`: the rows that this rank of `model` trains."""
    slices = dict(zip(model.names, model.slices, strict=False))
    found = {}
    for key, tensor in tensors.items():
        own = slices.get(key.partition("/")[0])
        found[key] = tensor[own.first : own.first + own.rows] if own and tensor.dim() else tensor
    return found


def expect_close(found, expected, whole, tolerance):
    """Each tensor, relative to the length of all its rows."""
    assert found.keys() == expected.keys()
    for name in found:
        assert found[name].shape == expected[name].shape, name
        apart, size = float((found[name] - expected[name]).norm()), float(whole[name].norm())
        assert apart <= tolerance * size, (name, apart, size)


def weights(trainer):
    return {name: one.clone() for name, one in trainer.state_dict().parameters.items()}


def three_steps(trainer, first):
    """From the whole tensors `first`. An odd number of sequences in a step leaves one data rank
    without data in the last pass."""
    model = trainer.parameters()
    model.assign(list(own_rows(model, first).values()))
    found = SimpleNamespace(score=trainer.score().rows["loss"], results=[])
    options, epoch = trainer.data.training.options, trainer.data.training.epoch
    options = replace(
        options, batch_examples=max(3, int(2 * options.seq_len / epoch.example_tokens))
    )
    tokens = 0 if options.micro_batch_size else options.seq_len
    trainer.data.training = Training(options, epoch, sequence_tokens=tokens, sequence_multiple=3)
    with closing(trainer.data.feed((0, 1), None)) as feed:
        for step in range(3):
            found.results.append(trainer.step(feed.next(), 2e-3))
            if step == 0:  # The moments are multiples of the gradients and of their squares.
                found.moments = {k: v.clone() for k, v in trainer.state_dict().optimizer.items()}
    found.last = weights(trainer)
    return found


@cache
def torch_steps(*flags):
    trainer = TorchTrainer(parse(flags), Ranks())
    trainer.prepare(lambda event: None)
    initial, generator = weights(trainer), torch.Generator().manual_seed(1)
    # B is zero at first, which would hide the gradient of A.
    first = {k: v + 0.02 * torch.randn(v.shape, generator=generator) for k, v in initial.items()}
    identity = list(initial), trainer.contents(), trainer.base_digest.result()
    return identity, initial, first, three_steps(trainer, first)


def same_as_torch(flags, tolerance="2e-5"):
    """Names, first values, held-out loss, and of three steps the loss, gradients and update."""
    (trainer, ranks), tolerance = start(flags), float(tolerance)
    alone = [flag for flag in flags if not flag.startswith(NOT_FOR_TORCH)]
    identity, initial, first, theirs = ranks.first(lambda: torch_steps(*alone))
    model = trainer.parameters()
    assert (model.names, trainer.contents(), trainer.base_digest.result()) == identity
    expect_close(weights(trainer), own_rows(model, initial), initial, 0)
    ours = three_steps(trainer, first)
    assert ours.score.mean == pytest.approx(theirs.score.mean, rel=tolerance / 10)
    assert ours.score.rows == theirs.score.rows
    assert ours.score.totals == pytest.approx(theirs.score.totals, rel=tolerance)
    for found, expected in zip(ours.results, theirs.results, strict=True):
        assert found.applied and found.tokens == expected.tokens
        assert found.loss == pytest.approx(expected.loss, rel=tolerance / 10)
        assert found.grad_norm == pytest.approx(expected.grad_norm, rel=tolerance)
    expect_close(ours.moments, own_rows(model, theirs.moments), theirs.moments, tolerance)
    moved = {name: one - first[name] for name, one in theirs.last.items()}
    # Adam magnifies the rounding of the smallest gradients.
    expect_close(ours.last, own_rows(model, theirs.last), moved, max(tolerance, 5e-3))
    ranks.gather(None)


def same_with_expert_kernel(flags):
    """Triton's interpreter runs the kernel, and PyTorch's island does without it."""
    from shared.models.kernel_fixtures import available
    from yeto.kernels import expert_projection
    from yeto.learner.fast_paths import FastPath
    from yeto.tasks.causal_lm import _megatron_experts

    honest, calls = _megatron_experts.install, []

    def install(*models):
        with available(FastPath.EXPERTS):
            kernels = honest(*models)
        assert kernels.uses(expert_projection.Experts)
        return kernels

    def project(*arguments, real=expert_projection.project):
        calls.append(torch.is_grad_enabled())
        return real(*arguments)

    with patch.object(_megatron_experts, "install", install):
        with patch.object(expert_projection, "project", project):
            same_as_torch(flags)
    assert calls.count(True) > 2  # The kernel's own check makes two calls.


def adapts_grouped_experts(flags):
    """Transformer Engine cannot run here, so a layer with its signature has experts 1 to 3."""
    from yeto.backends.megatron.lora import _adapt_experts

    wrapper = start(flags)[0].parameters().base.model.layers[0].mlp.experts
    wrapper.lora_B["default"].weight.data.normal_()
    layer, x = torch.nn.Module(), torch.randn(3, wrapper.in_features)
    layer.forward = lambda rows, _counts: (torch.zeros(len(rows), wrapper.out_features), None)
    mlp = SimpleNamespace(experts=SimpleNamespace(linear_fc2=layer), local_expert_indices=[1, 2, 3])
    _adapt_experts(mlp, "linear_fc2", wrapper)
    b, a, scale = wrapper.get_delta_factors("default")
    wanted = scale * (b @ a)[[1, 1, 3]] @ x[..., None]
    torch.testing.assert_close(layer(x, [2, 0, 1])[0], wanted[..., 0])


def reads_its_share(flags, most):
    """`most` is the largest share of the checkpoint's values that a rank may read for its model."""
    honest, read = Checkpoint.read_into, []

    def counted(self, target, *rest):
        read.append(target.numel())
        honest(self, target, *rest)

    no_check = patch("yeto.tasks.causal_lm.megatron.compare_with_transformers", lambda *_: 0.0)
    with patch.object(Checkpoint, "read_into", counted), no_check:
        trainer, ranks = start(flags)
    assert sum(read) <= float(most) * trainer.base.parameters
    assert sum(ranks.gather(sum(read))) >= trainer.base.parameters


def notices_a_wrong_weight(flags, name, where):
    """One rank loads a tensor of the Megatron model with the wrong sign."""
    from yeto.backends.megatron.stage import Stage

    honest = Stage.load_frozen

    def load(self):
        honest(self)
        for own, tensor in (*self.model.named_parameters(), *self.model.named_buffers()):
            if own.endswith(name) and torch.distributed.get_rank() == 1:
                tensor.neg_()

    with patch.object(Stage, "load_frozen", load), pytest.raises(YetoError, match=where):
        start(flags)


def refuses(flags, message):
    with pytest.raises(YetoError, match=message):
        start(flags)


def island(flags):
    assert main(flags) == 0


def rl_round(flags, base, folder):
    """The checks that Miles and verl must pass: against the native PyTorch trainer, and against
    plain Transformers."""
    cases = import_module("shared.rl.rl_framework_cases")
    cases.same_update(flags, base, folder)


def rl_truncates(flags, base):
    cases = import_module("shared.rl.rl_framework_cases")
    sampling = ["--rollout-top-k=40", "--rollout-top-p=0.8"]
    samples = cases.samples_of(cases.make_round())
    whole = cases.native(base, *cases.RECIPE, *sampling, stirred=False).trainer.forward(samples)
    with cases.framework(base, [*flags, *sampling]) as (trainer, _):
        for found, expected in zip(trainer.forward(samples), whole, strict=True):
            assert (found.truncated > found.logprobs).all()
            np.testing.assert_allclose(found.truncated, expected.truncated, atol=5e-5)


def rl_unusual_steps(flags, base):
    """A step that is not finite, and what islands in strict mode do with gradients."""
    cases = import_module("shared.rl.rl_framework_cases")
    with cases.framework(base, [*flags, "--rl-kl-coef", 0]) as (trainer, _):
        sample, tensors = cases.samples_of(cases.make_round())[0], trainer.parameters().tensors
        before = [tensor.detach().clone() for tensor in tensors]

        def accumulate(advantage):
            trainer.forward_backward([cases.TrainingSample(sample, np.full(3, advantage))])

        accumulate(np.nan)
        assert not trainer.optimizer_step(1.0, 0.01).applied
        assert all(map(torch.equal, tensors, before))
        accumulate(1.0)
        norm = trainer.optimizer_step(1.0, 0.0).grad_norm
        accumulate(2.0)
        arrays = [np.zeros(one.shape, np.float32) for one in tensors]
        trainer.read_gradients(arrays, 0.25)
        trainer.forward_backward([cases.weightless_sample()])
        trainer.write_gradients(arrays, 6.0)
        assert trainer.optimizer_step(2.0, 0.01).grad_norm == pytest.approx(1.5 * norm, rel=1e-4)


def reset():
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    from megatron.core import parallel_state
    from megatron.core.models.common import embeddings

    # Each process group that is still referenced keeps threads that wake up all the time.
    parallel_state.destroy_model_parallel()
    embeddings.RotaryEmbedding.forward.cache_clear()
    embeddings.YarnRotaryEmbedding.forward.cache_clear()
    gc.collect()
    torch.use_deterministic_algorithms(False)


def _import_cases():
    """Also what the libraries put off until the first use, since each case would repeat it."""
    from transformers import AutoTokenizer, PreTrainedTokenizerFast  # noqa: F401
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    MegatronTrainer.import_libraries(parse(["--model=m", "--data=d", "--out-dir=o"]))
    import_module("yeto.backends.megatron.masters")._ROUND_VALUES = 3000  # Large tensors are cut.
    for module in ("peft", "yeto.learner.island", "shared.rl.rl_framework_cases"):
        import_module(module)
    for family in ("llama", "qwen3", "qwen3_moe", "deepseek_v3"):
        import_module(f"transformers.models.{family}.modeling_{family}")
    get_checkpoint_conversion_mapping("llama")
    return sys.modules[__name__]


if __name__ == "__main__":
    schedule_as_batch()
    serve(_import_cases)
