# SPDX-License-Identifier: Apache-2.0
"""Liger's Triton kernels for norms, rotary embedding and gated layers (Hsu and others, 2024).

The decoder block calls them itself. Other families are changed by Liger, and then compared as a
whole. The loss stays ours, which makes logits for targets only, and gets Liger's softmax.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import MethodType
from typing import Any

import torch

from yeto.backends.torch._lora_products import Recomputed
from yeto.backends.torch.model import TrainableModel
from yeto.decoder import linear, stack
from yeto.errors import YetoError, first_line, install_hint
from yeto.kernels.check import Comparison, as_rows, worst
from yeto.kernels.norms import GatedNorm, Layers, Norm
from yeto.kernels.plan import PLAIN, KernelPlan, choose
from yeto.kernels.rotary import Rotary
from yeto.kernels.swiglu import SwiGlu
from yeto.learner.fast_paths import FastPath, claim, is_on
from yeto.learner.log import log
from yeto.learner.ranks import Ranks
from yeto.tasks.causal_lm import expert_forward
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.loss import Batch, TargetLoss
from yeto.tasks.causal_lm.packing_check import (
    evaluating,
    jittered_embeddings,
    model_tolerance,
    watched_embeddings,
)

_WAY_OUT = "use --kernel-backend native"
_NEEDS = "Liger needs the package liger-kernel and a C compiler"
_PROBE_TEXT = (
    "The train left the station early in the morning, and by noon it had reached the coast. Most "
    "of the passengers were on their way to the market, where they hoped to buy fresh fish. If a "
    "ticket costs 12 dollars, then three tickets cost 36 dollars."
)

claim(FastPath.LIGER, __name__)


def enable(
    model: Any,
    loss: TargetLoss,
    dtype: torch.dtype,
    flag: str,
    ranks: Ranks,
    probe: Batch,
) -> KernelPlan:
    """Gives a Transformers model Liger's kernels if --kernel-backend `flag` allows it and they
    leave states and gradients as they were. Otherwise the model is unchanged. Returns these
    choices. All ranks call this.

    With the flag "liger" it raises YetoError instead of doing without: E_CONFLICT without CUDA,
    E_SETUP if the package does not work, E_MODEL if it cannot compute this model.
    """
    device = probe.ids.device
    if flag == "native" or (flag == "auto" and device.type != "cuda") or not is_on(FastPath.LIGER):
        return PLAIN
    _check_device(device)
    # A rank that failed inside a sharded pass would leave the others waiting.
    problem = next(filter(None, ranks.gather(_setup_problem(device))), None)
    hint = install_hint("a100-liger")
    if problem and flag == "liger":
        raise YetoError("E_SETUP", _NEEDS, problem, hint)
    if problem and problem.startswith(ModuleNotFoundError.__name__):
        log.warning(f"training is slower without Liger; to install it: {hint}")
    if stack.is_in_use(decoder := decoder_of(model)) and not problem:
        kernels = choose(stack.operations(decoder, dtype).values(), device)
        stack.bind(decoder, kernels, dtype)
    else:
        kernels = _for_whole_model(model, loss, dtype, probe, problem)
    if is_used(kernels):
        kernels += loss.fuse_softmax(dtype, device)
        log.info("fused kernels: Liger")
    elif flag == "liger":
        reason = next(one.trials[0].reason for one in kernels.choices if not one.taken)
        what = f"Liger cannot compute this model: {reason}"
        raise YetoError("E_MODEL", what, model.config.model_type, _WAY_OUT)
    kernels.report(device)
    return kernels


def is_used(kernels: KernelPlan) -> bool:
    """Whether the layers keep as few activations as they do with all of Liger's kernels."""
    of_block = (one.taken for kind in (Norm, SwiGlu) for one in kernels.of(kind))
    return kernels.uses(Layers) or (kernels.uses(Rotary) and all(of_block))


