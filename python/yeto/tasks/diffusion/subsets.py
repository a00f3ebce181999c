# SPDX-License-Identifier: Apache-2.0
"""The settings of a group of files: from the flags, and from a dataset config."""

import math
import ntpath
import re
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from yeto.bridge.dataset_config import PATH_KEYS, DatasetConfig, caption_suffix
from yeto.learner.options import Options
from yeto.tasks.diffusion.findings import Findings

# Settings that begin like this concern the other trainer's caches and speed, or only refine
# a setting that is reported itself if it is on.
_WITHOUT_EFFECT = (
    "cache_", "num_workers", "prefetch_factor", "pin_memory", "batch_load_threads", "debug",
    "fast_image_size", "load_image_when_caching_latents", "random_triggers_max",
    "num_controls_from_same_folder", "replay_transforms", "shuffle_augmentations",
    "guidance_type", "diff_output_preservation_class", "token_warmup_min", "validation_seed",
    "fp_latent_window_size", "audio_normalize", "audio_preserve_pitch",
)  # fmt: skip
_SIZE_RULES = re.compile(r"m(in|ax)_bucket_reso|bucket_(reso_steps|tolerance)|.*no_resize_control")
# The values with which these settings change nothing. Any other setting must be off or empty.
_NEUTRAL: dict[str, Any] = {
    **dict.fromkeys(("network_multiplier", "network_weight", "loss_multiplier", "scale"), 1),
    **dict.fromkeys(("control_resolution", "qwen_image_edit_control_resolution"), [1024, 1024]),
    "type": "image",
    "num_frames": 1,
    "trim_auto_frame_count_tail": True,
    "caption_separator": ",",
    "resize_interpolation": "lanczos",
    "full_size_control_images": True,
    "control_transparent_color": [255, 255, 255],
}
_EXTRACTIONS = ("head", "chunk", "slide", "uniform", "full")
_FULL_FRAMES = 129  # musubi-tuner's default for max_frames.
_FRAMES_MAX = 1024
_JOB_FPS = 24.0  # ai-toolkit's default.


class Pace(Enum):
    """Which of a clip's frames follow each other in a sample."""

    RESAMPLED = auto()  # Those that are shown at the times of the frame rate.
    STORED = auto()  # musubi-tuner: all, or fewer if `source_fps` is above the model's rate.
    SPREAD = auto()  # ai-toolkit: evenly spaced from the first to the last, repeated if need be.
    STRIDED = auto()  # ai-toolkit: every Nth, for the rate nearest to `fps`; else as SPREAD.


@dataclass(frozen=True)
class Subset:
    """Paths are names in a source's listing. Empty sizes and frames are those of the flags."""

    folder: str | None = None
    table: str | None = None
    captions_file: str | None = None
    mask_folders: tuple[str, ...] = ()
    control_folders: tuple[str, ...] = ()
    repeats: int | None = None  # None: by the folder's name.
    is_regularization: bool | None = None  # None: by the folder's name.
    caption: str = ""  # Of files without one.
    caption_suffix: str = ""  # Of the caption files' names.
    text_before: str = ""
    text_after: str = ""
    trigger: str | None = None
    caption_dropout: float = 0
    shuffles: bool = False
    kept_tags: int = 0
    flips: bool = False
    alpha_mask: bool = False
    sizes: tuple[tuple[int, int], ...] = ()
    has_buckets: bool = True
    enlarges: bool = True  # Whether a file that is smaller than its bucket is scaled up.
    reads_pictures: bool = True  # Of its folder.
    reads_clips: bool = True
    frames: tuple[int, ...] = ()
    pace: Pace = Pace.RESAMPLED
    fps: float = 0  # 0: that of the flag or the model.
    source_fps: float = 0
    wants_first_frame: bool = False
    is_job: bool = False  # In ai-toolkit, the number of frames decides whether clips are read.
    extraction: str = "head"  # In musubi-tuner's terms.
    frame_stride: int = 1
    frame_sample: int = 1
    batch_size: int = 1  # Only compared with --micro-batch-size.

    @property
    def folders(self) -> list[str]:
        return list(filter(None, (self.folder, *self.mask_folders, *self.control_folders)))

    def with_flags(self, options: Options) -> "Subset":
        """A flag that is given overrides the config."""
        reads_clips = self.reads_clips or (self.is_job and (options.num_frames or 1) > 1)
        sets_pace = options.fps or options.frame_extraction != "head"
        return replace(
            self,
            trigger=options.trigger_word or self.trigger,
            caption_dropout=0 if options.caption_dropout else self.caption_dropout,
            shuffles=options.shuffle_caption or self.shuffles,
            kept_tags=self.kept_tags if options.keep_tokens is None else options.keep_tokens,
            flips=options.flip_aug or self.flips,
            alpha_mask=options.alpha_mask or self.alpha_mask,
            sizes=() if options.resolution or options.height else self.sizes,
            reads_clips=reads_clips,
            frames=() if options.num_frames else self.frames,
            pace=Pace.RESAMPLED if sets_pace else self.pace,
            fps=options.fps or self.fps,
            extraction=self.extraction if options.frame_extraction == "head" else "head",
        )


