# SPDX-License-Identifier: Apache-2.0
"""Finds the captioned files behind a --data value: in a folder, a table, or a Hub dataset."""

import hashlib
import os
import posixpath
import re
import struct
import unicodedata
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from yeto import version
from yeto._core import data
from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.learner.outage import retrying_hub
from yeto.tasks.diffusion import tables
from yeto.tasks.diffusion.cache import CacheFolder
from yeto.tasks.diffusion.media import CAPTION_SUFFIXES, TABLE_SUFFIXES, MediaError
from yeto.text.tokenizer import file_digest

CAPTION_BYTES_MAX = 65536
_MEDIA_COLUMNS = ("file_name", "image", "video", "image_path", "video_path", "media_path", "path")
_CAPTION_COLUMNS = ("text", "caption", "prompt")
_CONTROL_COLUMNS = ("control_image", "control_path", "control_file_name", "conditioning_image")
_CONTROL_FOLDER = "control"
# kohya's REPEATS_NAME. Longer numbers and leading zeros are years and sort keys.
_REPEATS_FOLDER = re.compile(r"([1-9]\d{0,2})_(.+)")


@dataclass(frozen=True)
class MediaFile:
    path: Path
    digest: str


@dataclass(frozen=True)
class Entry:
    """An image or clip with its caption. `place` names it in messages."""

    place: str
    file: MediaFile
    caption: str
    control: MediaFile | None
    repeats: int


@dataclass(frozen=True)
class Problem:
    """Why a file or row is left out."""

    place: str
    rule: str
    text: str

    def __str__(self) -> str:
        place = self.place.encode(errors="replace").decode()
        return f"{place}: {self.text} ({self.rule})"


