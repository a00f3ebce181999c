# SPDX-License-Identifier: Apache-2.0
"""The examples of a run: every file checked, cut and put into its buckets. Needs no PyTorch."""

import heapq
import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from functools import cache, partial
from itertools import product
from pathlib import Path
from typing import Any

from PIL.Image import Image, Transpose

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion import media
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.cache import key_of
from yeto.tasks.diffusion.family import Family, Size
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.media import MediaError, Probe
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder
from yeto.tasks.diffusion.sources import Entry, MediaFile, Problem, Source

LISTED = 20
_NAMED = 5  # In one line of a launch's warnings.
_ENLARGED_MAX = 4  # Per side. A smaller file would teach the model to blur.
_PROBE_FIELDS = len(fields(Probe))  # A cached probe with fewer is made again.
_HINTS = {
    "uncaptioned": "add NAME.txt beside each file, --prompt-column NAME, or --instance-prompt TEXT",
    "tiny": "lower --resolution, or use larger files",
    "control": "put NAME's control image at control/NAME.png, or name it with --control-column",
}


@dataclass(frozen=True)
class Example:
    """An entry at one size. `times` are the seconds of a clip's frames, and empty for an image."""

    entry: Entry
    source: int
    probe: Probe
    size: Size
    times: tuple[float, ...]
    resize_mode: str
    family: Family = field(compare=False, repr=False)
    control_sizes: tuple[Size, ...] = ()  # Of each of the entry's control images.
    is_flipped: bool = False  # With its mask and control images.

    @property
    def input_tokens(self) -> int:
        """Its own tokens and those of its control images, without the caption's."""
        return sum(map(self.family.tokens, (self.size, *self.control_sizes)))

    @property
    def latents_key(self) -> str:
        """Its name in the cache, which also depends on how the family sizes references."""
        if self.family.aligns_controls or not self.control_sizes:
            return self.pixels_key
        return key_of(self.pixels_key, list(map(str, self.control_sizes)))

    @property
    def pixels_key(self) -> str:
        """Of the files and settings that decide its pixels."""
        entry, size = self.entry, self.size
        control, mask = (file and file.digest for file in (entry.control, entry.mask))
        shape = size.width, size.height, size.frames
        first = entry.file.digest, control, shape, self.times, self.resize_mode
        more = [one.digest for one in entry.more_controls], mask, self.is_flipped, self.probe.is_hdr
        return key_of(*first, *more) if any(more) else key_of(*first)

    def prompt(self, caption: str) -> "Prompt":
        """What the text encoder gets for this example with this caption."""
        return (caption, self) if self.family.text_sees_controls and self.control_sizes else caption

    def variants(self) -> list["Example"]:
        """What is trained in its place, each equally often."""
        return [self, replace(self, is_flipped=True)] if self.entry.subset.flips else [self]

    @property
    def crop(self) -> tuple[int, int, int, int]:
        """The original height and width, and the top and left of the crop after scaling."""
        probe, size = self.probe, self.size
        scale = max(size.width / probe.width, size.height / probe.height)
        top, left = probe.height * scale - size.height, probe.width * scale - size.width
        half = 0.5 if self.resize_mode == "crop" else 0
        return probe.height, probe.width, round(half * top), round(half * left)

    def frames(self) -> list[Image]:
        file = self.entry.file
        with self._reading(file):
            if self.times:
                clip = media.read_clip(file.path, self.times, True, self.probe.is_hdr)
                return list(map(self._fitted, clip))
            return [self._fitted(media.read_image(file.path, self.entry.mask != file))]

    def controls(self) -> list[Image]:
        out = []
        for file, size in zip(self.entry.controls, self.control_sizes, strict=True):
            with self._reading(file):
                image = media.read_image(file.path)
            out.append(media.resized_control(image, self.family, size, self.resize_mode))
        return list(map(self._flipped, out))

    def control(self) -> Image | None:
        return next(iter(self.controls()), None)

    def mask(self) -> Image | None:
        """Mode L: the weight of each pixel in the loss."""
        if (file := self.entry.mask) is None:
            return None
        with self._reading(file):
            return self._fitted(media.read_mask(file.path, file == self.entry.file))

    def _fitted(self, image: Image) -> Image:
        return self._flipped(media.resized(image, self.size, self.resize_mode))

    def _flipped(self, image: Image) -> Image:
        return image.transpose(Transpose.FLIP_LEFT_RIGHT) if self.is_flipped else image

    @contextmanager
    def _reading(self, file: MediaFile) -> Iterator[None]:
        try:
            yield
        except MediaError as error:
            what = f"{self.entry.place} has changed since it was checked: {error}"
            raise YetoError("E_DATA", what, str(file.path), "restore the file") from error


