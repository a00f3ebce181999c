# SPDX-License-Identifier: Apache-2.0
"""Reads LoRA files in the styles of Diffusers, ComfyUI and kohya. Needs no PyTorch."""

import json
import math
import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from safetensors import deserialize

from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json
from yeto.tasks.diffusion import adapter
from yeto.tasks.diffusion.checkpoint import denoiser_by_name
from yeto.tasks.diffusion.export import original_name
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.targets import linear_layers, trainable_layers
from yeto.tasks.diffusion.weight_file import listed, read_header
from yeto.text.tokenizer import optional_json

Shapes = Mapping[str, tuple[int, ...]]
_KEY = re.compile(r"(.+?)(?:[._]lora[._](A|B|down|up)(?:\.default)?\.weight|\.(alpha))")
_PREFIX = re.compile(
    r"^(lora_unet_|lora_transformer_|"
    r"((base_model|model|diffusion_model|unet|transformer|transformer_2)\.)+)"
)
_ROLES = {"down": "A", "up": "B"}
_OTHER_KINDS = {"DoRA": "dora_scale|lora_magnitude", "LoHa": r"\.hada_w", "LoKr": r"\.lokr_w"}
_DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "I64": "<i8", "I32": "<i4"}
_RANK_MAX = 4096  # Of --lora-r.


@dataclass(frozen=True)
class Delta:
    """scale * b @ a is added to a weight. a is [rank, inputs] and b [outputs, rank], in float32."""

    a: np.ndarray
    b: np.ndarray
    scale: float


@dataclass
class Lora:
    deltas: dict[str, dict[str, Delta]]  # By denoiser, and by the layer's name in Diffusers.
    problems: list[str] = field(default_factory=list)  # What was left out.


def read_lora(
    place: Path, family: Family, shapes: Shapes, frozen: bool = False, only: Sequence[str] = ()
) -> Lora:
    """`place` is a file, or a folder with a file for each denoiser. `shapes` are the denoisers'.
    A `frozen` adapter may be on any linear layer. `only` are the denoisers that are wanted, if
    not all are. Raises YetoError (E_MODEL)."""
    paths = sorted(place.glob("[!.]*.safetensors")) if place.is_dir() else [place]
    if not 0 < len(paths) <= len(family.denoisers):
        what = f"the folder has {len(paths)} .safetensors files"
        raise YetoError("E_MODEL", what, str(place), "name the LoRA file itself")
    first = family.denoisers[0]
    layers = linear_layers(shapes, first) if frozen else trainable_layers(family, shapes, first)
    out = Lora({part: {} for part in family.denoisers})
    for path in paths:
        try:
            unused = _add_file(out, path, family, layers)
        except (ValueError, TypeError, AttributeError, re.error) as error:
            hint = f"pass a plain LoRA that was trained for this {family.pipeline}"
            what = f"the LoRA cannot be used: {first_line(error)}"
            raise YetoError("E_MODEL", what, str(path), hint) from error
        if unused:
            out.problems.append(
                f"{len(unused):,} tensors of {path.name} are left out, because only linear layers "
                f"in the denoiser's blocks are adapted: {listed(unused)}"
            )
    out.deltas = {part: out.deltas[part] for part in only or family.denoisers}
    if not any(out.deltas.values()):
        what = f"the LoRA has nothing for the {' or '.join(out.deltas)}, which this run trains"
        raise YetoError("E_MODEL", what, str(place), "check --denoiser and --noise-range")
    out.problems += [
        f"{place.name} has nothing for the {p}" for p, d in out.deltas.items() if not d
    ]
    return out


def write_adapter(lora: Lora, folder: Path) -> str:
    """A PEFT adapter with the same deltas, and one rank, alpha and list of layers. Returns these
    in words. Added ranks start as in a new adapter, with a random A and a zero B."""
    every = [delta for deltas in lora.deltas.values() for delta in deltas.values()]
    rank = max(len(delta.a) for delta in every)
    scales = Counter(delta.scale for delta in every if delta.scale > 0)
    scale = max(scales, key=scales.__getitem__, default=1.0)
    layers = {name: delta for deltas in lora.deltas.values() for name, delta in deltas.items()}
    tensors: dict[str, np.ndarray] = {}
    random = np.random.default_rng(0)
    for part, deltas in lora.deltas.items():
        for name, like in sorted(layers.items()):
            inputs = like.a.shape[1]
            a = (random.uniform(-1, 1, (rank, inputs)) / math.sqrt(inputs)).astype(np.float32)
            b = np.zeros((len(like.b), rank), np.float32)
            if own := deltas.get(name):
                a[: len(own.a)], b[:, : len(own.a)] = own.a, own.b * (own.scale / scale)
            tensors |= {f"{part}.{name}.lora_A.weight": a, f"{part}.{name}.lora_B.weight": b}
    config = {"r": rank, "lora_alpha": scale * rank, "target_modules": sorted(layers)}
    (folder / adapter.CONFIG).write_text(json.dumps({"peft_type": "LORA", **config}), "utf-8")
    (folder / adapter.WEIGHTS).write_bytes(adapter.serialize(tensors, {"format": "pt"}))
    return f"{len(layers):,} layers, rank {rank}, alpha {scale * rank:g}"