class Source:
    """One --data or --val-data value. Raises YetoError or DataError."""

    def __init__(self, options: Options, text: str) -> None:
        self._options = options
        word = data.find_media(os.fsencode(text))
        self.weight: float | None = word["weight"]
        self.repeat: int = word["repeat"]
        self.rows_max: int | None = word["rows"]
        self.revision: str | None = None
        self.notes: list[str] = []
        names = [os.fsdecode(name) for name in word["names"]]
        place = os.fsdecode(word["place"])
        self._other_splits: set[str] = set()
        if names:
            if word["config"] or word["split"] not in (None, "train"):
                hint = "pass the folder of that split; split= and config= are for Hub datasets"
                raise YetoError("E_CONFLICT", "a local folder has no splits", text, hint)
            self.name, self._only_listed = Path(place).name, Path(place).is_file()
            self._folder = Path(place).parent if self._only_listed else Path(place)
            if (found_repeats := _REPEATS_FOLDER.fullmatch(self.name)) and self.repeat == 1:
                self.notes.append(
                    f"the name {self.name} sets repeats only inside --data; pass the folder above "
                    f"it, or add #repeat={found_repeats[1]}"
                )
        else:
            self._only_listed = False
            names = self._download(place.removeprefix("hub:"), word["config"], word["split"])
        self._names = {_normal(name): name for name in names}
        with ThreadPoolExecutor() as pool:
            found = list(pool.map(self._digest, names))
        self._digests = {name: digest for name, (_, digest) in zip(names, found, strict=True)}
        # As data::add_digests computes it, for yeto verify.
        packed = (struct.pack("<Q", size) + bytes.fromhex(digest) for size, digest in found)
        self.digest = hashlib.sha256(b"".join(packed)).hexdigest()
        decoders = version("pillow"), version("av")
        self.cache = CacheFolder(options, f"files of {self.name}", "files", self.digest, decoders)
        self._captions: dict[str, str] = {}
        self._controls: dict[str, str] = {}
        for name in reversed(names):
            stem, suffix = posixpath.splitext(_normal(name))
            folder, leaf = posixpath.split(stem)
            if suffix.lower() in CAPTION_SUFFIXES:
                self._captions.setdefault(stem, name)  # .txt comes before .caption.
            elif posixpath.basename(folder) == _CONTROL_FOLDER:
                self._controls[posixpath.join(posixpath.dirname(folder), leaf)] = name

    def record(self, rows: int) -> dict[str, Any]:
        """Its entry in a manifest's `data`."""
        kind = "hub" if self.revision else "file" if self._only_listed else "folder"
        name = self.name.encode(errors="replace").decode()
        return {
            "source": kind, "id": name, "revision": self.revision, "content_sha256": self.digest,
            "format": "media", "rows": rows, "weight": self.weight, "files": len(self._digests),
        }  # fmt: skip

    def entries(self) -> Iterator[Entry | Problem]:
        """The rows of its tables, and then the files that no table lists."""
        used = set(self._controls.values())
        for name in self._digests:
            if name.lower().endswith(TABLE_SUFFIXES):
                yield from self._table_entries(name, used)
        for name in () if self._only_listed else self._digests:
            if name not in used and not name.lower().endswith(TABLE_SUFFIXES + CAPTION_SUFFIXES):
                try:
                    yield self._entry(name, name, self._file(name), "", None)
                except MediaError as error:
                    yield Problem(name, error.rule, str(error))

    def _download(self, place: str, config: str | None, split: str | None) -> list[str]:
        from yeto.bridge import hub

        self.name, _, revision = place.partition("@")
        revision = self._options.recipe.get("data_revision", revision)
        commit, names, others = retrying_hub(
            lambda: hub.resolve_media(self.name, revision, config or "", split or "")
        )
        with ThreadPoolExecutor(8) as pool:
            fetched = retrying_hub(
                lambda: list(pool.map(lambda name: hub.fetch(self.name, commit, name), names))
            )
        self._folder = Path(fetched[0]["path"]).parents[names[0].count("/")]
        self.revision, self._other_splits = commit, set(others)
        return names

    def _digest(self, name: str) -> tuple[int, str]:
        try:
            return file_digest(self._folder / name)
        except OSError as error:
            what, hint = f"the file cannot be read: {error.strerror}", "change its permissions"
            raise YetoError("E_DATA", what, str(self._folder / name), hint) from error

    def _file(self, name: str) -> MediaFile:
        return MediaFile(self._folder / name, self._digests[name])

    def _table_entries(self, table: str, used: set[str]) -> Iterator[Entry | Problem]:
        options, is_first = self._options, True
        for number, row in tables.read_rows(self._folder / table):
            place = f"{table}:{number}"
            if isinstance(row, str):
                yield Problem(place, "broken", row)
                continue
            media = tables.find_column(row, options.image_column, _MEDIA_COLUMNS)
            text = tables.find_column(row, options.prompt_column, _CAPTION_COLUMNS)
            control = tables.find_column(row, options.control_column, _CONTROL_COLUMNS)
            if is_first and not self._has_columns(table, row, media, text, control):
                return
            is_first = False
            cell = row.get(media or "")
            if isinstance(cell, str) and self._relative(table, cell) in self._other_splits:
                continue
            try:
                name, file = self._cell_file(table, cell, used)
                given = row.get(control or "")
                other = self._cell_file(table, given, used)[1] if given else None
                place += f" ({name})" if name else ""
                yield self._entry(place, name, file, row.get(text or "") or "", other)
            except MediaError as error:
                yield Problem(place, error.rule, str(error))

    def _has_columns(self, table: str, row: dict[str, Any], *found: str | None) -> bool:
        """False for a table that happens to lie in the folder. Raises YetoError for any other."""
        is_meant = self._only_listed or self.revision or Path(table).stem.lower() == "metadata"
        if found[0] is None and not is_meant:
            self.notes.append(f"{table} has no column of images or clips, and is ignored")
            return False
        for flag, column in zip(("image", "prompt", "control"), found, strict=True):
            named = getattr(self._options, f"{flag}_column")
            if column is None and (named or flag == "image"):
                what = f"the table has no column {named or 'of images or clips'}"
                hint = f"name one of these with --{flag}-column: {', '.join(row)}"
                raise YetoError("E_DATA", what, str(self._folder / table), hint)
        if found[1] is None and (unused := [name for name in row if name not in found]):
            hint = f"--prompt-column can name one of these: {', '.join(unused)}"
            self.notes.append(f"{table} has no column of captions; {hint}")
        return True

    def _relative(self, table: str, cell: str) -> str:
        """An absolute path counts from the data folder's name on, so that the folder can move."""
        path = _normal(cell).replace("\\", "/")
        if re.match(r"/|[A-Za-z]:/", path):
            marks = re.finditer(f"(?=/{re.escape(_normal(self._folder.name))}/(.*))", path)
            return next((mark[1] for mark in marks if mark[1] in self._names), path)
        return posixpath.normpath(posixpath.join(posixpath.dirname(_normal(table)), path))

    def _cell_file(self, table: str, cell: Any, used: set[str]) -> tuple[str, MediaFile]:
        """The name of a cell's file, which is empty for embedded bytes, and the file."""
        if isinstance(cell, dict):
            cell = cell.get("bytes") or cell.get("path")
        if isinstance(cell, bytes):
            digest = hashlib.sha256(cell).hexdigest()
            is_mp4 = cell[4:8] == b"ftyp" and cell[8:11] not in (b"avi", b"hei", b"mif")
            is_clip = is_mp4 or cell.startswith(b"\x1aE\xdf\xa3") or cell[8:12] == b"AVI "
            stored = self.cache.path / (digest + (".mp4" if is_clip else ".image"))
            return "", MediaFile(
                stored if stored.exists() else self.cache.put(stored.name, cell), digest
            )
        if not isinstance(cell, str) or not cell:
            raise MediaError("missing", "the row names no file")
        if (name := self._names.get(self._relative(table, cell))) is None:
            raise MediaError("missing", f"{cell[:200]} is not an image or clip in the data folder")
        used.add(name)
        return name, self._file(name)

    def _entry(
        self, place: str, name: str, file: MediaFile, caption: Any, control: MediaFile | None
    ) -> Entry:
        stem = posixpath.splitext(_normal(name))[0]
        if not isinstance(caption, str):
            raise MediaError("uncaptioned", f"its caption is a {type(caption).__name__}, not text")
        folder = _REPEATS_FOLDER.fullmatch(posixpath.basename(posixpath.dirname(stem)))
        caption = caption.strip() or self._caption_file(stem) or self._options.instance_prompt
        if not (caption := caption or (folder[2] if folder else "")):
            raise MediaError("uncaptioned", "it has no caption")
        caption = with_trigger(caption, self._options.trigger_word)
        if len(caption) > CAPTION_BYTES_MAX or re.search("[\0\ud800-\udfff]", caption):
            raise MediaError("uncaptioned", "its caption is too long, or is not valid text")
        if control is None and stem in self._controls:
            control = self._file(self._controls[stem])
        return Entry(place, file, caption, control, int(folder[1]) if folder else 1)

    def _caption_file(self, stem: str) -> str:
        if (name := self._captions.get(stem)) is None:
            return ""
        if (self._folder / name).stat().st_size > CAPTION_BYTES_MAX:
            raise MediaError("uncaptioned", f"{name} has more than {CAPTION_BYTES_MAX} bytes")
        try:
            return tables.decode((self._folder / name).read_bytes()).replace("\r\n", "\n").strip()
        except UnicodeDecodeError as error:
            raise MediaError("uncaptioned", f"{name} is not UTF-8") from error


def with_trigger(caption: str, trigger: str | None) -> str:
    if not trigger:
        return caption
    caption = caption.replace("[trigger]", trigger)
    if re.search(rf"(?<!\w){re.escape(trigger)}(?!\w)", caption):
        return caption
    return f"{trigger}, {caption}"


def _normal(name: str) -> str:
    """macOS and Windows store accents in names in different ways."""
    return unicodedata.normalize("NFC", name)