Prompt = str | tuple[str, Example]  # With the example whose control images the text encoder sees.


class Examples:
    """Raises YetoError or DataError if the data would be refused, unless `lenient`."""

    def __init__(
        self, options: Options, base: PipelineFolder | Family, lenient: bool = False
    ) -> None:
        family = base if isinstance(base, Family) else base.family
        self._options, self._family = options, family
        self._family_digest = "" if isinstance(base, Family) else base.family_digest
        self.buckets = Buckets(options, family)
        self._buckets_of = cache(partial(Buckets, options, family))
        self._is_animation = cache(media.is_animation)
        self.findings = Findings()
        self.training: list[Example] = []
        self.heldout: list[Example] = []
        self.problems: list[Problem] = []
        self.rows: list[int] = []  # Of each source: its files or table rows.
        recipe = options.recipe
        self.trained_sources = len(recipe["data"])
        self.sources = [Source(options, text) for text in recipe["data"]]
        self.sources += [
            Source(options, text, held_out=True) for text in recipe.get("val_data", [])
        ]
        left = int(recipe.get("max_rows", 1 << 62))
        for index, source in enumerate(self.sources):
            is_trained = index < self.trained_sources
            most = min(source.rows_max or 1 << 62, left if is_trained else 1 << 62)
            entries = list(source.entries(most))
            left -= len(entries) * is_trained
            self.rows.append(len(entries))
            (self.training if is_trained else self.heldout).extend(self._check(index, entries))
        # If a config sets one frame rate for all clips, the model and its samples get that too.
        if len(rates := {one.entry.subset.fps for one in self.training if len(one.times) > 1}) == 1:
            self.buckets.fps = rates.pop() or self.buckets.fps
        self._hold_out()
        self._balance_regularization()
        self._report_missing_side_files()
        if not lenient:
            self._refuse_if_unfit()

    def digest(self) -> str:
        """Of what is trained and evaluated, in its order. Paths and names are no part of it."""
        lists = [[_identity(one) for one in part] for part in (self.training, self.heldout)]
        return key_of(lists, self._family.pipeline, self._family_digest, self.buckets.fps)

    def records(self) -> list[dict[str, Any]]:
        return [source.record(rows) for source, rows in zip(self.sources, self.rows, strict=True)]

    def describe(self) -> list[str]:
        entries = {one.entry: one for one in self.training}
        clips = sum(bool(one.times) for one in entries.values())
        heldout = len({one.entry for one in self.heldout})
        sizes = Counter(one.size for one in self.training)
        lines = [
            f"{len(entries) - clips:,} images and {clips:,} clips to train on, {heldout:,} held "
            f"out, {len(self.problems):,} left out",
            "buckets: " + ", ".join(f"{size} ({count})" for size, count in sizes.most_common()),
        ]
        roles = {
            "regularization images": sum(entry.is_regularization for entry in entries),
            "with a loss mask": sum(bool(entry.mask) for entry in entries),
            "with control images": sum(bool(entry.control) for entry in entries),
            "randomly flipped": sum(entry.subset.flips for entry in entries),
            "with shuffled tags": sum(entry.subset.shuffles for entry in entries),
            "tone-mapped from HDR": sum(one.probe.is_hdr for one in entries.values()),
        }
        if any(roles.values()):
            lines.append(
                "of these: " + ", ".join(f"{n:,} {role}" for role, n in roles.items() if n)
            )
        if seconds := sum({e.file: one.probe.seconds for e, one in entries.items()}.values()):
            share = min(1, _trained_seconds(self.training, self.buckets.fps) / seconds)
            hint = "; --frame-extraction chunk uses more" * (share < 0.5)
            lines.append(f"{100 * share:.0f} % of the clips' {seconds:,.1f} s are trained{hint}")
        repeats = Counter(entry.repeats for entry in entries)
        if repeats.keys() - {1}:
            told = (f"{count} files {times} times" for times, count in sorted(repeats.items()))
            lines.append(f"each epoch: {', '.join(told)}")
        return lines

    def warnings(self, most: int = LISTED) -> list[str]:
        out = [f"left out {problem}" for problem in self.problems[:most]]
        if len(self.problems) > most:
            out.append(f"left out {len(self.problems) - most} more; yeto data check lists all")
        if small := [one for one in self.training if _enlarged(one.probe, one.size) > 2]:
            files, first = len({one.entry for one in small}), small[0].entry.place
            out.append(f"{files} files are enlarged more than twice, starting with {first}")
        out += [note for source in self.sources for note in source.notes]
        return out + self._finding_lines(most if most > LISTED else _NAMED)

    def refuse_warnings_if_strict(self) -> None:
        is_strict = "strict" in self._options.recipe
        if is_strict and (lines := self._finding_lines(LISTED, only_warnings=True)):
            what = "--strict: some of the data may not be trained as it is meant"
            raise YetoError("E_DATA", what, "\n    ".join(lines), "fix these, or remove --strict")

    def _finding_lines(self, most: int, only_warnings: bool = False) -> list[str]:
        out = []
        for source in self.sources:
            prefix = f"{source.record(0)['id']}: " if len(self.sources) > 1 else ""
            out += [prefix + line for line in source.findings.lines(most, only_warnings)]
        return out + self.findings.lines(most, only_warnings)

    def _check(self, index: int, entries: list[Entry | Problem]) -> list[Example]:
        source = self.sources[index]
        probes = self._probe(source, [e for e in entries if isinstance(e, Entry)])
        out = []
        for entry in entries:
            if isinstance(entry, Entry):
                try:
                    out += self._examples(index, entry, probes)
                    continue
                except MediaError as error:
                    entry = Problem(entry.place, error.rule, str(error))
            prefix = f"{source.name}/" if len(self.sources) > 1 else ""
            self.problems.append(Problem(prefix + entry.place, entry.rule, entry.text))
        return out

    def _is_clip(self, file: MediaFile) -> bool:
        suffix = file.path.suffix.lower()
        if suffix in media.CLIP_SUFFIXES or self._family.frames == 1:
            return suffix in media.CLIP_SUFFIXES
        return suffix == ".gif" or self._is_animation(file.path)

    def _probe(self, source: Source, entries: list[Entry]) -> dict[MediaFile, list[Any]]:
        """Of each file the fields of its `Probe`, or the rule and text of its problem."""
        readers = {file: media.probe_image for e in entries for file in (e.file, *e.controls)}
        readers |= {e.mask: media.probe_mask for e in entries if e.mask and e.mask != e.file}
        readers |= dict.fromkeys(filter(self._is_clip, readers), media.probe_clip)
        keys = [f"{file.digest} {read.__name__} {_PROBE_FIELDS}" for file, read in readers.items()]
        jobs = (partial(_probe_fields, read, file.path) for file, read in readers.items())
        known = source.known.probes(dict(zip(keys, jobs, strict=True)))
        return {file: known[key] for file, key in zip(readers, keys, strict=True)}

    def _examples(
        self, source: int, entry: Entry, probes: dict[MediaFile, list[Any]]
    ) -> list[Example]:
        family, found = self._family, probes[entry.file]
        if isinstance(found[0], str):
            raise MediaError(*found)
        if self._is_clip(entry.file) and family.frames == 1:
            raise MediaError("video", "it is a clip, and this is an image model")
        if entry.control is None and family.takes == "control":
            raise MediaError("control", "it has no control image")
        if entry.control is not None:
            if not family.takes.endswith("control"):
                what = f"{entry.place} has a control image, but {family.pipeline} takes none"
                raise YetoError("E_DATA", what, hint="remove the control folder or column")
            if len(entry.controls) > family.controls_max:
                what = f"{entry.place} has {len(entry.controls)} control images"
                hint = f"{family.pipeline} takes at most {family.controls_max}"
                raise YetoError("E_DATA", what, hint=hint)
        probe, buckets = Probe(*found), self._buckets_of(entry.subset)
        if entry.mask == entry.file and not probe.has_alpha:
            entry = replace(entry, mask=None)
        for role, file in ("mask", entry.mask), *(("control", one) for one in entry.controls):
            if file and (isinstance(probes[file][0], str) or self._is_clip(file)):
                raise MediaError(role, f"its {role} image cannot be decoded as an image")
        if entry.mask:
            mask = Probe(*probes[entry.mask])
            if not math.isclose(mask.width * probe.height, mask.height * probe.width, rel_tol=0.02):
                raise MediaError(
                    "mask", f"its mask of {mask.width}x{mask.height} has another shape"
                )
            if mask.is_dark and entry.mask != entry.file:
                what = "files with a black mask, from which next to nothing is learned"
                self.sources[source].findings.warn(what, [entry.place], "paint the subject white")
        _report_lost_content(entry, probes, self.sources[source].findings)
        # Where a config asks for pictures, an animation gives its first frame.
        may_move = entry.subset.reads_clips or entry.file.path.suffix.lower() in media.CLIP_SUFFIXES
        cuts = buckets.cuts(probe) if may_move and self._is_clip(entry.file) else [()]
        if family.takes == "first-frame" and not (cuts := [cut for cut in cuts if len(cut) > 1]):
            raise MediaError("short", "image-to-video needs a clip of several frames")
        if (fixed := family.fixed_size) and fixed.frames > max(1, len(cuts[-1])):
            raise MediaError("short", f"this model needs clips of {fixed.frames} frames")
        shapes = [s for s in buckets.shapes(probe) if _enlarged(probe, Size(*s)) <= _ENLARGED_MAX]
        if not shapes:
            own = f"{probe.width}x{probe.height}"
            raise MediaError("tiny", f"{own} would be enlarged more than {_ENLARGED_MAX} times")
        originals = [Size(*probes[file][:2]) for file in entry.controls]
        mode, out = self._options.resize_mode, []
        for shape, times in product(shapes, cuts):
            size = Size(*shape, len(times) or 1)
            controls = tuple(family.control_size(one, Size(*shape)) for one in originals)
            out.append(Example(entry, source, probe, size, times, mode, family, controls))
        return out

    def _hold_out(self) -> None:
        """By content, so that copies of a file and its several sizes stay together."""
        recipe = self._options.recipe
        digests = {e.entry.file.digest for e in self.training if not e.entry.is_regularization}
        share = math.ceil(float(recipe.get("val_fraction", 0)) * len(digests))
        seed = int(recipe.get("val_seed", 0))
        count = int(recipe.get("val_rows", 0)) or share
        chosen = set(heapq.nsmallest(count, digests, key=lambda digest: key_of(seed, digest)))
        self.heldout += [one for one in self.training if one.entry.file.digest in chosen]
        chosen |= {one.entry.file.digest for one in self.heldout}
        self.training = [one for one in self.training if one.entry.file.digest not in chosen]

    def _balance_regularization(self) -> None:
        """As in kohya, an epoch has as many regularization samples as others, unless their source
        has a weight or repeat of its own."""
        sources = self.sources
        wanted = sum(
            one.entry.repeats * sources[one.source].repeat
            for one in self.training
            if not one.entry.is_regularization
        )
        marked = [one for one in self.training if one.entry.is_regularization]
        if not marked:
            return
        if not wanted:
            what, hint = "all files are regularization images", "add #reg=false if they are not"
            self.findings.refuse(what, marked[0].entry.place, hint)
            return
        sizes = Counter(
            one.entry
            for one in marked
            if sources[one.source].weight is None and sources[one.source].repeat == 1
        )
        total, given, repeats = sum(e.repeats * n for e, n in sizes.items()), 0, {}
        running = 0
        for entry, count in sizes.items():  # Rounding the running sum spreads them evenly.
            running += entry.repeats * count
            repeats[entry] = max(0, math.ceil((running * wanted / total - given) / count))
            given += repeats[entry] * count
        spare = [entry.place for entry, count in repeats.items() if not count]
        self.findings.note(
            "regularization images beyond the number of other samples, not used", spare
        )
        self.training = [
            replace(one, entry=replace(one.entry, repeats=count))
            for one in self.training
            if (count := repeats.get(one.entry, one.entry.repeats))
        ]

    def _report_missing_side_files(self) -> None:
        own = [one for one in self.training if not one.entry.is_regularization]
        for role in ("mask", "control"):
            having = {(one.source, one.entry.subset) for one in own if getattr(one.entry, role)}
            for one in own:
                subset = one.entry.subset
                is_asked = role == "mask" and subset.alpha_mask
                if (is_asked or (one.source, subset) in having) and not getattr(one.entry, role):
                    what = f"files that lack their {role} image, trained without one"
                    self.sources[one.source].findings.warn(what, [one.entry.place])
        if self._options.prior_loss_weight is not None and len(own) == len(self.training):
            self.findings.note("flags that need regularization images", ["--prior-loss-weight"])
        if self._options.keep_tokens and not any(one.entry.subset.shuffles for one in own):
            self.findings.note("flags that need --shuffle-caption", ["--keep-tokens"])

    def _refuse_if_unfit(self) -> None:
        recipe, rows = self._options.recipe, sum(self.rows)
        allowed = 0 if "strict" in recipe else float(recipe.get("max_dropped", 5))
        if 100 * len(self.problems) > allowed * rows:
            rule = Counter(problem.rule for problem in self.problems).most_common(1)[0][0]
            more = "remove --strict" if "strict" in recipe else "raise --max-dropped"
            raise YetoError(
                "E_DATA",
                f"{len(self.problems)} of {rows} files cannot be trained on",
                "\n    ".join(map(str, self.problems[:LISTED])),
                f"{_HINTS.get(rule, 'fix or remove them')}; or {more} to train without them",
            )
        for index in sorted({*range(self.trained_sources)} - {e.source for e in self.training}):
            hint = "add images or clips, or hold out fewer"
            where = "\n    ".join([recipe["data"][index], *self._finding_lines(_NAMED)])
            raise YetoError("E_DATA", "nothing is left to train on", where, hint)
        self.refuse_warnings_if_strict()


