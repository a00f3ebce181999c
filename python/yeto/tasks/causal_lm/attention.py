# SPDX-License-Identifier: Apache-2.0
"""Gives a model the first attention that is right, and Transformers' layers the rows of a pass.

The decoder block comes first. Other families keep their layers, and call our attention through
Transformers' registry. Where the library would hand them an L×L matrix, they get a `RowMask`.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import torch

from yeto.decoder import linear_attention, stack
from yeto.decoder.attention import attend_rows, in_compute_dtype, with_whole_keys
from yeto.decoder.layout import Layout, current
from yeto.decoder.stack import BLOCK
from yeto.errors import YetoError, first_line
from yeto.kernels import plan
from yeto.kernels.attention import Attention, Kernel
from yeto.kernels.check import Comparison
from yeto.kernels.operation import Operation
from yeto.kernels.plan import KernelPlan, Recorder, plan_of
from yeto.kernels.recurrent import Recurrent
from yeto.learner.fast_paths import FastPath, is_on
from yeto.learner.log import log
from yeto.tasks.causal_lm import _tuning, expert_forward
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.packing_check import PackingCheck, Problem, Run
from yeto.tasks.vision.masks import Span, attend_within_images

OWN = "yeto_rows"
_MASKED = "yeto_masked"  # Our kernels with the library's masks, for models that edit their masks.
_FLEX = "flex_attention"

_rejected: dict[str, Problem] = {}  # Why the last `choose` passed over these attentions.


@dataclass(frozen=True)
class RowMask:
    """A token sees itself and the `window - 1` tokens of its row before it, or all of them. A token
    in one of the `images` also sees the rest of that image."""

    layout: Layout
    window: int | None
    images: tuple[Span, ...] = ()

    def __getitem__(self, index: tuple[slice, ...]) -> "RowMask":
        """Gemma 4 slices its masks to the queries that it keeps, which in training are all."""
        if any(part not in (slice(None), slice(0, None)) for part in index):
            raise TypeError("a mask of rows cannot be sliced")
        return self


def is_own(model: Any) -> bool:
    """Whether the model's attention takes a `Layout`."""
    return model.config._attn_implementation in (BLOCK, OWN)


def _mask(**arguments: Any) -> Any:
    """The library's hook that makes the masks of a forward pass."""
    from transformers.masking_utils import sdpa_mask

    layout = current.get()
    if layout is None:  # somebody else's pass, such as generation with a cache
        return sdpa_mask(**arguments)
    size = arguments.get("local_size")
    if size and size == getattr(arguments.get("config"), "attention_chunk_size", None):
        if layout.shared or layout.split:
            raise ValueError("attention in chunks needs whole rows")
        # Attention does not cross a chunk, so each chunk is like a row.
        ends = layout.ends
        starts = [start for begin, end in pairwise(ends) for start in range(begin, end, size)]
        device, sequences = layout.offsets.keys.device, arguments["batch_size"]
        return RowMask(Layout.of((*starts, ends[-1]), device, sequences), None)
    return RowMask(layout, size)


def attend(
    module: Any,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    attention_mask: Any,
    scaling: float | None = None,
    dropout: float = 0.0,
    **more: Any,
) -> tuple[torch.Tensor, None]:
    """The library's hook for the attention of one layer: [batch, heads, length, width] in,
    [batch, length, heads, width] out."""
    if more.get("position_bias") is not None:
        raise ValueError("attention with a learned position bias")
    scale = query.shape[-1] ** -0.5 if scaling is None else scaling
    kernel = Kernel(scale, dropout, more.get("softcap"), more.get("s_aux"))
    inputs = in_compute_dtype((query, key, value))
    if isinstance(attention_mask, RowMask):
        layout, window = attention_mask.layout, attention_mask.window
        out = attend_rows(module, kernel, inputs, layout, window)
        if images := attention_mask.images:
            out = attend_within_images(kernel, with_whole_keys(inputs, layout), out, images, window)
        return out, None
    # The compiler cannot read a context variable, and its rows are never split.
    if not torch.compiler.is_compiling() and (rows := current.get()) and rows.split:
        raise ValueError("the model makes its own attention masks")
    causal = attention_mask is None and query.shape[2] > 1
    out = kernel(inputs[0], inputs[1], inputs[2], attention_mask, causal)
    return out.transpose(1, 2).contiguous(), None


def choose(
    model: Any,
    flag: str,
    device: torch.device,
    run: Run | None = None,
    dtype: torch.dtype | None = None,
    checks: PassedChecks | None = None,
) -> bool:
    """Gives the model its `KernelPlan`, and the attention that `--attention-backend` names or else
    the next one that passes `PackingCheck`. Returns whether rows can be packed with it. `report`
    logs the choices.

    `run` calls what passes data through a model that ranks share. `dtype` is the precision that the
    model computes in, if its parameters have another one. Raises what `check_backend` raises.
    """
    dtype = dtype or model.dtype
    check_backend(flag, device, dtype)
    _register()
    prepare_kernels()
    stock = model.config._attn_implementation
    decoder = decoder_of(model)
    hook = decoder.register_forward_pre_hook(_row_keywords(decoder), with_kwargs=True)
    if flag == "flex" and is_on(FastPath.COMPILE):  # It is compiled.
        wanted = _FLEX
    else:
        wanted = BLOCK if stack.install(decoder) else OWN
    names = [wanted, OWN, _MASKED if stock == "eager" else stock, "eager"]
    check = PackingCheck(model, device, dtype, run or (lambda call: call()))
    packs = True

    def packs_as_wanted() -> bool:
        nonlocal packs
        _set(model, "eager")
        check.take_reference()
        packs = not scales_by_place(model) and _settle(model, names, check.packed_problem)
        if not (packs or _settle(model, names, check.padded_problem)):
            hook.remove()  # That leaves the reference itself, because "eager" was tried last.
            _without(kernels, Recurrent).attach(model)
        return packs and not _rejected

    training = model.training
    model.eval()
    try:
        operations = _operations(model, check)
        operations += expert_forward.operations(model, dtype)
        kernels = plan.choose(operations, device, flag, _tuning.pass_rows)
        kernels.attach(model)
        _rejected.clear()
        name = f"packing with {wanted} and {kernels.names}"
        if (checks or PassedChecks()).passes(name, packs_as_wanted):
            _set(model, wanted)
    finally:
        model.train(training)
    if not is_own(model):
        _without(plan_of(model), Attention).attach(model)
    return packs


