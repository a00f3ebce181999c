# SPDX-License-Identifier: Apache-2.0
"""Gives each file and column behind a --data value its role, and reports those without one."""

import hashlib
import os
import posixpath
import random
import re
import shlex
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any

from yeto._core import data
from yeto.bridge.dataset_config import ABSOLUTE_PATH, MEDIA_NAME
from yeto.bridge.stores import is_url
from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json
from yeto.learner.options import Options
from yeto.tasks.diffusion import tables
from yeto.tasks.diffusion._repeat_folders import RepeatFolders
from yeto.tasks.diffusion.cache import CacheFolder, key_of
from yeto.tasks.diffusion.columns import ColumnFinder, Columns
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.known_files import KnownFiles
from yeto.tasks.diffusion.listing import Listing, bucket_listing, hub_listing, local_listing
from yeto.tasks.diffusion.media import (
    CAPTION_SUFFIXES,
    CLIP_SUFFIXES,
    TABLE_SUFFIXES,
    MediaError,
    is_animation,
)
from yeto.tasks.diffusion.side_files import (
    REPEATS_FOLDER,
    SideFiles,
    is_regularization,
    name_within,
    normal,
    stem_of,
)
from yeto.tasks.diffusion.subsets import Subset, read_subsets

CAPTION_BYTES_MAX = 65536
TAG_ORDERS = 8  # Of a shuffled caption. Each is encoded and cached.
_LEFT_OUT_MAX = 0.05  # Of the images and clips.
_KIND_HINT = "image_directory reads only pictures, and video_directory only clips"
# Documents, settings, and what other trainers cache.
_NO_DATA = re.compile(
    r"\.(md|npz|safetensors|pt|toml|ya?ml|py|sh|bat|db|ini|log)$"
    r"|(^|/)((readme|license)[^/]*|(dataset_infos?|dataset_dict|state|metadata_cache)\.json)$",
    re.IGNORECASE,
)
_MASK_WORD = re.compile(r"(?<![a-z])(mask(s|ed)?|conditioning)(?![a-z])", re.IGNORECASE)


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
    more_controls: tuple[MediaFile, ...] = ()
    mask: MediaFile | None = None  # If this is `file`, its alpha channel is the mask.
    is_regularization: bool = False
    subset: Subset = Subset()

    @property
    def controls(self) -> tuple[MediaFile, ...]:
        return (self.control, *self.more_controls) if self.control else ()

    def caption_variants(self) -> list[str]:
        """The texts that are trained. They depend only on the caption, so that runs share them."""
        if not self.subset.shuffles:
            return [self.caption]
        tags = [tag.strip() for tag in self.caption.split(",") if tag.strip()]
        kept = max(self.subset.kept_tags, tags[:1] == [self.subset.trigger])
        dice = random.Random(key_of(self.caption))
        orders = (sorted(tags[kept:], key=lambda _: dice.random()) for _ in range(TAG_ORDERS))
        return [", ".join(tags[:kept] + order) for order in orders]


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

    def __init__(self, options: Options, text: str, held_out: bool = False) -> None:
        self._options = options
        word = find_media(text)
        self.weight: float | None = word["weight"]
        self.repeat: int = word["repeat"]
        self.rows_max: int | None = word["rows"]
        self.notes: list[str] = []
        self.findings = Findings()
        self._repeat_folders = RepeatFolders()
        self._table_sides: dict[Subset, SideFiles] = {}
        self._is_held_out = held_out
        self.listing = listing = list_media(options, word, text, held_out)
        self.name, self.revision = listing.name, listing.revision
        place = os.path.abspath(word["place"]) if word["names"] else word["place"]
        self.known = KnownFiles(options, self.name, os.fsdecode(place))
        digests = self.known.digests(list(listing.paths.values()))
        found = dict(zip(listing.paths, digests, strict=True))
        # As data::add_digests computes it, for yeto verify.
        packed = (struct.pack("<Q", size) + bytes.fromhex(one) for size, one in found.values())
        self.digest = hashlib.sha256(b"".join(packed)).hexdigest()
        self._unassigned: set[str] = set()
        self._other_splits = set(self._choose_split(word["split"], text, held_out))
        self._generated = self._generated_files()
        skipped = self._other_splits | self._generated
        self._digests = {name: one for name, (_, one) in found.items() if name not in skipped}
        self._names = {normal(name): name for name in self._digests}
        self._columns = ColumnFinder(options, self.findings)
        self._subsets = self._read_subsets(os.fsdecode(word["caption"]), word["reg"])
        self._used: set[str] = set()
        self._owners: dict[str, str] = {}  # The first image that took each mask or control image.
        above = Path(os.fsdecode(word["place"])).parent.name  # As in --data reg/1_dog.
        self._top = above if REPEATS_FOLDER.fullmatch(listing.folder_name) else listing.folder_name

    def record(self, rows: int) -> dict[str, Any]:
        """Its entry in a manifest's `data`."""
        return {
            "source": self.listing.kind, "id": self.name.encode(errors="replace").decode(),
            "revision": self.revision, "content_sha256": self.digest, "format": "media",
            "rows": rows, "weight": self.weight, "files": len(self.listing.paths),
        } | ({"held_out": True} if self._is_held_out else {})  # fmt: skip

    def entries(self, most: int | None = None) -> Iterator[Entry | Problem]:
        """The first `most` entries. Then it reports the files that even later ones do not use."""
        every = self._all_entries()
        yield from islice(every, most)
        findings, self.findings = self.findings, Findings()  # The later ones are not trained.
        may_embed = any(name.lower().endswith((".parquet", ".arrow")) for name in self._digests)
        try:  # Going through embedded files would write them all to the cache.
            is_complete = not any(may_embed for _ in every)
        except YetoError:
            is_complete = False
        self.findings = findings
        self._report_shortened_paths()
        if is_complete:
            self._report_unused()

    def _all_entries(self) -> Iterator[Entry | Problem]:
        """Of each subset the rows of its tables, and then the files that no table lists."""
        self._used = {self.listing.config_name}
        for subset in self._subsets:
            sides = self._side_files(subset)
            listed: dict[str, str] = {}  # The table that names each file first.
            for table in self._tables(subset):
                yield from self._table_entries(table, listed, subset, sides)
            captions = self._captions_json(subset.captions_file) if subset.captions_file else None
            unlisted = self._unlisted(subset, sides.media)
            if not self.listing.config:
                unlisted = self._without_skipped_folders(unlisted, sides)
            for name in unlisted:
                caption = _caption_in(captions, name) if captions else ""
                if caption is not None:
                    bare = Entry(name, self._file(name), caption, None, 1, subset=subset)
                    try:
                        yield self._completed(bare, name, sides)
                    except MediaError as error:
                        yield Problem(name, error.rule, str(error))

    @cached_property
    def _names_by_folder(self) -> dict[str, list[str]]:
        """The listing's names at any depth below each folder, in their order."""
        out = defaultdict(list)
        for name in self.listing.paths:
            for folder in map(str, PurePosixPath(name).parents):
                if name_within(folder, name):
                    out[folder].append(name)
        return out

    def _side_files(self, subset: Subset) -> SideFiles:
        """Indexes only a subset's own folders. Tables can name any file, and share an index."""
        digests = self._digests
        if subset.folder:
            names = (name for folder in subset.folders for name in self._names_by_folder[folder])
            return SideFiles({name: digests[name] for name in names if name in digests}, subset)
        key = Subset(
            mask_folders=subset.mask_folders,
            control_folders=subset.control_folders,
            caption_suffix=subset.caption_suffix,
        )
        if key not in self._table_sides:
            self._table_sides[key] = SideFiles(digests, subset)
        return self._table_sides[key]

    def _without_skipped_folders(self, media: list[str], sides: SideFiles) -> list[str]:
        self._repeat_folders = folders = RepeatFolders(media)
        skips_most = 2 * sum(map(folders.is_skipped, media)) > len(media)
        kept = []
        for name in media:
            if not folders.is_skipped(name):
                folders.report(name, self.findings)
                kept.append(name)
                continue
            what = "folders whose pictures are skipped, as in kohya"
            hint = "it trains only the pictures directly in folders named like 5_dog"
            folder = posixpath.dirname(name) or "."
            if self._is_named_like_mask(name, Subset()):
                self.findings.warn(what, [folder], "loss masks belong in mask/ inside --data")
            elif skips_most or folders.is_outermost_root(folder):  # These are rarely set aside.
                self.findings.warn(what, [folder], hint)
            else:
                self.findings.note(what, [folder], hint)
            self._used.update(filter(None, (name, sides.caption(name))))
            self._used.update(sides.images("mask", name), sides.images("control", name))
        return kept

    def _report_shortened_paths(self) -> None:
        """An absolute path is usually from another machine, but a relative one may be a mistake."""
        config = self.listing.config
        for path, name in config.found_by_end.items() if config else ():
            what = "paths that do not exist, matched by their end"
            if not ABSOLUTE_PATH.match(path):
                hint = "write them relative to the config's folder"
                self.findings.warn(what, [f"{path} as {name}"], hint)
            else:
                self.findings.note(what, [f"{path} as {name}"])

    def _choose_split(self, wanted: str | None, text: str, held_out: bool) -> list[str]:
        """Returns the files of the other splits."""
        listing = self.listing
        others, unassigned = listing.other_splits, listing.unassigned
        if listing.kind != "hub" and not (listing.named or listing.config):
            split = tables.choose_split(list(listing.paths), wanted, text, held_out)
            others, unassigned = split.other_splits, split.unassigned
            if not wanted:
                self._refuse_guess(split, text)
        elif listing.kind != "hub" and wanted not in (None, "train"):
            raise YetoError("E_CONFLICT", "this source has no splits", text, "remove split=")
        self._unassigned = set(unassigned)
        if wanted in (None, "train"):  # kohya's users keep reg/ beside train/.
            self._unassigned -= {name for name in unassigned if is_regularization(name)}
        self.findings.note("files of other splits, not read", others)
        return others

    def _refuse_guess(self, split: tables.Split, text: str) -> None:
        """Refuses a folder of which the names of its subfolders would leave out much."""
        has_tables = any(name.lower().endswith(TABLE_SUFFIXES) for name in split.chosen)
        guessed = tables.doubtful_splits(split) + ([] if has_tables else split.unassigned)
        generated = self._generated_files()
        lost = [name for name in guessed if _is_media(name) and name not in generated]
        lost = [name for name in lost if not is_regularization(name)]
        if len(lost) > max(1, _LEFT_OUT_MAX * (len(lost) + sum(map(_is_media, split.chosen)))):
            what = f"it is unclear whether {len(lost):,} files belong to the split {split.name}"
            flag = shlex.quote(f"{text}{',' if '#' in text else '#'}split={split.name}")
            hint = "to train them too, give each subfolder its own --data\n"
            self.findings.refuse(what, lost[0], f"{hint}to leave them out, pass --data {flag}")

    def _generated_files(self) -> set[str]:
        """ai-toolkit's depth maps and the like, and the samples of Yeto or a kohya project."""
        listing = self.listing
        is_project = any(re.match(r"(img|images?)/\d+_", name) for name in listing.paths)
        pattern = r"(^|/)(_controls/|__MACOSX/|samples/step-\d{6,}-[0-9a-f]{6}\.jpg$)"
        pattern += "|^(model|log|output)s?/" * (is_project and not listing.config)
        return {name for name in (*listing.paths, *listing.unread) if re.search(pattern, name)}

    def _read_subsets(self, caption: str, regularization: bool | None) -> list[Subset]:
        listing, subsets = self.listing, [Subset()]
        if listing.config:
            subsets = read_subsets(listing.config, self.findings)
            # Such a folder would be missing on other machines, which get copies of files.
            for folder in (folder for one in subsets for folder in one.folders):
                if not self._names_by_folder[folder]:
                    hint = "add the files, or remove the folder from the config"
                    raise listing.config.error(f"{folder} has no images or clips", hint)
            self.notes.append(
                f"the datasets are those of {listing.config_name}"
                + "; its model, network and training settings are not read" * listing.config.is_job
            )
        elif (repeats := REPEATS_FOLDER.fullmatch(listing.folder_name)) and self.repeat == 1 < int(
            repeats[1]
        ):
            hint = f"pass the folder above it, or add #repeat={repeats[1]}"
            self.findings.warn(
                "a folder's name sets repeats only inside --data", [repeats[0]], hint
            )
        if regularization is not None:
            subsets = [replace(one, is_regularization=regularization) for one in subsets]
        used = (replace(one, caption=caption or one.caption) for one in subsets if one.repeats != 0)
        return [one.with_flags(self._options) for one in used]

    def _tables(self, subset: Subset) -> list[str]:
        if self.listing.config:
            return [subset.table] if subset.table else []
        names = [name for name in self._digests if name.lower().endswith(TABLE_SUFFIXES)]
        names = [name for name in names if _is_metadata(name) or name not in self._unassigned]
        return sorted(names, key=lambda name: not _is_metadata(name))

    def _unlisted(self, subset: Subset, media: list[str]) -> list[str]:
        """The files of a subset that are trained although no table names them."""
        if (config := self.listing.config) and subset.folder:
            # Of the three trainers, only ai-toolkit reads subfolders.
            inside = ((name, name_within(subset.folder, name)) for name in media)
            names = [name for name, rest in inside if rest and (config.is_job or "/" not in rest)]
            return self._of_kind(subset, names)
        if config or self.listing.named:
            return []
        return [name for name in media if name not in self._used and name not in self._unassigned]

    def _of_kind(self, subset: Subset, names: list[str]) -> list[str]:
        """Those that the other trainer reads. An animation can be a picture as well as a clip."""

        def is_read(name: str) -> bool:
            if name.lower().endswith(CLIP_SUFFIXES):
                return subset.reads_clips
            is_gif = name.lower().endswith(".gif")
            return subset.reads_pictures or is_gif or is_animation(self.listing.paths[name])

        if (kept := list(filter(is_read, names))) or not names:
            return kept
        what = f"the config asks for {'clips' if subset.reads_clips else 'pictures'}"
        hint = "set num_frames" if subset.is_job else _KIND_HINT
        self.findings.refuse(f"{what} in a folder that has none", str(subset.folder), hint)
        return names  # Which a resumed run has trained so far.

    def _report_unused(self) -> None:
        listing, findings = self.listing, self.findings
        # What a table or config does not name is left out on purpose, unless it is in its folders.
        folders = {folder for one in self._subsets for folder in one.folders}
        has_split_tables = any(name.lower().endswith(TABLE_SUFFIXES) for name in self._other_splits)
        for name in (*self._digests, *listing.unread):
            if name in self._used or name in self._generated or _NO_DATA.search(name):
                continue
            is_meant = not (listing.named or listing.config) or any(
                name_within(folder, name)
                for folder in folders.intersection(map(str, PurePosixPath(name).parents))
            )
            if not is_meant or (has_split_tables and name in self._unassigned and _is_media(name)):
                findings.note("files that the table or config does not name", [name])
            elif name in self._unassigned:
                findings.warn(
                    "files in no split, not read", [name], "move them into a split's folder"
                )
            elif name.lower().endswith(CAPTION_SUFFIXES):
                hint = "an image has one caption: that of its table row, or NAME.txt beside it"
                findings.warn("caption files that are not used", [name], hint)
            elif _is_media(name):
                hint = "a mask or control image needs the name of its image"
                hint += ", and a subfolder needs its own subset" * bool(listing.config)
                if listing.config and name.lower().endswith(CLIP_SUFFIXES):
                    hint += "; clips need video_directory, or in a job num_frames"
                elif any(not one.reads_pictures for one in self._subsets):
                    hint += f"; {_KIND_HINT}"
                if any(one.captions_file for one in self._subsets):
                    hint += "; an image needs exactly one key in its metadata_file"
                findings.warn("images and clips that are not used", [name], hint)
            else:
                findings.warn("files that are not read", [name], "convert or remove them")

    @cached_property
    def _embedded_files(self) -> CacheFolder:
        return CacheFolder(self._options, f"files of {self.name}", "files", self.digest)

    def _file(self, name: str) -> MediaFile:
        self._used.add(name)
        return MediaFile(self.listing.paths[name], self._digests[name])

    def _captions_json(self, name: str) -> dict[str, set[str]]:
        """The captions of kohya's metadata_file, by every ending of each key."""
        out: dict[str, set[str]] = {}
        try:
            rows = parse_json(tables.decode(self._file(name).path.read_bytes()))
            for key, row in rows.items():
                caption = ", ".join(filter(None, (row.get("caption"), row.get("tags"))))
                for ending in _endings(key):
                    out.setdefault(ending, set()).add(caption)
            return out
        except (ValueError, AttributeError, TypeError) as error:
            hint = 'write it as {"NAME": {"caption": "TEXT", "tags": "TEXT"}}'
            what = f"the metadata_file cannot be read: {first_line(error)}"
            raise YetoError("E_DATA", what, name, hint) from error

    def _table_entries(
        self, table: str, listed: dict[str, str], subset: Subset, sides: SideFiles
    ) -> Iterator[Entry | Problem]:
        path, is_first = self._file(table).path, True
        for number, row in tables.read_table(path, self._columns.known, self.notes):
            place = f"{table}:{number}"
            if isinstance(row, str):
                yield Problem(place, "broken", row)
                continue
            columns = self._columns.find(row)
            if is_first:
                is_meant = (
                    self.listing.named or subset.table or self.revision or _is_metadata(table)
                )
                if columns.media is None and not is_meant:
                    hint = "--image-column names that column"
                    self.findings.warn("tables without images or clips, not read", [table], hint)
                    return
                self._columns.require(row, columns, table)
            is_first = False
            self._columns.report_unused(row, columns, table)
            if isinstance(cell := row.get(columns.media or ""), str):
                if (name := self._relative(table, cell)) in self._other_splits:
                    continue
                if (first := listed.setdefault(name, table)) != table:
                    what = f"rows that are not used, because {first} lists their files"
                    self.findings.warn(what, [place], "remove one of the tables")
                    continue
            try:
                name, bare = self._row_entry(table, row, columns, place, subset)
                place = bare.place
                yield self._completed(bare, name, sides)
            except MediaError as error:
                yield Problem(place, error.rule, str(error))

    def _row_entry(
        self, table: str, row: dict[str, Any], columns: Columns, place: str, subset: Subset
    ) -> tuple[str, Entry]:
        name, file = self._cell_file(table, row.get(columns.media or ""))
        controls = []
        for cell in filter(None, (row[column] for column in columns.controls)):
            cells = cell if isinstance(cell, list) else [cell]
            controls += [self._cell_file(table, one)[1] for one in cells]
        mask = (
            self._cell_file(table, row[columns.mask])[1]
            if columns.mask and row[columns.mask]
            else None
        )
        caption, control = row.get(columns.caption or "") or "", next(iter(controls), None)
        place += f" ({name})" if name else ""
        more = tuple(controls[1:])
        return name, Entry(place, file, caption, control, 1, more, mask, subset=subset)

    def _relative(self, table: str, cell: str) -> str:
        """An absolute path counts from the data folder's name on, so that the folder can move."""
        if config := self.listing.config:
            return normal(config.locate(cell, posixpath.dirname(table)) or cell)
        path = normal(cell).replace("\\", "/")
        if re.match(r"/|[A-Za-z]:/", path):
            marks = re.finditer(f"(?=/{re.escape(normal(self.listing.folder_name))}/(.*))", path)
            return next((mark[1] for mark in marks if mark[1] in self._names), path)
        return posixpath.normpath(posixpath.join(posixpath.dirname(normal(table)), path))

    def _cell_file(self, table: str, cell: Any) -> tuple[str, MediaFile]:
        """The name of a cell's file, which is empty for embedded bytes, and the file."""
        if isinstance(cell, dict):
            cell = cell.get("bytes") or cell.get("path")
        if isinstance(cell, bytes):
            digest = hashlib.sha256(cell).hexdigest()
            is_mp4 = cell[4:8] == b"ftyp" and cell[8:11] not in (b"avi", b"hei", b"mif")
            is_clip = is_mp4 or cell.startswith(b"\x1aE\xdf\xa3") or cell[8:12] == b"AVI "
            cache = self._embedded_files
            path = cache.path / (digest + (".mp4" if is_clip else ".image"))
            return "", MediaFile(path if path.exists() else cache.put(path.name, cell), digest)
        if not isinstance(cell, str) or not cell:
            raise MediaError("missing", "the row names no file")
        if (name := self._names.get(self._relative(table, cell))) is None:
            raise MediaError("missing", f"{cell[:200]} is not an image or clip in the data folder")
        return name, self._file(name)

    def _completed(self, entry: Entry, name: str, sides: SideFiles) -> Entry:
        """Adds what the file's folder, side files and subset say about it."""
        subset, parent = entry.subset, posixpath.dirname(normal(name))
        folder = self._repeat_folders.match(name)
        controls = entry.controls or self._side_images(sides.images("control", name), name)
        mask = entry.mask or next(
            iter(self._side_images(sides.images("mask", name)[:1], name)), None
        )
        if (is_class := subset.is_regularization) is None:
            is_class = is_regularization(f"{self._top}/{parent}")
        if not isinstance(entry.caption, str):
            kind = type(entry.caption).__name__
            raise MediaError("uncaptioned", f"its caption is a {kind}, not text")
        own = entry.caption.strip() or self._caption_file(sides.caption(name))
        prompt = None if is_class else self._options.instance_prompt
        if not (caption := own or subset.caption or prompt or (folder and folder[2])):
            more = "; a regularization folder takes one as 'FOLDER#caption=TEXT'" * is_class
            raise MediaError("uncaptioned", f"it has no caption{more}")
        if not own:
            self.findings.note(f"files without a caption, trained as {caption!r}", [entry.place])
        if not own and self._is_named_like_mask(name, subset) and _stem(name) in self._stems:
            what = "a file is named like another picture's mask, but would be trained as a picture"
            hint = "move a loss mask to mask/NAME.png inside --data, or give a picture a caption"
            self.findings.refuse(what, entry.place, hint)
        caption = " ".join(filter(None, (subset.text_before, caption, subset.text_after)))
        if is_class:
            caption = re.sub(r"\[trigger\],? ?", "", caption)
        elif "[trigger]" in (caption := with_trigger(caption, subset.trigger)):
            what = "a caption has [trigger], which would be trained literally"
            self.findings.refuse(what, entry.place, "add --trigger-word")
        if len(caption) > CAPTION_BYTES_MAX or re.search("[\0\ud800-\udfff]", caption):
            raise MediaError("uncaptioned", "its caption is too long, or is not valid text")
        return replace(
            entry,
            caption=caption,
            control=next(iter(controls), None),
            more_controls=controls[1:],
            repeats=subset.repeats or (int(folder[1]) if folder else 1),
            mask=mask or (entry.file if subset.alpha_mask else None),
            is_regularization=is_class,
        )

    def _is_named_like_mask(self, name: str, subset: Subset) -> bool:
        """A config, or a kohya folder such as `10_gas mask`, says that a folder has pictures."""
        *folders, leaf = name.split("/")
        folders = [one for one in folders if not REPEATS_FOLDER.fullmatch(one)]
        by_folder = _MASK_WORD.fullmatch(self._top) or any(map(_MASK_WORD.search, folders))
        return bool(_MASK_WORD.search(leaf) or (by_folder and not subset.folder))

    @cached_property
    def _stems(self) -> set[str]:
        """Of the pictures that could have a mask."""
        names = (name for name in self._digests if _is_media(name) and not is_regularization(name))
        return {_stem(name) for name in names if not _MASK_WORD.search(name)}

    def _side_images(self, found: list[str], name: str) -> tuple[MediaFile, ...]:
        for one in found:  # A config may give several folders the same masks on purpose.
            if self._owners.setdefault(one, name) != name and not self.listing.config:
                what = "the name of a mask or control image fits several images"
                self.findings.refuse(what, one, "give it the subfolder of its image")
        return tuple(self._file(one) for one in found if one != name)

    def _caption_file(self, name: str | None) -> str:
        if name is None:
            return ""
        if (path := self._file(name).path).stat().st_size > CAPTION_BYTES_MAX:
            raise MediaError("uncaptioned", f"{name} has more than {CAPTION_BYTES_MAX} bytes")
        try:
            text = tables.decode(path.read_bytes()).replace("\r\n", "\n").strip()
        except UnicodeDecodeError as error:
            raise MediaError("uncaptioned", f"{name} is not UTF-8") from error
        if text and name.lower().endswith(".json"):
            return self._json_caption(name, text)
        return text

    def _json_caption(self, name: str, text: str) -> str:
        """ai-toolkit reads `caption`, and allows line breaks in it."""
        try:
            value = parse_json(text.replace("\n", " "))
        except ValueError as error:
            raise MediaError("uncaptioned", f"{name} is not valid JSON") from error
        if not isinstance(value, dict) or "caption" not in value:
            what = "JSON files without `caption`, whose whole text is trained"
            self.findings.warn(what, [name], "add that key, or use .txt files if this is intended")
            return text
        if not isinstance(caption := value["caption"] or "", str):
            raise MediaError("uncaptioned", f"`caption` in {name} is not text")
        return caption.strip()


