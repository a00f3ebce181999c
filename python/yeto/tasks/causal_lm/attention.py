# SPDX-License-Identifier: Apache-2.0
"""Attention that never crosses a row, registered with transformers' attention interface.

Where the library would hand an L×L matrix to every layer, `RowMask` says where rows begin and how
far they look back. On CUDA all rows are then one call of a variable-length kernel; where that does
not apply, and for long rows that cuDNN computes faster, each row is a call of its own. `choose`
gives a model the first attention that is right.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import torch

from yeto.backends.torch._context_parallel import TokenSplit
from yeto.errors import YetoError, first_line
from yeto.kernels import cudnn_attention, flash_attention, plan
from yeto.kernels.attention import Attention, Kernel, LongAttention, row_by_row
from yeto.kernels.check import Comparison
from yeto.kernels.operation import Operation, compute_dtype
from yeto.kernels.plan import KernelPlan, Recorder, plan_of
from yeto.kernels.recurrent import Recurrent
from yeto.kernels.rows import Ends, current, lengths, offsets, rows
from yeto.learner.fast_paths import FastPath, is_on
from yeto.learner.log import log
from yeto.tasks.causal_lm import _split_rows, _tuning, expert_forward, linear_attention, prefixes
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.packing_check import PackingCheck, Problem, Run
from yeto.tasks.vision.masks import Span, attend_within_images

__all__ = ["OWN", "RowMask", "Run", "check_backend", "choose", "report", "rows", "scales_by_place"]

OWN = "yeto_rows"
_MASKED = "yeto_masked"  # Our kernels with the library's masks, for models that edit their masks.
_FLEX = "flex_attention"

_rejected: dict[str, Problem] = {}  # Why the last `choose` passed over these attentions.


@dataclass(frozen=True)
class RowMask:
    """Row k is [cu_seqlens[k], cu_seqlens[k + 1]); a token sees itself and the `window - 1` tokens
    of its row before it, or all of them. With `shared`, the layers get only the tokens it keeps.
    A token in one of the `images` also sees the rest of that image. With a `split`, the layers get
    only this rank's part of the tokens."""

    cu_seqlens: tuple[int, ...]
    window: int | None
    shared: prefixes.SharedPrefixes | None = None
    images: tuple[Span, ...] = ()
    split: TokenSplit | None = None

    def __getitem__(self, index: tuple[slice, ...]) -> "RowMask":
        """Gemma 4 slices its masks to the queries that it keeps, which in training are all."""
        if any(part not in (slice(None), slice(0, None)) for part in index):
            raise TypeError("a mask of rows cannot be sliced")
        return self


@dataclass(frozen=True)
class VarlenRows:
    """A `RowMask` for compiled layers."""

    starts: torch.Tensor  # As `offsets` gives them.
    longest: int
    window: int | None


def _mask(**arguments: Any) -> Any:
    """The library's hook that makes the masks of a forward pass."""
    from transformers.masking_utils import sdpa_mask

    ends = current.get()
    if ends is None:  # somebody else's pass, such as generation with a cache
        return sdpa_mask(**arguments)
    size = arguments.get("local_size")
    if size and size == getattr(arguments.get("config"), "attention_chunk_size", None):
        # Attention does not cross a chunk, so each chunk is like a row.
        starts = [start for begin, end in pairwise(ends) for start in range(begin, end, size)]
        ends, size = (*starts, ends[-1]), None
    return RowMask(ends, size, prefixes.current.get(), split=_split_rows.current.get())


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
    inputs = tuple(tensor.to(compute_dtype(tensor)) for tensor in (query, key, value))
    if isinstance(attention_mask, VarlenRows):
        starts, longest = attention_mask.starts, attention_mask.longest
        layout = (starts, starts, longest, longest)
        inputs += () if kernel.sinks is None else (kernel.sinks,)
        return flash_attention.in_layout(inputs, layout, scale, attention_mask.window), None
    if not isinstance(attention_mask, RowMask):
        # The compiler cannot read a context variable, and its rows are never split.
        if not torch.compiler.is_compiling() and _split_rows.current.get():
            raise ValueError("the model makes its own attention masks")
        causal = attention_mask is None and query.shape[2] > 1
        out = kernel(inputs[0], inputs[1], inputs[2], attention_mask, causal)
        return out.transpose(1, 2).contiguous(), None
    heads = query.shape[1]
    if split := attention_mask.split:
        by_heads = (split.by_heads(one[0].transpose(0, 1), heads) for one in inputs)
        inputs = tuple(one.transpose(0, 1)[None] for one in by_heads)
        if kernel.sinks is not None:
            kernel = replace(kernel, sinks=split.of_own_heads(kernel.sinks))
    if shared := attention_mask.shared:
        inputs = (inputs[0], shared.spread(inputs[1]), shared.spread(inputs[2]))
    out = _causal(kernel, inputs, attention_mask, plan_of(module))
    if split:
        return split.by_tokens(out[0], heads)[None].contiguous(), None
    if images := attention_mask.images:
        out = attend_within_images(kernel, inputs, out, images, attention_mask.window)
    return out, None


