# SPDX-License-Identifier: Apache-2.0
"""Builds a component from stored tensors: applies FP8 scales, converts the names of single-file
checkpoints with Diffusers' converters, and finds the tensors that are missing or left over."""

import re
from collections.abc import Mapping
from contextlib import ExitStack
from types import SimpleNamespace
from typing import Any

import torch
from safetensors import safe_open

from yeto.errors import YetoError, first_line
from yeto.tasks.diffusion.checkpoint import DENOISER_PREFIX
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder, component_class
from yeto.tasks.diffusion.weight_file import listed

State = dict[str, torch.Tensor]
# Their converters find the tensors only with this prefix.
_PREFIXES = {"UNet2DConditionModel": DENOISER_PREFIX, "AutoencoderKLLTXVideo": "vae."}


class _Provenance(torch.overrides.TorchFunctionMode):
    """Passes on each tensor's `sources`, because converters drop what they do not know."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        def flat(value: Any) -> list[Any]:
            if isinstance(value, list | tuple):
                return [tensor for one in value for tensor in flat(one)]
            return [value] if isinstance(value, torch.Tensor) else []

        result = func(*args, **kwargs or {})
        for tensor in flat(result):
            tensor.sources = {key for one in flat(args) for key in getattr(one, "sources", ())}
        return result


def unused_tensors(base: PipelineFolder, part: str) -> list[str]:
    """The keys that loading would leave over. Reads no weights. Raises YetoError as `load` does."""
    state: dict[str, Any] = {}
    for name, one in base.stored[part].items():
        state[name] = torch.empty(one.shape, device="meta")
        state[name].sources = {one.key}
    _, used = _build(base, part, state, torch.float32)
    read = {key for tensor in used for key in getattr(tensor, "sources", ())}
    return [one.key for one in base.stored[part].values() if one.key not in read]


def load(base: PipelineFolder, part: str, dtype: torch.dtype) -> Any:
    """The component on the host. Raises YetoError if a tensor is missing or has another shape."""
    stored, state = base.stored[part], {}
    paths = {one.path for weight in stored.values() for one in (weight, weight.scale) if one}
    with ExitStack() as stack:
        files = {path: stack.enter_context(safe_open(path, "pt")) for path in paths}
        for name, one in stored.items():
            value = files[one.path].get_tensor(one.key)
            if one.scale:
                scale = files[one.scale.path].get_tensor(one.scale.key).float()
                value = value.float() * scale.view(-1, *[1] * (value.ndim - 1))
            state[name] = value.to(dtype) if one.scale or one.dtype.startswith("F8") else value
    return _build(base, part, state, dtype)[0]


def cast(model: Any, dtype: torch.dtype, spared: set[str]) -> None:
    """As `from_pretrained` does with `dtype`, except for the tensors named in `spared`."""
    precise = set(model._keep_in_fp32_modules or ())
    for name, tensor in model.state_dict(keep_vars=True).items():
        if tensor.is_floating_point() and name not in spared:
            tensor.data = tensor.data.to(torch.float32 if precise & {*name.split(".")} else dtype)


def _build(base: PipelineFolder, part: str, state: State, dtype: torch.dtype) -> tuple[Any, Any]:
    """The model, and the converted tensors that it took."""
    build = _diffusers_model if base.config[part][0] == "diffusers" else _transformers_model
    try:
        return build(base, part, state, dtype)
    except YetoError:
        raise
    except Exception as error:  # Converters raise many kinds on another architecture.
        cause = f"{error} is missing" if isinstance(error, KeyError) else first_line(error)
        hint = "download the model again"
        if part in base.checkpoint.parts:
            hint = "pass the pipeline that the checkpoint was made from as --model"
        what = f"the weights do not fit the {part} of this {base.family.pipeline}: {cause}"
        where = str(next(iter(base.stored[part].values())).path)
        raise YetoError("E_MODEL", what, where, hint) from error


def _refuse_misfit(missing: set[str], shapes: list[tuple[str, Any, Any]]) -> None:
    for name, found, expected in sorted(shapes):
        if found != expected:
            raise ValueError(f"{name} has the shape {list(found)} instead of {list(expected)}")
    if missing:
        raise ValueError(f"{len(missing):,} weights are missing: {listed(missing)}")


def _is_meta(state: Mapping[str, torch.Tensor]) -> bool:
    return any(tensor.is_meta for tensor in state.values())


def _diffusers_model(
    base: PipelineFolder, part: str, state: State, dtype: torch.dtype
) -> tuple[Any, list[torch.Tensor]]:
    from accelerate import init_empty_weights
    from diffusers.loaders.single_file_model import SINGLE_FILE_LOADABLE_CLASSES

    is_meta = _is_meta(state)
    with torch.device("meta") if is_meta else init_empty_weights():  # The latter makes buffers.
        model = component_class(base, part).from_config(dict(base.family.configs[part]))
    expected, kind = model.state_dict(), type(model).__name__
    known = SINGLE_FILE_LOADABLE_CLASSES.get(kind)
    if part in base.checkpoint.parts and known and expected.keys() - state.keys():
        rename = base.family.checkpoint_name if part in base.family.denoisers else str
        state = {_PREFIXES.get(kind, "") + rename(name): state.pop(name) for name in list(state)}
        with _Provenance():
            state = known["checkpoint_mapping_fn"](checkpoint=state, config=model.config)
    model._fix_state_dict_keys_on_load(state)
    taken = {name: state[name] for name in expected.keys() & state.keys()}
    shapes = [(name, one.shape, expected[name].shape) for name, one in taken.items()]
    _refuse_misfit(expected.keys() - state.keys(), shapes)
    if not is_meta:
        model.load_state_dict({name: one.contiguous() for name, one in taken.items()}, assign=True)
        cast(model, dtype, set())
    ignored = model._keys_to_ignore_on_load_unexpected or ()
    names = (n for n in state if n in taken or any(re.search(one, n) for one in ignored))
    return model, [state[name] for name in names]


def _transformers_model(
    base: PipelineFolder, part: str, state: State, dtype: torch.dtype
) -> tuple[Any, list[torch.Tensor]]:
    kind, device = component_class(base, part), "meta" if _is_meta(state) else "cpu"
    config = kind.config_class.from_pretrained(base.path / part)
    if "positional_embedding" in state:
        from diffusers.loaders.single_file_utils import convert_open_clip_checkpoint

        # ComfyUI saves the projection as a layer, and OpenCLIP as the transposed matrix.
        kept = {name: one for name, one in state.items() if name == "text_projection.weight"}
        with _Provenance():
            state = convert_open_clip_checkpoint(SimpleNamespace(config=config), state, "") | kept
    elif (part, kind.__name__) == ("text_encoder", "CLIPTextModelWithProjection"):
        if part in base.checkpoint.parts:  # SD 3's files leave out this identity matrix.
            state.setdefault("text_projection.weight", torch.eye(config.hidden_size, device=device))
    model, info = kind.from_pretrained(
        None,
        config=config,
        state_dict=dict(state),
        dtype=dtype,
        device_map=device,
        use_kernels=False,
        output_loading_info=True,
        ignore_mismatched_sizes=True,
    )
    _refuse_misfit(set(info["missing_keys"]), list(info["mismatched_keys"]))
    # Transformers reports a name after it has changed the prefix.
    left = tuple(f".{name}" for name in info["unexpected_keys"])
    return model, [one for name, one in state.items() if not f".{name}".endswith(left)]