def _operations(model: Any, check: PackingCheck) -> list[Operation]:
    """Those of the attention and recurrent layers. Only a pass shows them for every family."""
    recorder = Recorder()
    recorder.attach(model)
    _settle(model, [OWN, "eager"], check.shortest_pass)
    return [one for one in recorder.operations if isinstance(one, Attention | Recurrent)]


def _without(kernels: KernelPlan, kind: type) -> KernelPlan:
    return KernelPlan(tuple(one for one in kernels.choices if not isinstance(one.operation, kind)))


def _settle(model: Any, names: list[str], find_problem: Callable[[], Problem | None]) -> bool:
    """Gives the model the first of `names` that has no problem. False if all have one."""
    _rejected.clear()
    for name in dict.fromkeys(names):
        problem = _try(model, name, find_problem)
        if problem is None:
            return True
        _rejected[name] = problem
        if isinstance(problem, Comparison):
            log.warning(f"attention {name} is not used: {problem}")
    return False


def _set(model: Any, name: str) -> None:
    """The towers of a multimodal model keep their attention, since they may refuse this one."""
    config = model.config
    text = [key for key in config.sub_configs if getattr(config, key) is config.get_text_config()]
    model.set_attn_implementation(dict.fromkeys(["", *text], name) if text else name)


def scales_by_place(model: Any) -> bool:
    """Whether queries are scaled by their place in the sequence and not in their row. Llama 4 does
    this from token 8192 on, so a short check cannot see it."""
    return bool(getattr(model.config.get_text_config(), "attn_temperature_tuning", False))


def _try(model: Any, name: str, find_problem: Callable[[], Problem | None]) -> Problem | None:
    try:
        _set(model, name)
        if model.config._attn_implementation != name:
            return "the model has its own attention code"
        return find_problem()
    except Exception as error:  # The model's code and this attention do not fit together.
        return f"{type(error).__name__}: {first_line(error)}"


def report(model: Any, device: torch.device) -> None:
    """Logs what `choose` has just given the model, and why not an earlier choice."""
    for other, problem in _rejected.items():
        if isinstance(problem, Comparison):  # `_settle` has warned.
            continue
        if other in (_FLEX, BLOCK):
            log.warning(f"attention {other} is not used: {problem}")
        else:
            log.info(f"attention {other} does not fit this model: {problem}")
    name, kernels = model.config._attn_implementation, plan_of(model)
    if name == BLOCK:
        log.info("layers: Yeto's decoder block")
        name = OWN
    log.info(f"attention: {name}" + (f" ({', '.join(kernels.names)})" if kernels.names else ""))
    kernels.report(device)
    linear_attention.warn_if_slow(kernels, device)


def _row_keywords(decoder: Any) -> Callable[..., Any]:
    """A hook that gives the decoder the rows' ends, in the library's keywords and in ours."""
    if inspect.getfullargspec(inspect.unwrap(decoder.forward)).varkw is None:
        return lambda *_: None
    recurrent = linear_attention.install(decoder)

    def add(module: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        if (layout := current.get()) is None:
            return args, kwargs
        more = linear_attention.keywords(module, layout) if recurrent else {}
        if len(layout.ends) > 2 and kwargs.get("position_ids") is not None:
            starts, longest = layout.offsets.keys, layout.offsets.longest_keys
            more.update(cu_seq_lens_q=starts, cu_seq_lens_k=starts)
            more.update(max_length_q=longest, max_length_k=longest)
        return args, kwargs | more

    return add


def check_backend(flag: str, device: torch.device, dtype: torch.dtype) -> None:
    """Raises YetoError (E_CONFLICT) for an `--attention-backend` that no model could use here."""
    if flag == "flash-attn-2" and (device.type != "cuda" or dtype == torch.float32):
        needs = "a CUDA device and --dtype bf16 or fp16"
    elif flag == "flex" and device.type != "cuda":
        needs = "a CUDA device"
    else:
        return
    raise YetoError(
        "E_CONFLICT",
        f"--attention-backend {flag} needs {needs}",
        f"device {device.type}, {str(dtype).removeprefix('torch.')}",
        "use --attention-backend sdpa, which works everywhere",
    )


def prepare_kernels() -> None:
    """cuDNN builds a plan for each new shape, so it gets only what `cudnn_attention` gives it."""
    torch.backends.cuda.enable_cudnn_sdp(False)


def _register() -> None:
    from transformers import AttentionInterface
    from transformers.masking_utils import AttentionMaskInterface, eager_mask

    for name, mask in ((BLOCK, _mask), (OWN, _mask), (_MASKED, eager_mask)):
        AttentionInterface.register(name, attend)
        AttentionMaskInterface.register(name, mask)