def _causal(
    kernel: Kernel, inputs: tuple[torch.Tensor, ...], mask: RowMask, kernels: KernelPlan
) -> torch.Tensor:
    """With shared prefixes, there are keys and values for all tokens and queries for kept ones."""
    ends, window, shared = mask.cu_seqlens, mask.window, mask.shared
    kernels = plan.PLAIN if kernel.dropout else kernels
    operation = Attention.of(kernel, inputs, window)
    fused = kernels.kernel(operation)
    sinks = () if kernel.sinks is None else (kernel.sinks,)
    if shared and fused:
        return fused(replace(operation, query_ends=shared.kept_ends), ends, *inputs, *sinks)
    if shared:
        inputs = (shared.spread(inputs[0]), *inputs[1:])

    def compute(ends: Ends, *heads: torch.Tensor) -> torch.Tensor:
        if fused:
            return fused(operation, ends, *heads, *sinks)
        return row_by_row(kernel, heads, ends, window)

    long = LongAttention(**vars(operation))
    for_long = kernels.kernel(long) if window is None else None
    if for_long and max(lengths(ends)) >= cudnn_attention.LONG_ROW:
        out = cudnn_attention.by_length(inputs, ends, partial(for_long, long), compute)
    else:
        out = compute(ends, *inputs)
    return shared.select(out) if shared else out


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
    wanted = _FLEX if flag == "flex" and is_on(FastPath.COMPILE) else OWN  # It is compiled.
    names = [wanted, OWN, _MASKED if stock == "eager" else stock, "eager"]
    hook = decoder_of(model).register_forward_pre_hook(_row_keywords(model), with_kwargs=True)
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
    if model.config._attn_implementation != OWN:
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
        if other == _FLEX:
            log.warning(f"attention {other} is not used: {problem}")
        else:
            log.info(f"attention {other} does not fit this model: {problem}")
    name, kernels = model.config._attn_implementation, plan_of(model)
    log.info(f"attention: {name}" + (f" ({', '.join(kernels.names)})" if kernels.names else ""))
    kernels.report(device)
    linear_attention.warn_if_slow(kernels, device)


def _row_keywords(model: Any) -> Callable[..., Any]:
    """A hook that gives the decoder the rows' ends, in the library's keywords and in ours."""
    decoder = decoder_of(model)
    if inspect.getfullargspec(inspect.unwrap(decoder.forward)).varkw is None:
        return lambda *_: None
    recurrent = linear_attention.install(decoder)

    def add(module: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        ends, more = current.get(), dict[str, Any]()
        if ends is not None and recurrent:
            more = {linear_attention.ROWS: ends, linear_attention.SHARED: prefixes.current.get()}
            more[linear_attention.PLAN] = plan_of(module)
            if split := _split_rows.current.get():
                more[linear_attention.SPLIT] = split
        if ends is not None and len(ends) > 2 and kwargs.get("position_ids") is not None:
            starts, longest = offsets(ends, 1, kwargs["position_ids"].device), max(lengths(ends))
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

    for name, mask in ((OWN, _mask), (_MASKED, eager_mask)):
        AttentionInterface.register(name, attend)
        AttentionMaskInterface.register(name, mask)