def with_trigger(caption: str, trigger: str | None) -> str:
    if not trigger:
        return caption
    caption = caption.replace("[trigger]", trigger)
    if re.search(rf"(?<!\w){re.escape(trigger)}(?!\w)", caption):
        return caption
    return f"{trigger}, {caption}"


def find_media(text: str) -> dict[str, Any]:
    os.environ.setdefault("YETO_PYTHON", sys.executable)  # It is started for a dataset config.
    return data.find_media(os.fsencode(text))


def list_media(
    options: Options, word: dict[str, Any], text: str, held_out: bool = False
) -> Listing:
    place, names = os.fsdecode(word["place"]), [os.fsdecode(name) for name in word["names"]]
    if not names and not is_url(place):
        return hub_listing(options, place, word["config"] or "", word["split"] or "", held_out)
    if word["config"]:
        raise YetoError("E_CONFLICT", "config= is for Hub datasets", text, "pass that subfolder")
    return local_listing(Path(place), names) if names else bucket_listing(options, place)


def _endings(path: str) -> list[str]:
    """For a/b/c: a/b/c, b/c and c."""
    parts = re.split(r"[/\\]", normal(path))
    return ["/".join(parts[begin:]) for begin in range(len(parts))]


def _caption_in(captions: dict[str, set[str]], name: str) -> str | None:
    """That of the key that shares the longest ending with `name`. None if that is ambiguous."""
    for ending in _endings(name):
        if found := captions.get(ending) or captions.get(stem_of(ending)):
            return min(found) if len(found) == 1 else None
    return None


def _is_metadata(table: str) -> bool:
    return Path(table).stem.lower() == "metadata"


def _stem(name: str) -> str:
    """A file's name without its folder, its extension and a word such as `mask`."""
    return _MASK_WORD.sub("", PurePosixPath(name).stem).strip("-_. ")


def _is_media(name: str) -> bool:
    is_text = name.lower().endswith(TABLE_SUFFIXES + CAPTION_SUFFIXES)
    return bool(MEDIA_NAME.search(name)) and not is_text
