# SPDX-License-Identifier: Apache-2.0
"""Attention that never crosses a row, registered with transformers' attention interface.

Where the library would hand an L×L matrix to every layer, `RowMask` says where rows begin and how
far they look back. On CUDA all rows are then one call of a variable-length kernel; where that does
not apply, and for long rows that cuDNN computes faster, each row is a call of its own. `choose`
gives a model the first attention that is right.
"""

import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from importlib.util import find_spec
from itertools import pairwise
from typing import Any

import torch

from yeto.backends.torch._context_parallel import TokenSplit
from yeto.backends.torch.cuda import linear_attention_problem
from yeto.errors import YetoError, first_line, install_hint
from yeto.learner.fast_paths import FastPath, is_on
from yeto.learner.log import log
from yeto.tasks.causal_lm import (
    _cudnn_attention,
    _flash_attention,
    _split_rows,
    kernel_check,
    linear_attention,
    prefixes,
)
from yeto.tasks.causal_lm._passed_checks import PassedChecks
from yeto.tasks.causal_lm.attention_kernels import VARLEN, Kernel
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.kernel_check import Sample
from yeto.tasks.causal_lm.packing_check import PackingCheck, Run
from yeto.tasks.causal_lm.rows import Ends, current, lengths, offsets, rows
from yeto.tasks.vision.masks import Span, attend_within_images

__all__ = ["OWN", "RowMask", "Run", "check_backend", "choose", "report", "rows", "scales_by_place"]

OWN = "yeto_rows"
_ROW_BY_ROW = "yeto_row_by_row"  # The same without the variable-length kernel.
BY_ROWS = (OWN, _ROW_BY_ROW)
_MASKED = "yeto_masked"  # Our kernels with the library's masks, for models that edit their masks.
_FLEX = "flex_attention"
_CHECKED_WINDOW = 5
_CHECKED_QUERIES = (0, 139, 140, 170)  # The ends of the queries that `kernel_check.ENDS` keep.

_rejected: dict[str, str] = {}  # Why the last `choose` passed over these attentions.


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
    varlen: bool = True,
    **more: Any,
) -> tuple[torch.Tensor, None]:
    """The library's hook for the attention of one layer: [batch, heads, length, width] in,
    [batch, length, heads, width] out."""
    if more.get("position_bias") is not None:
        raise ValueError("attention with a learned position bias")
    scale = query.shape[-1] ** -0.5 if scaling is None else scaling
    kernel = Kernel(scale, dropout, more.get("softcap"), more.get("s_aux"))
    inputs: tuple[torch.Tensor, ...] = (query, key, value)
    device = query.device.type
    if torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device):
        inputs = tuple(tensor.to(torch.get_autocast_dtype(device)) for tensor in inputs)
    if isinstance(attention_mask, VarlenRows):
        starts, longest = attention_mask.starts, attention_mask.longest
        layout = (starts, starts, longest, longest)
        return kernel.varlen_attention(inputs, layout, attention_mask.window), None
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
    out = _causal(kernel, inputs, attention_mask, varlen)
    if split:
        return split.by_tokens(out[0], heads)[None].contiguous(), None
    if images := attention_mask.images:
        out = attend_within_images(kernel, inputs, out, images, attention_mask.window)
    return out, None


def _causal(
    kernel: Kernel, inputs: tuple[torch.Tensor, ...], mask: RowMask, varlen: bool
) -> torch.Tensor:
    """With shared prefixes, there are keys and values for all tokens and queries for kept ones."""
    ends, window = mask.cu_seqlens, mask.window
    shared, windowed = mask.shared, window is not None
    if shared:
        if varlen and (flash := _with_flash(kernel, inputs, windowed, _CHECKED_QUERIES)):
            return flash.varlen(inputs, ends, window, shared.kept_ends)
        inputs = (shared.spread(inputs[0]), *inputs[1:])
    compute = partial(_row_by_row, kernel, window=window)
    if varlen and (flash := _with_flash(kernel, inputs, windowed)):
        kernel_check.used.add(_flash_attention.PACKAGE if flash.uses_package else VARLEN)
        compute = partial(flash.varlen, window=window)
    long_row = _cudnn_attention.LONG_ROW
    if varlen and not windowed and max(lengths(ends)) >= long_row and _takes_cudnn(kernel, inputs):
        kernel_check.used.add(_cudnn_attention.NAME)
        out = _cudnn_attention.attend(inputs, ends, kernel.scale, compute, long_row)
    else:
        out = compute(inputs, ends)
    return shared.select(out) if shared else out


