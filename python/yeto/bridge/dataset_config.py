# SPDX-License-Identifier: Apache-2.0
"""The dataset.toml of kohya's sd-scripts or musubi-tuner, or a job of ai-toolkit: its subsets, and
the files that they name. tasks/diffusion/subsets.py gives the other settings their meaning."""

import os
import posixpath
import re
import tomllib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json

SUFFIXES = (".toml", ".yaml", ".yml")
# The files of an image or video dataset, as in data/rows/media_files.cc.
MEDIA_NAME = re.compile(
    r"\.(jpe?g|jfif|png|webp|bmp|tiff?|gif|avif|hei[cf]|jxl|mp4|m4v|mov|mkv|webm|avi|mpe?g|txt"
    r"|caption|jsonl|csv|parquet)$",
    re.IGNORECASE,
)
# The keys whose values are paths, by their role.
PATH_KEYS = {
    "folder": ("image_dir", "image_directory", "video_directory", "folder_path", "dataset_path"),
    "table": ("image_jsonl_file", "video_jsonl_file"),
    "captions": ("metadata_file",),
    "masks": ("conditioning_data_dir", "mask_path"),
    "controls": ("control_directory", "control_path", *(f"control_path_{n}" for n in (1, 2, 3))),
}
_BYTES_MAX = 1 << 20
ABSOLUTE_PATH = re.compile(r"/|[A-Za-z]:/")


class DatasetConfig:
    """`subsets` holds the settings of each subset, with those that it inherits. With `has`, which
    says whether a name is in the data folder, no path can lead out of it. Raises YetoError."""

    def __init__(self, path: Path, has: Callable[[str], bool] | None = None) -> None:
        self.path, self._has = path, has
        self.found_by_end: dict[str, str] = {}  # Paths that `locate` has shortened, with results.
        self.is_job = path.suffix.lower() != ".toml"
        try:
            if path.stat().st_size > _BYTES_MAX:
                raise ValueError("it is larger than 1 MiB")
            text = path.read_text("utf-8-sig")
            self.subsets = list(_job_subsets(text) if self.is_job else _toml_subsets(text))
        except (OSError, ValueError, RecursionError) as error:
            hint = "pass the dataset.toml of kohya or musubi-tuner, or a job file of ai-toolkit"
            raise self.error(f"it cannot be read: {first_line(error)}", hint) from error

    def error(self, what: str, hint: str = "correct the file") -> YetoError:
        return YetoError("E_DATA", f"dataset config: {what}", str(self.path), hint)

    def places(self, subset: dict[str, Any], role: str) -> list[str]:
        """The paths that a subset has in one role, relative to the config's folder."""
        out = []
        for key in PATH_KEYS[role]:
            given = subset.get(key) or []
            for text in given if isinstance(given, list) else [given]:
                if not isinstance(text, str):
                    raise self.error(f"{key} is not a path")
                if (found := self.locate(text)) is None:
                    hint = "write the path relative to the config's folder"
                    hint += "; to use other local files, pass the config as --data" * bool(
                        self._has
                    )
                    raise self.error(f"{key} {text} was not found", hint)
                out.append(found)
        return out

    def locate(self, text: str, beside: str = "") -> str | None:
        """A path as a name relative to the config's folder. A relative path is looked for in
        `beside`, in that folder and above it. A path from another machine is found by its end."""
        path, folder = posixpath.normpath(text.replace("\\", "/")), self.path.parent
        # Another machine has its copies below RUN/inputs, each under its original path.
        copies = (p for p in folder.parents if p.name == "inputs" and (p / "../security").is_dir())
        root = next(copies, Path("/"))
        if ABSOLUTE_PATH.match(path):
            tried = [root / path.lstrip("/")]
        else:
            above = [one for one in folder.parents if one.is_relative_to(root)]
            tried = [one / path for one in (folder / beside, folder, *above)]
        parts = path.split("/")
        endings = [folder.joinpath(*parts[begin:]) for begin in range(1, len(parts))]
        for candidate in [] if "\0" in path else tried + endings:
            name = os.path.relpath(candidate, folder)
            if self._has(name) if self._has else os.path.exists(os.path.normpath(folder / name)):
                if candidate not in tried:
                    self.found_by_end[path] = name
                return name
        return None

    def files(self) -> tuple[list[str], list[str]]:
        """The names of the files that are read, and of the other files in the named folders."""
        used, others = {self.path.name}, set[str]()
        for subset in self.subsets:
            suffix = caption_suffix(subset) or ".txt"
            for role in PATH_KEYS:
                for place in self.places(subset, role):
                    path = Path(os.path.normpath(self.path.parent / place))
                    if role in ("table", "captions"):
                        if not (path.is_file() and path.suffix.lower() in (".json", ".jsonl")):
                            raise self.error(f"{place} is not a .json or .jsonl file")
                        used |= {place, *(self._listed(path, place) if role == "table" else ())}
                    for name in names_below(path):
                        is_read = MEDIA_NAME.search(name) or name.lower().endswith(suffix)
                        (used if is_read else others).add(posixpath.normpath(f"{place}/{name}"))
        return sorted(used), sorted(others - used)

    def _listed(self, table: Path, place: str) -> Iterator[str]:
        for line in table.read_text("utf-8-sig", errors="replace").split("\n"):
            with suppress(ValueError):  # The check of the data names such a line.
                row = parse_json(line)
                for cell in row.values() if isinstance(row, dict) else ():
                    is_path = isinstance(cell, str) and MEDIA_NAME.search(cell)
                    if is_path and (name := self.locate(cell, posixpath.dirname(place))):
                        yield name


