# SPDX-License-Identifier: Apache-2.0
"""Single-file checkpoints: which tensor belongs to which component. Reads only headers."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from yeto.errors import YetoError
from yeto.tasks.diffusion.family import Family
from yeto.tasks.diffusion.weight_file import Stored, read_header, with_scales

DENOISER_PREFIX = "model.diffusion_model."
_DENOISER_PREFIXES = (DENOISER_PREFIX, "diffusion_model.", "model.model.")
_PARTS = {
    "first_stage_model.": "vae",
    "vae.": "vae",
    "cond_stage_model.transformer.": "text_encoder",
    "cond_stage_model.model.": "text_encoder",
    "conditioner.embedders.0.transformer.": "text_encoder",
    "conditioner.embedders.1.model.": "text_encoder_2",
    "text_encoders.clip_l.transformer.": "text_encoder",
    "text_encoders.clip_g.transformer.": "text_encoder_2",
}
_T5_PREFIXES = ("text_encoders.t5xxl.transformer.", "text_encoders.umt5xxl.transformer.")
# Neither training nor sampling reads these: EMA copies, tables that follow from the configuration,
# ComfyUI's mark of Qwen-Image-Edit-2511, and the end of SD 2's text encoder, which it skips.
_REDUNDANT = re.compile(
    r"model_ema\..*|.*\.(position_ids|logit_scale)|\w*(betas|alphas_cumprod|posterior_|logvar)\w*"
    r"|(.*\.)?__index_timestep_zero__"
    r"|denoiser\.sigmas|cond_stage_model\.model\.transformer\.resblocks\.23\..*"
)
_OBJECTIVES = {"v": "v_prediction", "epsilon": "epsilon"}


@dataclass
class Checkpoint:
    """The files of --model-file. `parts` has each component's tensors, without their prefix."""

    paths: list[Path] = field(default_factory=list)
    parts: dict[str, dict[str, Stored]] = field(default_factory=dict)
    unused: list[str] = field(default_factory=list)
    prediction_type: str | None = None
    zero_terminal_snr: bool = False


def denoiser_by_name(path: Path) -> str | None:
    """Wan 2.2's two denoisers have equal shapes, so only a file's name tells them apart."""
    words = {word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+(?![a-z])", path.stem)}
    high, low = (bool(words & {word, f"{word}noise"}) for word in ("high", "low"))
    return None if high == low else "transformer" if high else "transformer_2"


def open_checkpoint(files: Sequence[str], family: Family) -> Checkpoint:
    """Empty without files. Raises YetoError (E_MODEL)."""
    out, count = Checkpoint([Path(file) for file in files]), len(family.denoisers)
    hint = "pass one --model-file for each denoiser, the high-noise one first"
    if files and len(files) != count:
        what = f"this pipeline takes {count} --model-file, and got {len(files)}"
        raise YetoError("E_MODEL", what, hint=hint)
    for path, denoiser in zip(out.paths, family.denoisers, strict=False):
        if count > 1 and denoiser_by_name(path) not in (None, denoiser):
            raise YetoError("E_MODEL", "the files are in the wrong order", str(path), hint)
        _add_file(out, path, denoiser, family)
    return out


def _add_file(out: Checkpoint, path: Path, denoiser: str, family: Family) -> None:
    tensors, metadata = read_header(path)
    if any(re.search(r"[._](lora[._]|hada_w|lokr_w)", name) for name in tensors):
        hint = "pass it as --branch-from to continue its training"
        raise YetoError("E_MODEL", "this is a LoRA, not a checkpoint", str(path), hint)
    if marks := sorted(name for name in tensors if name.startswith("edm_")):
        what = f"the checkpoint's objective (EDM, by its {marks[0]}) is not supported"
        raise YetoError("E_MODEL", what, str(path), "use a model with epsilon or v prediction")
    stated = "v" if tensors.pop("v_pred", None) else metadata.get("modelspec.prediction_type", "")
    out.prediction_type = _OBJECTIVES.get(stated)
    out.zero_terminal_snr = bool(tensors.pop("ztsnr", None))
    own = next((p for p in _DENOISER_PREFIXES if any(n.startswith(p) for n in tensors)), "")
    last_encoder = max((p for p in family.configs if p.startswith("text_encoder")), default="")
    prefixes = _PARTS | dict.fromkeys(_T5_PREFIXES, last_encoder) | {own: denoiser}
    wanted = family.configs.keys() - out.parts.keys() - {""}
    for name, one in with_scales(tensors).items():
        prefix = next((p for p in prefixes if name.startswith(p)), "")
        has_no_projection = "CLIPTextModel" in family.index.get(prefixes.get(prefix, ""), ())
        if _REDUNDANT.fullmatch(name) or (has_no_projection and ".text_projection" in name):
            continue
        if prefixes.get(prefix) in wanted:
            out.parts.setdefault(prefixes[prefix], {})[name.removeprefix(prefix)] = one
        else:
            out.unused.append(name)
    if denoiser not in out.parts:
        hint = "pass a checkpoint of the whole model or of its denoiser"
        raise YetoError("E_MODEL", "the file has no denoiser", str(path), hint)