class _Settings:
    """Hands out checked values. What is left in `values` has not been used."""

    def __init__(self, config: DatasetConfig, values: dict[str, Any]) -> None:
        self._config, self.values = config, dict(values)

    def take(self, keys: str, default: Any, least: float = 0, most: float = 100_000) -> Any:
        """The value of one of these keys, which must have the type of `default`."""
        for key in keys.split():
            if (value := self.values.pop(key, None)) is not None:
                return self._checked(key, value, type(default), least, most)
        return default

    def numbers(self, key: str, most: int) -> list[int]:
        given = self.values.pop(key, [])
        values = given if isinstance(given, list) else [given]
        return [self._checked(key, one, int, 1, most) for one in values]

    def _checked(self, key: str, value: Any, kind: type, least: float, most: float) -> Any:
        is_number = kind in (int, float)
        fits = type(value) is kind or (kind is float and type(value) is int)
        if not fits or (is_number and not least <= value <= most):
            name = {bool: "true or false", str: "text", int: "an integer", float: "a number"}[kind]
            raise self._config.error(
                f"{key} must be {name}" + f" from {least} to {most}" * is_number
            )
        return value


def read_subsets(config: DatasetConfig, findings: Findings) -> list[Subset]:
    """Reports the settings that are not applied. Raises YetoError."""
    out = []
    for values in config.subsets:
        settings = _Settings(config, values)
        subset = _subset(config, settings)
        if config.is_job:
            out.append(_with_job_clips(subset, settings))
        else:
            out.append(_with_toml_clips(config, subset, settings))
        read = ["caption_extension", "caption_ext", *sum(PATH_KEYS.values(), ())]
        if not (subset.mask_folders or subset.alpha_mask):
            read += ["mask_min_value", "invert_mask"]
        if not subset.control_folders:
            read += ["control_transparent_color", "full_size_control_images"]
        for key, value in settings.values.items():
            is_neutral = value == _NEUTRAL[key] if key in _NEUTRAL else not value
            if is_neutral or key in read or key.startswith(_WITHOUT_EFFECT):
                continue
            if _SIZE_RULES.fullmatch(key):
                findings.note("settings replaced by Yeto's own buckets", [key])
            else:
                findings.unapplied.append(key)
    _report_confused_paths(config, findings)
    return out


def _report_confused_paths(config: DatasetConfig, findings: Findings) -> None:
    """A path that does not exist is found by its end, so reg/images may lead to the subject's."""
    first: dict[str | None, str] = {}
    for values in config.subsets:
        for given in filter(None, map(values.get, sum(PATH_KEYS.values(), ()))):
            for text in given if isinstance(given, list) else [given]:
                other = first.setdefault(place := config.locate(text), text)
                is_guess = place in config.found_by_end.values()
                if is_guess and ntpath.normpath(other) != ntpath.normpath(text):
                    hint = "write them relative to the config's folder"
                    findings.refuse(f"two paths lead to {place}", f"{other}, {text}", hint)


