# SPDX-License-Identifier: Apache-2.0
"""The sizes at which images and clips are trained."""

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.family import Family, Size
from yeto.tasks.diffusion.media import Probe
from yeto.tasks.diffusion.subsets import Pace, Subset, size_flags

_ASPECT_MAX = 4
_STEPS_PER_SIDE = 16  # Keeps the number of buckets small.
_SIDE_MAX = 8192
_VIDEO_SHAPES = ((832, 480), (1280, 720))  # What video models are trained on.
_SAME_ASPECT = 0.03  # As a relative difference. 16:9 is that close to 832 x 480.
_SAME_AREA = (0.85, 1.1)  # As a share of the resolution's square.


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


def with_aspect(size: Size, family: Family, aspect: float) -> Size:
    """`size` or its turned form if that has about this aspect ratio, or else a bucket as large."""
    step = family.size_multiple
    side = max(1, round(math.sqrt(size.width * size.height) / step)) * step
    shapes = _of_aspect([(size.width, size.height)], aspect)
    return Size(*(shapes[0] if shapes else _nearest_shape(side, step, aspect)), size.frames)


class Buckets:
    """What the flags, a dataset config and the family allow. Raises YetoError."""

    def __init__(self, options: Options, family: Family, subset: Subset | None = None) -> None:
        self._subset = subset = subset or Subset()
        options = replace(options, **size_flags(subset, family.size_multiple))
        self._options, self._family = options, family
        self.fps: float = options.fps or subset.fps or family.fps
        frames = options.num_frames or family.frames
        if subset.frames and family.frames > 1:
            frames = self._accepted(max(subset.frames))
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
        """Width and height at each resolution."""
        if self._fixed:
            return [(self._fixed.width, self._fixed.height)]
        if not self._options.bucket_by_shape:
            return self._named_shapes or [(size.width, size.height) for size in self.largest]
        return [self._shape(probe, size.width) for size in self.largest]

    @property
    def _named_shapes(self) -> list[tuple[int, int]]:
        """A dataset config's `resolution = [width, height]`, unless it is a square."""
        return [self._whole(*one) for one in self._subset.sizes if one[0] != one[1]]

    def _whole(self, width: int, height: int) -> tuple[int, int]:
        step = self._family.size_multiple
        return max(1, width // step) * step, max(1, height // step) * step

    def _shape(self, probe: Probe, side: int) -> tuple[int, int]:
        """The first size that suits the file: the config's, a clip's own, or a usual one of video.
        Otherwise the bucket with the nearest aspect ratio."""
        aspect, own = probe.width / probe.height, self._whole(probe.width, probe.height)
        is_too_narrow = max(own) > _ASPECT_MAX * min(own)
        area = math.prod(self._named_shapes[0]) if self._named_shapes else side * side
        if not (self._subset.enlarges or is_too_narrow) and math.prod(own) <= area:
            return own
        shapes = _of_aspect(self._named_shapes, aspect)
        if probe.seconds and self._family.frames > 1:
            usual = [self._whole(*one) for one in _of_aspect(_VIDEO_SHAPES, aspect)]
            low, high = (share * area for share in _SAME_AREA)
            of_clips = usual if is_too_narrow else [own, *usual]
            shapes += [one for one in of_clips if low <= math.prod(one) <= high]
        return shapes[0] if shapes else _nearest_shape(side, self._family.size_multiple, aspect)

    def cuts(self, probe: Probe) -> list[tuple[float, ...]]:
        """For each sample of a clip, the seconds at which its frames are taken."""
        times = self._times(probe)
        wanted = map(self._accepted, self._subset.frames or (self.largest[0].frames,))
        lengths = [one for one in wanted if one <= len(times)] or [self._accepted(len(times))]
        cuts = {tuple(times[n] for n in cut) for one in lengths for cut in self._cuts(times, one)}
        return sorted(cuts, key=lambda cut: (-len(cut), cut))

    def _accepted(self, frames: int) -> int:
        return frames - (frames - 1) % self._family.frame_multiple

    def _times(self, probe: Probe) -> list[float]:
        """The seconds of the frames from which samples are cut."""
        subset, stored, wanted = self._subset, probe.frames, self.largest[0].frames
        if subset.pace is Pace.RESAMPLED or not probe.seconds:
            count = max(1, math.floor(probe.seconds * self.fps + 0.1))
            return [round(n / self.fps, 6) for n in range(count)]
        stride = max(1, round(round(stored / probe.seconds, 3) / self.fps))
        if subset.pace is Pace.STORED:
            ratio = max(1, subset.source_fps / self.fps)
            every = (math.ceil(n * ratio - 1e-9) for n in range(stored))
            numbers = [n for n in every if n < stored]
        elif subset.pace is Pace.STRIDED and stored // stride >= wanted:
            numbers = [n * stride for n in range(wanted)]
        else:
            interval = (stored - 1) / max(1, wanted - 1)
            numbers = [round(n * interval) for n in range(wanted)]
        # The middle of a frame is safe from the rounding of a container's times.
        return [round((n + 0.5) * probe.seconds / stored, 6) for n in numbers]

    def _cuts(self, times: list[float], frames: int) -> list[list[int]]:
        """For each sample of so many frames, its indices into `times`."""
        available, how = len(times), self._options.frame_extraction
        stride = (available - 1) / (frames - 1) if how == "uniform" and frames > 1 else 1
        subset, last, starts = self._subset, available - frames, [0]
        if "chunk" in (how, subset.extraction):
            starts = list(range(0, last + 1, frames))
        elif subset.extraction == "slide":
            starts = list(range(0, last + 1, subset.frame_stride))
        elif subset.extraction == "uniform":  # musubi-tuner spaces whole samples, not frames.
            count = subset.frame_sample
            starts = [n * last // max(1, count - 1) for n in range(count)]
        return [[start + round(n * stride) for n in range(frames)] for start in starts]


def _of_aspect(shapes: Sequence[tuple[int, int]], aspect: float) -> list[tuple[int, int]]:
    """Those of these shapes, as they are or turned, that have about this aspect ratio."""
    both = [*shapes, *((height, width) for width, height in shapes)]
    return [one for one in both if math.isclose(one[0] / one[1], aspect, rel_tol=_SAME_ASPECT)]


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
