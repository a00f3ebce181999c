# SPDX-License-Identifier: Apache-2.0
"""The examples of a run: every file checked, cut and put into its buckets. Needs no PyTorch."""

import json
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import astuple, dataclass
from itertools import islice
from typing import Any

from PIL.Image import Image

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion import media
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.cache import key_of, with_progress
from yeto.tasks.diffusion.family import Size
from yeto.tasks.diffusion.media import MediaError, Probe
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder
from yeto.tasks.diffusion.sources import Entry, MediaFile, Problem, Source

LISTED = 20
_ENLARGED_MAX = 4  # Per side. A smaller file would teach the model to blur.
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

    @property
    def pixels_key(self) -> str:
        """Of all that decides its pixels and those of its control image."""
        control = self.entry.control and self.entry.control.digest
        size = astuple(self.size)
        return key_of(self.entry.file.digest, control, size, self.times, self.resize_mode)

    @property
    def crop(self) -> tuple[int, int, int, int]:
        """The original height and width, and the top and left of the crop after scaling."""
        probe, size = self.probe, self.size
        scale = max(size.width / probe.width, size.height / probe.height)
        top, left = probe.height * scale - size.height, probe.width * scale - size.width
        half = 0.5 if self.resize_mode == "crop" else 0
        return probe.height, probe.width, round(half * top), round(half * left)

    def frames(self) -> list[Image]:
        return self._read(self.entry.file, self.times)

    def control(self) -> Image | None:
        return self._read(self.entry.control, ())[0] if self.entry.control else None

    def _read(self, file: MediaFile, times: tuple[float, ...]) -> list[Image]:
        try:
            frames = media.read_clip(file.path, times) if times else [media.read_image(file.path)]
            return [media.resized(frame, self.size, self.resize_mode) for frame in frames]
        except MediaError as error:
            what = f"{self.entry.place} has changed since it was checked: {error}"
            raise YetoError("E_DATA", what, str(file.path), "restore the file") from error


