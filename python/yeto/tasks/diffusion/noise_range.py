# SPDX-License-Identifier: Apache-2.0
"""The noise levels and denoisers that --noise-range and --denoiser select. Needs no PyTorch.

A level is the denoiser's timestep over the number of timesteps: 0 is clean, and 1 is pure noise.
"""

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.family import Family

_BELOW = 1e-6  # The boundary itself belongs to the high-noise denoiser.


def given_range(options: Options) -> tuple[float, float]:
    """That of --noise-range. Raises YetoError (E_RANGE)."""
    text = "0,1" if options.noise_range is None else options.noise_range
    hint = "give two levels from 0 (clean) to 1 (pure noise), the lower first, such as 0,0.6"
    try:
        low, high = map(float, text.split(","))
    except ValueError as error:
        raise YetoError("E_RANGE", f"--noise-range {text} is not LOW,HIGH", hint=hint) from error
    if not (0 <= low <= 1 and 0 <= high <= 1):
        raise YetoError("E_RANGE", f"--noise-range {text} is not within 0 and 1", hint=hint)
    if low >= high:
        raise YetoError("E_RANGE", f"--noise-range {text} is empty", hint=hint)
    return low, high


def refuse_denoiser_flag(options: Options) -> None:
    """For a model that has only one."""
    if options.denoiser:
        what = f"--denoiser needs a model with two denoisers, and {options.model} has one"
        hint = "remove --denoiser; --noise-range restricts the noise levels of any model"
        raise YetoError("E_CONFLICT", what, hint=hint)


def trained_range(options: Options, family: Family) -> tuple[float, float]:
    """The lowest and the highest level. Raises YetoError if the flags leave none."""
    low, high = given_range(options)
    boundary = _boundary(family)
    if not boundary:
        refuse_denoiser_flag(options)
        return low, high
    if options.denoiser == "high-noise":
        low = max(low, boundary)
    elif options.denoiser == "low-noise":
        high = min(high, boundary)
    if low >= high:
        what = f"the {options.denoiser} denoiser never sees --noise-range {options.noise_range}"
        hint = f"change one of the two flags; the denoisers meet at the level {boundary:g}"
        raise YetoError("E_CONFLICT", what, hint=hint)
    return low, (max(low, high - _BELOW) if high == boundary else high)


def trained_denoisers(options: Options, family: Family) -> list[str]:
    """Those that get an adapter. Raises YetoError as `trained_range`."""
    low, high = trained_range(options, family)
    if not (boundary := _boundary(family)):
        return family.denoisers
    reached = high >= boundary, low < boundary
    return [part for part, is_reached in zip(family.denoisers, reached, strict=True) if is_reached]


def draws_samples(options: Options) -> bool:
    """If so, the run also loads a denoiser that it does not train."""
    return bool(options.sample_prompt) or options.training_mode == "rl"


def _boundary(family: Family) -> float:
    """The level below which the second denoiser works, or 0."""
    return float(family.index.get("boundary_ratio") or 0) if len(family.denoisers) > 1 else 0.0