def _for_whole_model(
    model: Any, loss: TargetLoss, dtype: torch.dtype, probe: Batch, problem: str | None
) -> KernelPlan:
    """`problem` says why the package does not work."""
    of_norms = PLAIN

    def trial() -> Comparison:
        nonlocal of_norms
        if problem:
            raise RuntimeError(f"{_NEEDS} ({problem})")
        found, of_norms = _patch_and_compare(model, loss, dtype, probe)
        return found

    obstacle = None if problem else _model_obstacle(model)
    if problem and problem.startswith(ModuleNotFoundError.__name__):
        obstacle = problem
    kernels = choose([Layers(dtype, (), trial, obstacle)], probe.ids.device)
    return kernels + of_norms if kernels.uses(Layers) else kernels


def text_probe(tokenizer: Any, device: torch.device) -> Batch:
    """A probe for `enable`. It must be ordinary text: on arbitrary tokens, rounding in bf16 alone
    changes a pretrained model's gradient so much that the check would show little."""
    ids = torch.tensor(tokenizer(_PROBE_TEXT).input_ids, device=device)
    count = len(ids) - 1
    return Batch(ids[None, :-1], torch.arange(count, device=device), ids[1:], count, ())


def switch(adapted: TrainableModel, loss: TargetLoss, probe: Batch) -> KernelPlan:
    """As `enable` with the flag "liger"."""
    return enable(adapted.base, loss, adapted.dtype, "liger", Ranks(), probe)


def _check_device(device: torch.device) -> None:
    if device.type != "cuda":
        what = "--kernel-backend liger needs a CUDA device"
        raise YetoError("E_CONFLICT", what, f"device {device.type}", _WAY_OUT)


def _setup_problem(device: torch.device) -> str | None:
    logging.getLogger("liger_kernel").setLevel(logging.ERROR)  # It lists other vendors' kernels.
    try:
        from liger_kernel.transformers import LigerRMSNorm, monkey_patch  # noqa: F401

        LigerRMSNorm(64).to(device)(torch.ones(1, 64, device=device))
    except Exception as error:  # Compilers raise all kinds.
        return f"{type(error).__name__}: {first_line(error)}"
    return None


def _model_obstacle(model: Any) -> str | None:
    from liger_kernel.transformers import monkey_patch

    is_known = model.config.model_type in monkey_patch.MODEL_TYPE_TO_APPLY_LIGER_FN
    return None if is_known else "it has no kernels for this model type"


def _patch_and_compare(
    model: Any, loss: TargetLoss, dtype: torch.dtype, probe: Batch
) -> tuple[Comparison, KernelPlan]:
    """Also returns the plan of the norms. Unless the comparison passes, the model is unchanged."""
    expected = _results(model, loss, probe)
    with jittered_embeddings(model, dtype):
        jittered = _results(model, loss, probe)
    with _undone_on_error(model) as undo:
        _patch(model)
        kernels = _choose_norms(model, dtype, probe.ids.device)
        tolerance = model_tolerance(model, dtype)
        found = worst(
            tolerance.compare(name, rows, expected[name], jittered[name])
            for name, rows in _results(model, loss, probe).items()
        )
        if not found.passed:
            undo()
    return found, kernels


def _choose_norms(model: Any, dtype: torch.dtype, device: torch.device) -> KernelPlan:
    """The model's comparison has too few tokens for the kernels that large passes get."""
    operations: dict[Any, Norm | GatedNorm] = {}
    for norm in model.modules():
        is_gated = type(norm).__name__.endswith("RMSNormGated")
        if is_gated and getattr(norm, "activation", None) == "silu":
            operations[norm] = GatedNorm.of(len(norm.weight), dtype, norm.variance_epsilon)
        elif hasattr(norm, "row_mode") and getattr(norm, "weight", None) is not None:
            settings = norm.variance_epsilon, norm.offset, norm.casting_mode == "gemma"
            operations[norm] = Norm.of(len(norm.weight), dtype, *settings)
    kernels = choose(operations.values(), device)
    for norm, operation in operations.items():
        if not kernels.kernel(operation):
            vars(norm).pop("forward", None)
        elif isinstance(operation, GatedNorm):
            norm.forward = partial(_with_weight, norm, kernels.bound(operation))
    return kernels