def _probe_fields(read: Callable[[Path], Probe], path: Path) -> list[Any]:
    try:
        return list(vars(read(path)).values())
    except MediaError as error:
        return [error.rule, str(error)]


def _report_lost_content(
    entry: Entry, probes: dict[MediaFile, list[Any]], findings: Findings
) -> None:
    files = [("image", entry.file), *(("control image", one) for one in entry.controls)]
    if entry.mask and entry.mask != entry.file:
        files.append(("mask", entry.mask))
    for role, file in files:
        probe = Probe(*probes[file])
        on_white = "" if file == entry.mask else probe.loss_on_white
        if loss := probe.loss or on_white:
            what, _, hint = loss.partition("; ")
            findings.warn(f"files whose {role} {what}", [entry.place], hint)


def _identity(example: Example) -> tuple[Any, ...]:
    """Settings that are off add nothing."""
    entry, subset = example.entry, example.entry.subset
    shuffled = subset.shuffles and entry.caption_variants()
    more = entry.is_regularization, subset.flips, shuffled, subset.caption_dropout
    first = example.pixels_key, entry.caption, entry.repeats, example.source
    return (*first, *more) if any(more) else first


def _trained_seconds(examples: list[Example], fps: float) -> float:
    """Each frame stands for the time until the next one of its sample."""
    frames: dict[tuple[MediaFile, float], float] = {}
    for one in examples:
        steps = len(set(one.times)) - 1
        step = (one.times[-1] - one.times[0]) / steps if steps > 0 else 1 / fps
        frames |= {(one.entry.file, time): step for time in one.times}
    return sum(frames.values())


def _enlarged(probe: Probe, size: Size) -> float:
    return max(size.width / probe.width, size.height / probe.height)
