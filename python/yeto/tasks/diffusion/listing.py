# SPDX-License-Identifier: Apache-2.0
"""The files behind a --data value, on this machine: from a folder, a bucket or the Hub."""

import os
import posixpath
import sys
import time
import uuid
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto._shared_answers import LOGIN_VARIABLE
from yeto.bridge import stores
from yeto.bridge.dataset_config import MEDIA_NAME, SUFFIXES, DatasetConfig, names_below
from yeto.bridge.stores import is_url
from yeto.errors import YetoError
from yeto.learner.heartbeat import report_progress
from yeto.learner.options import Options
from yeto.learner.process.outage import retrying, retrying_hub
from yeto.tasks.diffusion.cache import CacheFolder, key_of
from yeto.tasks.diffusion.media import TABLE_SUFFIXES
from yeto.tasks.diffusion.tables import choose_split

# A smaller file of a Hub dataset costs one request, and the launch passes it on to the islands.
# Each machine gets a larger one from the Hub, which is faster than the launching machine's uplink.
_SMALL_BYTES = 10**7
_FROM_LAUNCH = Path("inputs/hub-files")  # In a node's folder, as fleet/control/inputs.cc puts them.
# The downloads that the Hub allows a free account in each period (hub-docs, rate-limits.md).
_QUOTA, _QUOTA_MINUTES = 5000, 5
_SHOW_EVERY_S = 10


@dataclass
class Listing:
    """Names are relative to the folder, or to that of the table or config that --data names."""

    name: str
    kind: str  # As in a manifest.
    folder_name: str
    paths: dict[str, Path]  # What the source's digest covers, in its order.
    named: str = ""  # The table or config that --data names.
    config: DatasetConfig | None = None
    config_name: str = ""
    unread: list[str] = field(default_factory=list)  # Files of other types.
    other_splits: list[str] = field(default_factory=list)
    unassigned: list[str] = field(default_factory=list)  # In no split, although there are splits.
    revision: str | None = None
    downloads: CacheFolder | None = None  # Keeps them from `yeto data gc`.
    hub_bytes: dict[str, int] = field(default_factory=dict)  # Of each file from the Hub.
    shared: list[str] = field(default_factory=list)  # Those in `downloads` that islands are sent.

    def use_config(self, candidates: dict[str, Path]) -> None:
        """Reads the dataset config among these files. It can name only files of this listing."""
        names = [
            name
            for name, path in candidates.items()
            if name == self.named or b"[[datasets]]" in path.read_bytes()
        ]
        if len(names) > 1:
            what = f"the folder has several dataset configs: {', '.join(sorted(names))}"
            raise YetoError("E_DATA", what, self.name, "pass one of them as --data")
        for name in names:
            known = {*self.paths, *(str(p) for one in self.paths for p in Path(one).parents)}
            self.config, self.config_name = (
                DatasetConfig(candidates[name], known.__contains__),
                name,
            )
            self.unread = [one for one in self.unread if one != name]


def local_listing(place: Path, names: list[str]) -> Listing:
    named = place.name if place.is_file() else ""
    folder = place.parent if named else place
    paths = {name: Path(os.path.normpath(os.path.join(folder, name))) for name in names}
    out = Listing(place.name, "file" if named else "folder", folder.name, paths, named)
    if named.lower().endswith(SUFFIXES):
        out.config, out.config_name = DatasetConfig(place), named
        out.unread = out.config.files()[1]
    elif not named:
        out.unread = sorted(set(names_below(folder)) - paths.keys())
        out.use_config({name: folder / name for name in out.unread if _is_top_toml(name)})
    return out


def hub_listing(
    options: Options, place: str, config: str, split: str, held_out: bool = False
) -> Listing:
    from yeto.bridge import hub

    dataset, _, revision = place.removeprefix("hub:").partition("@")
    revision = options.recipe.get("data_revision", revision)
    commit, files = retrying_hub(lambda: hub.dataset_files(dataset, revision))
    out, every = Listing(dataset, "hub", commit, {}, revision=commit), list(files)
    if any(map(hub.MEDIA_TABLE_NAME.search, every)):
        found = retrying_hub(lambda: hub.resolve_media(dataset, commit, config, split))
        _, names, out.other_splits = found
    else:
        every = [name for name in every if name.startswith(config)]
        out.unread = [name for name in every if not MEDIA_NAME.search(name)]
        media = list(filter(MEDIA_NAME.search, every))
        parts = choose_split(media, split, place, held_out)
        out.other_splits, out.unassigned = parts.other_splits, parts.unassigned
        names = sorted(parts.chosen + parts.unassigned)

    cache = out.downloads = CacheFolder(options, f"downloads of {dataset}", "downloads", dataset)

    def cached(name: str) -> Path:
        """A later commit that has the same file finds it too."""
        key = key_of(name, files[name]) + posixpath.splitext(name)[1]
        return _FROM_LAUNCH.absolute() / key if (_FROM_LAUNCH / key).exists() else cache.path / key

    def is_here(name: str) -> bool:
        return (path := cached(name)).is_file() and path.stat().st_size == files[name]["bytes"]

    def fetch(name: str) -> Path:
        if (size := files[name]["bytes"]) >= _SMALL_BYTES:
            return Path(retrying_hub(lambda: hub.fetch(dataset, commit, name))["path"])
        if not is_here(name):
            content = retrying_hub(lambda: hub.read_small_file(dataset, commit, name, size))
            cache.put(cached(name).name, content)
        return cached(name)

    configs = list(filter(_is_top_toml, out.unread))
    if LOGIN_VARIABLE in os.environ:  # Its Slurm jobs get the small files from the launch.
        names, configs = [name for name in names if files[name]["bytes"] >= _SMALL_BYTES], []
    out.hub_bytes = {name: files[name]["bytes"] for name in names + configs}
    if note := _quota_note({name: n for name, n in out.hub_bytes.items() if not is_here(name)}):
        print(f"downloading {dataset}: {note}", file=sys.stderr, flush=True)
    with ThreadPoolExecutor(8) as pool:
        fetched = _reported(pool.map(fetch, out.hub_bytes), len(out.hub_bytes), dataset)
        paths = dict(zip(out.hub_bytes, fetched, strict=True))
    out.paths = {name: paths[name] for name in names}
    out.shared = [path.name for path in paths.values() if path.parent == cache.path]
    out.use_config({name: paths[name] for name in configs})
    return out