def _add_file(out: Lora, path: Path, family: Family, layers: Shapes) -> set[str]:
    """Returns the keys that it did not use."""
    header, metadata = read_header(path)
    for kind, mark in _OTHER_KINDS.items():
        if marked := [key for key in header if re.search(mark, key)]:
            raise ValueError(f"it is a {kind} adapter, by its {marked[0]}")
    known = _spellings(family, layers)
    modules: dict[str, dict[str, str]] = defaultdict(dict)
    for key in header:
        if (found := _KEY.fullmatch(key)) and _flat(found[1]) in known:
            modules[found[1]][found[3] or _ROLES.get(found[2], found[2])] = key
    if not modules:
        raise ValueError(f"no tensor is a LoRA factor of a layer of the model: {listed(header)}")
    stored, config = dict(deserialize(path.read_bytes())), _peft_config(path, metadata)
    denoiser: str | None = family.denoisers[0]
    if len(family.denoisers) > 1 and not any(m.startswith("transformer_2.") for m in modules):
        denoiser = denoiser_by_name(path)
    for module, keys in modules.items():
        part = "transformer_2" if module.startswith("transformer_2.") else denoiser
        if part is None:
            what = "the model has two denoisers, and the file's name does not say which it is for"
            raise YetoError("E_MODEL", what, str(path), "put high_noise or low_noise in its name")
        if part not in out.deltas:
            raise ValueError(f"the model has no {part}")
        values = {role: _floats(key, stored[key]) for role, key in keys.items()}
        shapes = {name: layers[name] for name in known[_flat(module)]}
        for name, delta in _split(_delta(module, values, shapes, config), shapes).items():
            first = out.deltas[part].setdefault(name, delta)
            if not all(map(np.array_equal, vars(first).values(), vars(delta).values())):
                raise ValueError(f"there are two different adapters for {name}")
    return header.keys() - {key for keys in modules.values() for key in keys.values()}


def _flat(module: str) -> str:
    """Kohya writes underscores for dots, and early Diffusers named a `processor`."""
    name = _PREFIX.sub("", module).replace(".processor.", ".").replace(".", "_")
    return re.sub("to_out_0$", "to_out", name)


def _spellings(family: Family, layers: Shapes) -> dict[str, list[str]]:
    """For each name that a file may use, the layers whose rows make up that matrix."""
    out = {}
    for names in family.comfy_names, family.original_names, {}:
        for layer in layers:
            theirs, parts = original_name(layer, names) or (layer, [layer])
            out[_flat(theirs)] = parts
    return out


def _floats(key: str, tensor: Mapping[str, Any]) -> np.ndarray:
    if tensor["dtype"] == "BF16":
        values = (np.frombuffer(tensor["data"], "<u2").astype(np.uint32) << 16).view(np.float32)
    elif tensor["dtype"] in _DTYPES:
        values = np.frombuffer(tensor["data"], _DTYPES[tensor["dtype"]]).astype(np.float32)
    else:
        raise ValueError(f"{key} is {tensor['dtype']}, not a float of 16 or 32 bits")
    if not np.isfinite(values).all():
        raise ValueError(f"{key} has NaN or infinite values")
    return values.reshape(tensor["shape"])


def _peft_config(path: Path, metadata: Mapping[str, str]) -> dict[str, Any]:
    """Diffusers keeps it in the metadata, with the component before each key."""
    if adapter.METADATA in metadata:
        return dict(parse_json(metadata[adapter.METADATA]))
    return optional_json(path.with_name(adapter.CONFIG)) if path.name == adapter.WEIGHTS else {}


def _delta(
    module: str, values: Mapping[str, np.ndarray], shapes: Shapes, config: Mapping[str, Any]
) -> Delta:
    if not {"A", "B"} <= values.keys():
        raise ValueError(f"{module} lacks one of its two matrices")
    a, b = (m[:, :, 0, 0] if m.shape[2:] == (1, 1) else m for m in (values["A"], values["B"]))
    rows, columns = zip(*shapes.values(), strict=True)
    rank, whole = len(a), [sum(rows), columns[0]]
    if (a.shape, b.shape) != ((rank, whole[1]), (whole[0], rank)) or not 0 < rank <= _RANK_MAX:
        raise ValueError(f"{module} is {list(b.shape)} x {list(a.shape)}, but the layer is {whole}")
    if "alpha" in values:
        return Delta(a, b, values["alpha"].item() / rank)
    own = {key.removeprefix(module.partition(".")[0] + "."): one for key, one in config.items()}
    patterns, name = own.get("alpha_pattern") or {}, _PREFIX.sub("", module)
    special = (one for key, one in patterns.items() if re.fullmatch(rf"(.*\.)?({key})", name))
    alpha = float(next(special, own.get("lora_alpha", rank)))
    return Delta(a, b, alpha / (math.sqrt(rank) if own.get("use_rslora") else rank))


def _split(fused: Delta, shapes: Shapes) -> dict[str, Delta]:
    """Each layer gets its rows of B and the ranks that these use, which undoes fusing."""
    out, start = {}, 0
    keeps_all = len(shapes) == 1 or not fused.b.any()
    for name, (rows, _) in shapes.items():
        b, start = fused.b[start : start + rows], start + rows
        if (used := b.any(axis=0) | keeps_all).any():
            out[name] = Delta(fused.a[used], b[:, used], fused.scale)
    return out
