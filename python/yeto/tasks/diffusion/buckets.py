# SPDX-License-Identifier: Apache-2.0
"""The sizes at which images and clips are trained."""

import math
import re
from dataclasses import replace
from functools import cache

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.family import Family, Size
from yeto.tasks.diffusion.media import Probe
from yeto.tasks.diffusion.subsets import Subset, size_flags

_ASPECT_MAX = 4
_STEPS_PER_SIDE = 16  # Keeps the number of buckets small.
_SIDE_MAX = 8192


def check_size(family: Family, size: Size) -> None:
    """Raises YetoError, with the nearest size that the model takes."""
    step, fixed = family.size_multiple, family.fixed_size
    if fixed and (size.width, size.height) != (fixed.width, fixed.height):
        hint = f"use --width {fixed.width} --height {fixed.height}"
        raise YetoError("E_RANGE", f"this model takes only the size {fixed}", hint=hint)
    if fixed and fixed.frames not in (1, size.frames):
        hint = f"use --num-frames {fixed.frames}"
        raise YetoError("E_RANGE", f"this model takes only the size {fixed}", hint=hint)
    for flag, value in ("width", size.width), ("height", size.height):
        if value % step:
            what = f"--{flag} {value}: this model needs a multiple of {step}"
            raise YetoError("E_RANGE", what, hint=f"use {max(1, round(value / step)) * step}")
    if size.frames > 1 and family.frames == 1:
        raise YetoError("E_CONFLICT", "--num-frames needs a video model", hint="remove it")
    if extra := (size.frames - 1) % family.frame_multiple:
        what = f"--num-frames {size.frames}: this model needs {family.frame_multiple}n + 1 frames"
        nearest = size.frames - extra, size.frames - extra + family.frame_multiple
        raise YetoError("E_RANGE", what, hint=f"use {nearest[0]} or {nearest[1]}")


class Buckets:
    """What the flags, a dataset config and the family allow. Raises YetoError."""

    def __init__(self, options: Options, family: Family, subset: Subset | None = None) -> None:
        self._subset = subset = subset or Subset()
        options = replace(options, **size_flags(subset, family.size_multiple))
        self._options, self._family = options, family
        self.fps: float = options.fps or family.fps
        frames = options.num_frames or family.frames
        if subset.frames and family.frames > 1:
            frames = max(subset.frames) - (max(subset.frames) - 1) % family.frame_multiple
        given = Size(options.width, options.height) if options.width and options.height else None
        self._fixed = given or (family.fixed_size if options.resolution else family.default_size)
        if self._fixed:
            self.largest = [Size(self._fixed.width, self._fixed.height, frames)]
        else:
            step = family.size_multiple
            sides = _resolutions(options.resolution or str(family.trained_resolution), step)
            self.largest = [Size(side, side, frames) for side in sides]
        check_size(family, self.largest[0])
        if family.frames == 1 and (options.fps or options.frame_extraction != "head"):
            what = "--fps and --frame-extraction need a video model"
            raise YetoError("E_CONFLICT", what, hint="remove them")

    def shapes(self, probe: Probe) -> list[tuple[int, int]]:
        """Width and height at each resolution: the bucket with the nearest aspect ratio."""
        if self._fixed or not self._options.bucket_by_shape:
            return [(size.width, size.height) for size in self.largest]
        aspect, step = probe.width / probe.height, self._family.size_multiple
        return [_nearest_shape(size.width, step, aspect) for size in self.largest]

    def cuts(self, probe: Probe) -> list[tuple[float, ...]]:
        """For each sample of a clip, the seconds at which its frames are taken."""
        available = max(1, math.floor(probe.seconds * self.fps + 0.1))
        lengths = self._subset.frames or (self.largest[0].frames,)
        cuts = (cut for most in lengths for cut in self._cuts(available, min(available, most)))
        return sorted(set(cuts), key=lambda cut: (-len(cut), cut))

    def _cuts(self, available: int, frames: int) -> list[tuple[float, ...]]:
        frames -= (frames - 1) % self._family.frame_multiple
        how = self._options.frame_extraction
        stride = (available - 1) / (frames - 1) if how == "uniform" and frames > 1 else 1
        subset, last, starts = self._subset, available - frames, [0]
        if "chunk" in (how, subset.extraction):
            starts = list(range(0, last + 1, frames))
        elif subset.extraction == "slide":
            starts = list(range(0, last + 1, subset.frame_stride))
        elif subset.extraction == "uniform":  # musubi-tuner spaces whole samples, not frames.
            count = subset.frame_sample
            starts = [n * last // max(1, count - 1) for n in range(count)]
        return [
            tuple(round((start + round(n * stride)) / self.fps, 6) for n in range(frames))
            for start in starts
        ]


def _resolutions(text: str, multiple: int) -> list[int]:
    sides = sorted({int(one) for one in re.findall("[0-9]{1,5}", text)})
    if not re.fullmatch(r"[0-9]{1,4}(,[0-9]{1,4}){0,15}", text) or sides[-1] > _SIDE_MAX:
        what = f"--resolution takes up to 16 numbers of at most {_SIDE_MAX}, not {text!r}"
        raise YetoError("E_TYPE", what, hint="for example 512,768; or use --width and --height")
    for side in sides:
        if side % multiple or not side:
            what = f"--resolution {side}: this model needs a multiple of {multiple}"
            nearest = max(1, round(side / multiple)) * multiple
            raise YetoError("E_RANGE", what, hint=f"use {nearest}")
    return sides


@cache
def _nearest_shape(side: int, multiple: int, aspect: float) -> tuple[int, int]:
    wanted = math.log(aspect)

    def distance(shape: tuple[int, int]) -> tuple[float, int]:
        return round(abs(math.log(shape[0] / shape[1]) - wanted), 9), -shape[0] * shape[1]

    return min(_shapes(side, multiple), key=distance)


@cache
def _shapes(side: int, multiple: int) -> list[tuple[int, int]]:
    """The square, and for each side the longest other side that gives no more pixels."""
    step = multiple * -(-side // (_STEPS_PER_SIDE * multiple))
    pairs = ((one, side * side // one // step * step) for one in range(step, 2 * side + 1, step))
    wide = sorted({(max(p), min(p)) for p in pairs if max(p) <= _ASPECT_MAX * min(p)})
    return [(side, side), *wide, *((short, long) for long, short in wide)]