def hub_facts(listings: Sequence[Listing]) -> dict[str, Any]:
    """The keys of yeto.check/1 about Hub datasets. Each of `hub_file_lists` names the files beside
    it that the launch passes on to the islands."""
    sizes = {f"{one.name}/{name}": n for one in listings for name, n in one.hub_bytes.items()}
    lists = [
        one.downloads.put(key_of(one.shared), "\n".join(one.shared).encode())
        for one in listings
        if one.downloads and one.shared
    ]
    if _quota_note(large := {name: n for name, n in sizes.items() if n >= _SMALL_BYTES}):
        note = f"each machine downloads the large files of the data itself: {_quota_note(large)}"
    elif note := _quota_note(sizes):
        note = f"this machine downloads the data once, and passes it on to the islands: {note}"
    return {
        "hub_file_lists": [str(path.absolute()) for path in lists],
        "hub_bytes": sum(sizes.values()),
        "download_note": note,
    }


def _quota_note(sizes: Mapping[str, int]) -> str:
    """Empty unless the Hub's rate limit makes the download of these files wait."""
    requests = sum(1 if size < _SMALL_BYTES else 2 for size in sizes.values())
    if requests <= _QUOTA:
        return ""
    return (
        f"{len(sizes):,} files take at least {(requests - 1) // _QUOTA * _QUOTA_MINUTES} minutes, "
        f"because the Hub allows a free account {_QUOTA:,} requests in {_QUOTA_MINUTES} minutes; "
        "a dataset in Parquet files needs only a few"
    )


def _reported(paths: Iterable[Path], total: int, source: str) -> Iterator[Path]:
    """Each file counts as progress of an island's set-up. `yeto` shows a check's lines at once."""
    shown = time.monotonic()
    for done, path in enumerate(paths, 1):
        yield path
        report_progress()
        if time.monotonic() - shown > _SHOW_EVERY_S:
            print(f"downloading {source}: {done:,} of {total:,} files", file=sys.stderr, flush=True)
            shown = time.monotonic()


def bucket_listing(options: Options, url: str) -> Listing:
    """Downloads the objects that the cache lacks. Their names never become local paths."""
    stores.parse_store(url := url.rstrip("/"))
    parent, _, leaf = url.rpartition("/")
    named = leaf if leaf.lower().endswith(TABLE_SUFFIXES + SUFFIXES) and is_url(parent) else ""
    prefix = parent if named else url
    listed = retrying(lambda: stores.METHODS["list_below"](url=prefix))["objects"]
    objects = {one["name"]: one for one in listed if one["name"] and "/." not in f"/{one['name']}"}
    names = sorted(name for name in objects if _is_wanted(name, named))
    if not names or (named and named not in objects):
        hint = "pass the prefix of files such as 001.jpg and 001.txt"
        raise YetoError("E_DATA", "there are no images, clips or tables at this URL", url, hint)
    cache = CacheFolder(options, f"downloads of {prefix}", "downloads", prefix)

    def fetch(name: str) -> Path:
        return retrying(lambda: _download(prefix, objects[name], cache))

    with ThreadPoolExecutor(16) as pool:
        fetched = _reported(pool.map(fetch, names), len(names), prefix)
        paths = dict(zip(names, fetched, strict=True))
    out = Listing(url, "store", posixpath.basename(prefix), paths, named, downloads=cache)
    if named.lower().endswith(SUFFIXES):
        out.use_config({named: paths[named]})
    elif not named:
        out.unread = sorted(
            name for name in objects.keys() - paths.keys() if objects[name]["bytes"]
        )
        out.use_config({name: fetch(name) for name in out.unread if _is_top_toml(name)})
    return out


def _is_top_toml(name: str) -> bool:
    return "/" not in name and name.lower().endswith(".toml")


def _is_wanted(name: str, named: str) -> bool:
    """As data::find_media chooses in a folder."""
    stem, suffix = posixpath.splitext(named.lower())
    if name == named or (suffix in (".parquet", ".arrow") and stem != "metadata"):
        return name == named
    if name.lower().endswith(TABLE_SUFFIXES):
        return suffix not in TABLE_SUFFIXES
    return bool(MEDIA_NAME.search(name))


def _download(prefix: str, listed: dict[str, Any], cache: CacheFolder) -> Path:
    name, size = listed["name"], listed["bytes"]
    path: Path = cache.path / (key_of(listed) + posixpath.splitext(name)[1])
    if not (path.is_file() and path.stat().st_size == size):
        unfinished = cache.path / f".{uuid.uuid4().hex}"
        try:
            stores.METHODS["get"](url=prefix, key=name, path=str(unfinished), max_bytes=size)
            unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)
    return path