def _with_flash(
    kernel: Kernel, inputs: tuple[torch.Tensor, ...], windowed: bool, queries: Ends | None = None
) -> Kernel | None:
    """The kernel with the fastest FlashAttention that takes these inputs and is right. With
    `queries`, the check is of rows that have queries only for their last tokens."""
    if not is_on(FastPath.FLASH_ATTENTION):
        return None
    package = replace(kernel, uses_package=True)
    for one in (package, kernel) if _flash_attention.wants_second else (kernel, package):
        if not one.fits_varlen(inputs[0], inputs[2]):
            continue
        is_right = partial(_is_flash_right, one, inputs, windowed, queries)
        if one.uses_package:
            if is_right(_flash_attention.PACKAGE):
                return one
        elif _flash_attention.use_newer(inputs[0].device, is_right) or is_right(VARLEN):
            return one
    return None


def _is_flash_right(
    kernel: Kernel,
    inputs: tuple[torch.Tensor, ...],
    windowed: bool,
    queries: Ends | None,
    name: str,
) -> bool:
    def run(compute: Callable[..., torch.Tensor], *tensors: torch.Tensor) -> torch.Tensor:
        sampled = replace(kernel, sinks=tensors[3] if tensors[3:] else None)
        windows = (None, _CHECKED_WINDOW) if windowed else (None,)
        return torch.cat([compute(sampled, tensors[:3], kernel_check.ENDS, w) for w in windows])

    def last(tensor: torch.Tensor, dim: int) -> torch.Tensor:
        kept = zip(kernel_check.ENDS[1:], lengths(queries or kernel_check.ENDS), strict=True)
        return torch.cat([tensor.narrow(dim, end - count, count) for end, count in kept], dim)

    def fused(one: Kernel, qkv: Any, ends: Ends, window: int | None) -> torch.Tensor:
        return one.varlen((last(qkv[0], 2), *qkv[1:]), ends, window, queries)

    name += " with a window" if windowed else ""
    name += " for shared prefixes" if queries else ""
    fast, plain = partial(run, fused), partial(run, lambda *given: last(_row_by_row(*given), 1))
    return kernel_check.verified(name, fast, plain, _samples(kernel, inputs), inputs[0].device)


def _takes_cudnn(kernel: Kernel, inputs: tuple[torch.Tensor, ...]) -> bool:
    """A newer FlashAttention is as fast, and needs neither padding nor plans."""
    is_plain = kernel.dropout == 0 and kernel.softcap is None and kernel.sinks is None
    has_other = _flash_attention.wants_second or _flash_attention.is_newer_in_use()
    if has_other or not (is_plain and _cudnn_attention.fits(inputs)):
        return False
    ends, by_rows = kernel_check.ENDS, partial(_row_by_row, kernel, window=None)
    return kernel_check.verified(
        _cudnn_attention.NAME,
        lambda *qkv: _cudnn_attention.attend(qkv, ends, kernel.scale, by_rows, max(lengths(ends))),
        lambda *qkv: by_rows(qkv, ends),
        _samples(kernel, inputs),
        inputs[0].device,
    )


def _samples(kernel: Kernel, inputs: tuple[torch.Tensor, ...]) -> list[Sample]:
    """The scores get a spread of about 1.3 whatever the model's scale is."""
    size = 2 / (kernel.scale * inputs[0].shape[-1] ** 0.5)
    samples = [Sample.like(inputs[0], 2, -size, size), *(Sample.like(t, 2) for t in inputs[1:])]
    return samples if kernel.sinks is None else [*samples, Sample.like(kernel.sinks, None)]


def _row_by_row(
    kernel: Kernel, inputs: tuple[torch.Tensor, ...], ends: Ends, window: int | None
) -> torch.Tensor:
    # Split, not sliced: the gradient of a slice is as large as the whole.
    queries, keys, values = (t.split(lengths(ends), dim=2) for t in inputs)
    parts = [
        part.transpose(1, 2)
        for q, k, v in zip(queries, keys, values, strict=True)
        for part in _row(kernel, q, k, v, window)
    ]
    return torch.cat(parts, dim=1)


def _row(
    kernel: Kernel,
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    window: int | None,
) -> Iterator[torch.Tensor]:
    """One row, in pieces of the window's length. A piece sees itself and the one before it."""
    if window is None or query.shape[2] <= window:
        yield kernel(query, key, value, None, True)
        return
    queries, keys, values = (t.split(window, dim=2) for t in (query, key, value))
    yield kernel(queries[0], keys[0], values[0], None, True)
    band = query.new_ones(window, 2 * window, dtype=torch.bool).triu(1).tril(window)
    for index, piece in enumerate(queries[1:]):
        k, v = (torch.cat(t[index : index + 2], dim=2) for t in (keys, values))
        yield kernel(piece, k, v, band[: piece.shape[2], : k.shape[2]], False)