def _subset(config: DatasetConfig, settings: _Settings) -> Subset:
    places, take = {role: config.places(settings.values, role) for role in PATH_KEYS}, settings.take
    if len(places["folder"] + places["table"]) != 1:
        keys = ", ".join(PATH_KEYS["folder"] + PATH_KEYS["table"])
        raise config.error(f"each dataset or subset needs exactly one of {keys}")
    sides = settings.numbers("resolution", 8192)
    sizes = [(side, side) for side in sides]
    if not config.is_job and len(sides) > 1:
        if len(sides) > 2:
            raise config.error("resolution must be a number or [width, height]")
        sizes = [(sides[0], sides[1])]
    return Subset(
        folder=next(iter(places["folder"]), None),
        table=next(iter(places["table"]), None),
        captions_file=next(iter(places["captions"]), None),
        mask_folders=tuple(places["masks"]),
        control_folders=tuple(places["controls"]),
        repeats=take("num_repeats", 1),
        is_regularization=take("is_reg", False),
        caption=take("class_tokens default_caption", ""),
        caption_suffix=caption_suffix(settings.values),
        text_before=take("caption_prefix", ""),
        text_after=take("caption_suffix", ""),
        trigger=take("trigger_word", ""),
        caption_dropout=take("caption_dropout_rate", 0.0, most=1),
        shuffles=take("shuffle_caption shuffle_tokens", False),
        kept_tags=take("keep_tokens", 0),
        flips=take("flip_aug flip_x", False),
        alpha_mask=take("alpha_mask", False),
        sizes=tuple(sizes),
        has_buckets=take("enable_bucket buckets", True),
        enlarges=not take("bucket_no_upscale", False),
        batch_size=take("batch_size", 1),
        is_job=config.is_job,
    )


def _with_toml_clips(config: DatasetConfig, subset: Subset, settings: _Settings) -> Subset:
    """As in musubi-tuner, whose folders hold either pictures or clips. kohya has only pictures."""
    take, has_clips = settings.take, bool(settings.values.get("video_directory"))
    frames = settings.numbers("target_frames", _FRAMES_MAX)
    longest = take("max_frames", _FULL_FRAMES, 1)
    if (extraction := take("frame_extraction", "head")) not in _EXTRACTIONS:
        raise config.error(f"frame_extraction must be one of {', '.join(_EXTRACTIONS)}")
    of_clips = replace(
        subset,
        reads_pictures=not has_clips,
        frames=(longest,) if extraction == "full" else tuple(frames),
        pace=Pace.STORED,
        source_fps=take("source_fps", 0.0, 0.1, 1000),
        extraction=extraction,
        frame_stride=take("frame_stride", 1, 1),
        frame_sample=take("frame_sample", 1, 1),
    )
    return of_clips if has_clips or subset.table else replace(subset, reads_clips=False)


def _with_job_clips(subset: Subset, settings: _Settings) -> Subset:
    """As in ai-toolkit, which reads clips only if it is to take several frames of them."""
    take = settings.take
    frames, fps = take("num_frames", 1, 1, _FRAMES_MAX), take("fps", _JOB_FPS, 0.1, 240)
    spreads = take("shrink_video_to_frames", True)
    subset = replace(subset, wants_first_frame=take("do_i2v", False))
    if take("auto_frame_count", False):
        return replace(subset, frames=(_FRAMES_MAX,), fps=fps)
    take("trim_auto_frame_count_tail", True)  # It has no effect here.
    lengths = (frames,) if frames > 1 else ()
    subset = replace(subset, reads_clips=frames > 1, frames=lengths, pace=Pace.SPREAD)
    return subset if spreads else replace(subset, pace=Pace.STRIDED, fps=fps)


def size_flags(subset: Subset, multiple: int) -> dict[str, Any]:
    """The options that give a subset's sizes, rounded to what the model takes."""

    def rounded(side: float) -> int:
        return max(1, round(side / multiple)) * multiple

    if len(subset.sizes) == 1 and not subset.has_buckets:
        return {"width": rounded(subset.sizes[0][0]), "height": rounded(subset.sizes[0][1])}
    out: dict[str, Any] = {} if subset.has_buckets else {"bucket_by_shape": False}
    if subset.sizes:
        out["resolution"] = ",".join(str(rounded(math.sqrt(w * h))) for w, h in subset.sizes)
    return out