class Examples:
    """Raises YetoError or DataError if the data would be refused, unless `lenient`."""

    def __init__(self, options: Options, base: PipelineFolder, lenient: bool = False) -> None:
        self._options, self._base, self._family = options, base, base.family
        self.buckets = Buckets(options, base.family)
        self.training: list[Example] = []
        self.heldout: list[Example] = []
        self.problems: list[Problem] = []
        self.rows: list[int] = []  # Of each source: its files or table rows.
        recipe = options.recipe
        self.trained_sources = len(recipe["data"])
        self.sources = [
            Source(options, text) for text in recipe["data"] + recipe.get("val_data", [])
        ]
        left = int(recipe.get("max_rows", 1 << 62))
        for index, source in enumerate(self.sources):
            is_trained = index < self.trained_sources
            most = min(source.rows_max or 1 << 62, left if is_trained else 1 << 62)
            entries = list(islice(source.entries(), most))
            left -= len(entries) * is_trained
            self.rows.append(len(entries))
            (self.training if is_trained else self.heldout).extend(self._check(index, entries))
        self._hold_out()
        if not lenient:
            self._refuse_if_unfit()

    def digest(self) -> str:
        """Of what is trained and evaluated, in its order. Paths and names are no part of it."""
        lists = [
            [(one.pixels_key, one.entry.caption, one.entry.repeats, one.source) for one in part]
            for part in (self.training, self.heldout)
        ]
        return key_of(lists, self._family.pipeline, self._base.family_digest, self.buckets.fps)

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
        repeats = Counter(entry.repeats for entry in entries)
        if repeats.keys() - {1}:
            told = (f"{count} files {times} times" for times, count in sorted(repeats.items()))
            lines.append(f"each epoch, by the folder names: {', '.join(told)}")
        return lines

    def warnings(self, most: int = LISTED) -> list[str]:
        out = [f"left out {problem}" for problem in self.problems[:most]]
        if len(self.problems) > most:
            out.append(f"left out {len(self.problems) - most} more; yeto data check lists all")
        if small := [one for one in self.training if _enlarged(one.probe, one.size) > 2]:
            files, first = len({one.entry for one in small}), small[0].entry.place
            out.append(f"{files} files are enlarged more than twice, starting with {first}")
        return out + [note for source in self.sources for note in source.notes]

    def _check(self, index: int, entries: list[Entry | Problem]) -> list[Example]:
        source = self.sources[index]
        files = [e for e in entries if isinstance(e, Entry)]
        probes = self._probe(source, [f for e in files for f in (e.file, e.control) if f])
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
        return suffix in media.CLIP_SUFFIXES or (suffix == ".gif" and self._family.frames > 1)

    def _probe(self, source: Source, files: list[MediaFile]) -> dict[MediaFile, list[Any]]:
        """Of each file the fields of its `Probe`, or the rule and text of its problem."""
        known: dict[str, list[Any]] = {}
        with suppress(OSError, ValueError):
            known = json.loads((source.cache.path / "probes.json").read_bytes())

        def key(file: MediaFile) -> str:
            return f"{file.digest} {'clip' if self._is_clip(file) else 'image'}"

        def probe(file: MediaFile) -> list[Any]:
            try:
                if self._is_clip(file):
                    return list(astuple(media.probe_clip(file.path)))
                return list(media.read_image(file.path).size)
            except MediaError as error:
                return [error.rule, str(error)]

        if new := {key(file): file for file in files if key(file) not in known}:
            with ThreadPoolExecutor(8) as pool:
                found = pool.map(probe, new.values())
                shown = with_progress(found, len(new), "checking files", self._options.check)
                known |= zip(new, shown, strict=True)
            source.cache.put("probes.json", json.dumps(known).encode())
        return {file: known[key(file)] for file in files}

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
            if isinstance(probes[entry.control][0], str) or self._is_clip(entry.control):
                raise MediaError("control", "its control image cannot be decoded as an image")
        probe = Probe(*found)
        cuts = self.buckets.cuts(probe) if self._is_clip(entry.file) else [()]
        if family.takes == "first-frame" and len(cuts[0]) < 2:
            raise MediaError("short", "image-to-video needs a clip of several frames")
        if (fixed := family.fixed_size) and fixed.frames > max(1, len(cuts[0])):
            raise MediaError("short", f"this model needs clips of {fixed.frames} frames")
        shapes = [
            s for s in self.buckets.shapes(probe) if _enlarged(probe, Size(*s)) <= _ENLARGED_MAX
        ]
        if not shapes:
            size = f"{probe.width}x{probe.height}"
            raise MediaError("tiny", f"{size} would be enlarged more than {_ENLARGED_MAX} times")
        mode = self._options.resize_mode
        return [
            Example(entry, source, probe, Size(*shape, len(times) or 1), times, mode)
            for shape in shapes
            for times in cuts
        ]

    def _hold_out(self) -> None:
        """By content, so that copies of a file and its several sizes stay together."""
        recipe = self._options.recipe
        digests = {one.entry.file.digest for one in self.training}
        share = math.ceil(float(recipe.get("val_fraction", 0)) * len(digests))
        seed = int(recipe.get("val_seed", 0))
        ordered = sorted(digests, key=lambda digest: key_of(seed, digest))
        chosen = set(ordered[: int(recipe.get("val_rows", 0)) or share])
        self.heldout += [one for one in self.training if one.entry.file.digest in chosen]
        chosen |= {one.entry.file.digest for one in self.heldout}
        self.training = [one for one in self.training if one.entry.file.digest not in chosen]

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
            raise YetoError("E_DATA", "nothing is left to train on", recipe["data"][index], hint)


def _enlarged(probe: Probe, size: Size) -> float:
    return max(size.width / probe.width, size.height / probe.height)