def _with_weight(norm: Any, kernel: Callable[..., torch.Tensor], *inputs: Any) -> torch.Tensor:
    return kernel(norm.weight, *inputs)


def _patch(model: Any) -> None:
    from liger_kernel.transformers import monkey_patch

    # The entry that Transformers' Trainer uses too. `layer_norm` would replace PyTorch's class.
    monkey_patch._apply_liger_kernel_to_instance(
        model, cross_entropy=False, fused_linear_cross_entropy=False, layer_norm=False
    )
    _recompute_gated_products(model)
    expert_forward.install(model)  # Liger's kernel for experts waits for the GPU in each layer.


def _recompute_gated_products(model: Any) -> None:
    """The input of an adapted down projection is a sixth of what a layer would keep."""
    from liger_kernel.ops import LigerSiLUMulFunction
    from liger_kernel.transformers.swiglu import LigerQwen3MoeSwiGLUMLP, LigerSwiGLUMLP

    from yeto.backends.torch.lora import LoraLinear

    def forward(mlp: Any, x: torch.Tensor) -> torch.Tensor:
        source = Recomputed(LigerSiLUMulFunction.apply, (mlp.gate_proj(x), mlp.up_proj(x)))
        return linear.from_source(mlp.down_proj, source)

    plain = LigerSwiGLUMLP.forward, LigerQwen3MoeSwiGLUMLP.forward
    for layer in model.modules():
        if type(layer).__name__ == "Qwen3VLTextMLP":  # Liger leaves it out, unlike Qwen3's.
            layer.forward = MethodType(LigerSwiGLUMLP.forward, layer)
        is_plain = getattr(layer.forward, "__func__", None) in plain
        if is_plain and isinstance(layer.down_proj, LoraLinear) and is_on(FastPath.LORA):
            layer.forward = MethodType(forward, layer)


@contextmanager
def _undone_on_error(model: Any) -> Iterator[Callable[[], None]]:
    """Liger changes the layers and the modules that define them. Their classes always come back,
    so that models which are built later are unchanged. It yields what undoes the rest."""
    homes = {type(layer).__module__ for layer in model.modules()}
    spaces = [vars(sys.modules[home]) for home in homes if home.startswith("transformers.models.")]
    spaces += [space for layer in model.modules() for space in (vars(layer), layer._modules)]
    saved = [(space, dict(space)) for space in spaces]

    def undo() -> None:
        for space, old in saved:
            space.clear()
            space.update(old)

    try:
        yield undo
    except BaseException:
        undo()
        raise
    for space, old in saved:
        space.update({name: value for name, value in old.items() if isinstance(value, type)})


def _results(model: Any, loss: TargetLoss, probe: Batch) -> dict[str, torch.Tensor]:
    """Each is [rows, values]. The gradients are those of the embedded tokens, which have passed
    every kernel, and of the adapters and norms that this rank holds whole. Those of experts or a
    model may not fit."""
    small = [
        one
        for name, one in model.named_parameters()
        if type(one) is torch.nn.Parameter and one.requires_grad
        if one.dim() == 1 or (".lora_" in name and ".experts." not in name)
    ]
    states: list[torch.Tensor] = []
    watch = decoder_of(model).register_forward_hook(lambda _m, _in, out: states.append(out[0]))
    with watch, evaluating(model), watched_embeddings(model) as embedded:
        parts = torch.autograd.grad(loss(probe), [*embedded, *small], materialize_grads=True)
    return {
        "a hidden state": as_rows(states[0].detach(), 1),
        "a token's gradient": as_rows(parts[0], 1),
        "the whole gradient": torch.cat([part.flatten().float() for part in parts])[None],
    }
