# SPDX-License-Identifier: Apache-2.0
"""What the user must know of the model before launch. Uses PyTorch only if it is installed."""

import math
import re
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.data.training import Training
from yeto.learner.options import Options
from yeto.tasks.diffusion.lora_file import read_lora
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder, denoiser_shapes
from yeto.tasks.diffusion.weight_file import Stored, fills_fp8_range, listed
from yeto.text.tokenizer import file_digest

_DISTILLED = re.compile(r"turbo|schnell|lightning|distilled|(?<![a-z])(lcm|dmd2?)(?![a-z])")
_UNDISTILLED = re.compile(r"(?<![a-z])(de|un)-?(turbo|distill)")
_FP8_SAMPLED = 5  # Matrices that are read to tell scaled values from a plain cast.
_STEPS_MIN = 250  # The planner keeps to this too.


def refuse_unused(
    options: Options, problems: list[str], remedy: str = "correct the files"
) -> list[str]:
    """Returns these sentences about unused tensors or settings if the options accept them."""
    if problems and not options.accepts_unused_tensors:
        hint = f"{remedy}, or pass --allow-unused-tensors to train with them as they are"
        raise YetoError("E_MODEL", "; ".join(problems), hint=hint)
    return problems


def model_warnings(options: Options, base: PipelineFolder, compare: bool = True) -> list[str]:
    """`compare` checks the tensors against the model classes, which are slow to import. Raises
    YetoError if they do not fit, and as `refuse_unused` does."""
    notes, problems, checkpoint = _distillation(options, base), [], base.checkpoint
    if checkpoint.unused:
        problems.append(f"tensors of --model-file are not used: {listed(checkpoint.unused)}")
    read = {one.path for tensors in base.stored.values() for one in tensors.values()}
    # A Hub repository may keep the shards of an earlier upload, which its user cannot remove.
    if not base.revision and (left := [n for n in base.weight_files if base.path / n not in read]):
        notes.append(f"weight files are not used: {listed(left)}")
    for part, tensors in base.stored.items():
        if unscaled := _without_scale(tensors):
            what = f"FP8 weights of the {part} have no scale: {listed(unscaled)}"
            notes += refuse_unused(
                options, [what], "download the 16-bit weights or a complete FP8 file"
            )
    if compare and base.stored and find_spec("torch") and find_spec("diffusers"):
        from yeto.tasks.diffusion import components, weights

        components.import_libraries()
        for part in base.stored:
            if unused := weights.unused_tensors(base, part):
                # Encoders are often stored with heads that no pipeline calls.
                found = problems if part in base.family.denoisers else notes
                found.append(f"tensors of the {part} are not used: {listed(unused)}")
    elif compare and base.stored:
        notes += _compare_sizes(base)
        notes.append("Diffusers is not installed here, so only the islands check the tensor names")
    if options.training_adapter:
        path = Path(options.training_adapter)
        problems += read_lora(path, base.family, denoiser_shapes(base), frozen=True).problems
    return notes + refuse_unused(options, problems)


def describe_model(base: PipelineFolder) -> list[str]:
    """Where the weights come from, unless they are those of a plain pipeline."""
    out, checkpoint = [], base.checkpoint
    if checkpoint.paths:
        out.append(f"--model-file supplies: {', '.join(sorted(checkpoint.parts))}")
    if checkpoint.paths and not base.family.flow_matching:
        config = base.family.configs["scheduler"]
        zero = " with zero terminal SNR" if config.get("rescale_betas_zero_snr") else ""
        out.append(f"prediction type: {config.get('prediction_type', 'epsilon')}{zero}")
    return out


def other_weights(options: Options, base: PipelineFolder) -> dict[str, str]:
    """By flag, digests of what `base.digest()` leaves out. A resumed run must have the same."""
    out = {}
    if base.checkpoint.paths:
        rest = [part for part in base.parts("") if part not in base.checkpoint.parts]
        out["model"] = base.revision or base.digest_of(rest)
    if options.training_adapter:
        out["training-adapter"] = file_digest(Path(options.training_adapter))[1]
    return out


def few_steps(options: Options, training: Training) -> list[str]:
    """--epochs auto fixes the number of samples, so each further device takes steps away."""
    steps = training.steps
    if options.epochs != "auto" or options.local_steps or not steps or steps >= _STEPS_MIN:
        return []
    epochs = math.ceil(training.options.epochs * _STEPS_MIN / steps)
    return [
        f"the run makes only about {steps} optimizer steps, which may be too few to learn the "
        f"images; use fewer GPUs or a smaller batch, or --epochs {epochs} for {_STEPS_MIN} steps"
    ]


def _without_scale(tensors: Mapping[str, Stored]) -> list[str]:
    """The FP8 matrices that have lost their scale. Those of a plain cast to FP8 need none."""
    matrices = [
        one
        for one in tensors.values()
        if one.dtype in ("F8_E4M3", "F8_E5M2") and len(one.shape) == 2
    ]
    unscaled = [one.key for one in matrices if not one.scale]
    if len(unscaled) < len(matrices):
        return unscaled
    some = matrices[:: len(matrices) // _FP8_SAMPLED + 1]
    return unscaled if 2 * sum(map(fills_fp8_range, some)) > len(some) else []


def _compare_sizes(base: PipelineFolder) -> list[str]:
    """Whatever its tensors are called, a checkpoint has as many values as the base's denoisers."""
    if not base.checkpoint.paths:
        return []
    expected = sum(map(math.prod, denoiser_shapes(base).values()))
    tensors = (one for part in base.family.denoisers for one in base.stored[part].values())
    found = sum(math.prod(one.shape) for one in tensors)
    what = f"the denoiser of --model-file has {found:,} values, and that of --model {expected:,}"
    if not math.isclose(found, expected, rel_tol=1e-4):
        hint = "pass the pipeline that the checkpoint was made from as --model"
        raise YetoError("E_MODEL", what, hint=hint)
    return [] if found == expected else [what]


def _distillation(options: Options, base: PipelineFolder) -> list[str]:
    name = " ".join(one.name for one in (Path(base.id), *base.checkpoint.paths)).lower()
    is_distilled = base.family.is_step_distilled or _DISTILLED.search(name)
    if options.training_adapter or _UNDISTILLED.search(name) or not is_distilled:
        return []
    return [
        "the model seems to be step-distilled, and plain LoRA training blurs its few-step samples; "
        "train on its undistilled base (z-image for z-image-turbo), or add --training-adapter FILE"
    ]