def caption_suffix(subset: dict[str, Any]) -> str:
    given = subset.get("caption_extension") or subset.get("caption_ext")
    return "." + given.lstrip(".").lower() if isinstance(given, str) and given else ""


def names_below(folder: Path) -> Iterator[str]:
    """Of all files that are not hidden."""
    for parent, folders, names in os.walk(folder, followlinks=True):
        real = Path(parent).resolve()
        folders[:] = [
            one
            for one in folders
            if one[0] != "." and not real.is_relative_to((real / one).resolve())
        ]
        below = os.path.relpath(parent, folder)
        for name in names:
            if name[0] != "." and os.path.isfile(os.path.join(parent, name)):
                yield name if below == "." else os.path.join(below, name)


def _tables(holder: Any, key: str) -> list[dict[str, Any]]:
    found = holder.get(key) if isinstance(holder, dict) else None
    if not (found and isinstance(found, list) and all(isinstance(one, dict) for one in found)):
        raise ValueError(f"it has no list named {key}")
    return found


def _toml_subsets(text: str) -> Iterator[dict[str, Any]]:
    whole = tomllib.loads(text)
    general = whole.pop("general") if isinstance(whole.get("general"), dict) else {}
    for dataset in _tables(whole, "datasets"):
        for subset in _tables(dataset, "subsets") if "subsets" in dataset else [{}]:
            merged = whole | general | dataset | subset
            yield {key: merged[key] for key in merged if key not in ("datasets", "subsets")}


def _job_subsets(text: str) -> Iterator[dict[str, Any]]:
    import yaml

    try:
        whole = yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError(" ".join(str(error).split())) from error
    for process in _tables(isinstance(whole, dict) and whole.get("config"), "process"):
        for dataset in _tables(process, "datasets"):
            given = {str(key): value for key, value in dataset.items() if value is not None}
            yield {"trigger_word": process.get("trigger_word")} | given


def _files(path: str) -> dict[str, Any]:
    """Paths are hex digits, because they need not be UTF-8."""
    names, _ = DatasetConfig(Path(os.fsdecode(bytes.fromhex(path)))).files()
    return {"names": [os.fsencode(name).hex() for name in names]}


METHODS = {"files": _files}