def choose(
    model: Any,
    flag: str,
    device: torch.device,
    run: Run | None = None,
    dtype: torch.dtype | None = None,
    checks: PassedChecks | None = None,
) -> bool:
    """Gives the model the attention that `--attention-backend` names, or else the next one that
    passes `PackingCheck`. Returns whether rows can be packed with it. `report` logs the choice.

    `run` calls what passes data through a model that ranks share. `dtype` is the precision that the
    model computes in, if its parameters have another one. Raises what `check_backend` raises.
    """
    dtype = dtype or model.dtype
    check_backend(flag, device, dtype)
    _register()
    prepare_kernels(flag)
    stock = model.config._attn_implementation
    own = _ROW_BY_ROW if flag == "sdpa" and device.type == "cuda" else OWN
    wanted = _FLEX if flag == "flex" and is_on(FastPath.COMPILE) else own  # It is compiled.
    names = [wanted, own, _MASKED if stock == "eager" else stock, "eager"]
    hook = decoder_of(model).register_forward_pre_hook(_row_keywords(model), with_kwargs=True)
    packs = True

    def packs_as_wanted() -> bool:
        nonlocal packs
        _set(model, "eager")
        check = PackingCheck(model, device, dtype, run or (lambda call: call()))
        packs = not scales_by_place(model) and _settle(model, names, check.packed_problem)
        if not (packs or _settle(model, names, check.padded_problem)):
            hook.remove()  # That leaves the reference itself, because "eager" was tried last.
            kernel_check.used.clear()
        return packs and not _rejected

    _rejected.clear()
    kernel_check.used.clear()
    training = model.training
    model.eval()
    try:
        if (checks or PassedChecks()).passes(f"packing with {wanted}", packs_as_wanted):
            _set(model, wanted)
    finally:
        model.train(training)
    return packs


def _settle(model: Any, names: list[str], find_problem: Callable[[], str | None]) -> bool:
    """Gives the model the first of `names` that has no problem. False if all have one."""
    _rejected.clear()
    for name in dict.fromkeys(names):
        problem = _try(model, name, find_problem)
        if problem is None:
            return True
        _rejected[name] = problem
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


def _try(model: Any, name: str, find_problem: Callable[[], str | None]) -> str | None:
    kernel_check.used.clear()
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
        say = log.warning if other == _FLEX else log.info
        say(f"attention {other} is not used: {problem}")
    name, kernels = model.config._attn_implementation, sorted(kernel_check.used)
    log.info(f"attention: {name}" + (f" ({', '.join(kernels)})" if kernels else ""))
    if any(linear_attention.REFERENCE in kernel for kernel in kernels):
        slow = "recurrent and convolutional layers are much slower without flash-linear-attention"
        if obstacle := linear_attention_problem(device):
            log.warning(f"{slow}, which is not used: {obstacle}")
        elif not is_on(FastPath.LINEAR_ATTENTION):
            log.warning(f"{slow}, which is among the fast paths that are off")
        elif device.type == "cuda" and find_spec("fla"):
            needs = "on an H100 it needs driver 580 or newer, or tilelang and a CUDA 12 toolkit"
            log.warning(f"{slow}, which is installed but has failed its check; {needs}")
        elif device.type == "cuda":
            log.warning(f"{slow}; to install it: {install_hint('linear-attention')}")


def _row_keywords(model: Any) -> Callable[..., Any]:
    """A hook that gives the decoder the rows' ends, in the library's keywords and in ours."""
    decoder = decoder_of(model)
    if inspect.getfullargspec(inspect.unwrap(decoder.forward)).varkw is None:
        return lambda *_: None
    recurrent = linear_attention.install(decoder)

    def add(_module: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        ends, more = current.get(), dict[str, Any]()
        if ends is not None and recurrent:
            more = {linear_attention.ROWS: ends, linear_attention.SHARED: prefixes.current.get()}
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


def prepare_kernels(flag: str) -> None:
    """Applies `--attention-backend` to this process."""
    # cuDNN builds a plan for each new shape, so it gets only what `_cudnn_attention` gives it.
    torch.backends.cuda.enable_cudnn_sdp(False)
    _flash_attention.wants_second = flag == "flash-attn-2"


def _register() -> None:
    from transformers import AttentionInterface
    from transformers.masking_utils import AttentionMaskInterface, eager_mask

    for name, function, mask in (
        (OWN, attend, _mask),
        (_ROW_BY_ROW, partial(attend, varlen=False), _mask),
        (_MASKED, attend, eager_mask),
    ):
        AttentionInterface.register(name, function)
        AttentionMaskInterface.register(name, mask)
