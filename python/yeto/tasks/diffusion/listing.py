# SPDX-License-Identifier: Apache-2.0
"""The files behind a --data value, on this machine: from a folder, a bucket or the Hub."""

import os
import posixpath
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from yeto.bridge import stores
from yeto.bridge.dataset_config import MEDIA_NAME, SUFFIXES, DatasetConfig, names_below
from yeto.bridge.stores import is_url
from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.learner.process.outage import retrying, retrying_hub
from yeto.tasks.diffusion.cache import CacheFolder, key_of, with_progress
from yeto.tasks.diffusion.media import TABLE_SUFFIXES
from yeto.tasks.diffusion.tables import choose_split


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
    commit, every = retrying_hub(lambda: hub.dataset_files(dataset, revision))
    out = Listing(dataset, "hub", commit, {}, revision=commit)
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

    def fetch(name: str) -> Path:
        return Path(retrying_hub(lambda: hub.fetch(dataset, commit, name))["path"])

    with ThreadPoolExecutor(8) as pool:
        out.paths = dict(zip(names, pool.map(fetch, names), strict=True))
    out.use_config({name: fetch(name) for name in out.unread if _is_top_toml(name)})
    return out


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
        fetched = with_progress(pool.map(fetch, names), len(names), "downloading", options.check)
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
