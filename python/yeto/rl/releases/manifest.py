# SPDX-License-Identifier: Apache-2.0
"""The manifest of a release, and the names of the objects in a store of releases."""

import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.rl.ports import Probe, Store
from yeto.rl.releases.digests import Content, hash_tree

SCHEMA = "yeto.rl.release/1"
KEY = re.compile(r"v([0-9]{6,12})-[0-9a-f]{16}")
DATA_SUFFIX = ".data"
_MANIFEST_BYTES_MAX = 64 << 20
_SHA256 = re.compile(r"[0-9a-f]{64}")
_FILE_NAME = re.compile(r"(\w[\w.+-]{0,199}/){0,3}\.?\w[\w.+-]{0,199}", re.ASCII)


@dataclass(frozen=True)
class Release:
    """`kind` is "adapter", "full" or "delta", and `bytes` is what was uploaded for it."""

    key: str
    version: int
    kind: str
    bytes: int
    sha256: str


@dataclass(frozen=True)
class File:
    """With neither `stored` nor `delta`, the file is the same as in the parent."""

    content: Content
    stored: bool  # The store has the whole file.
    delta: Content | None  # The store has this delta against the parent's file of the same name.


@dataclass(frozen=True)
class Manifest:
    release: Release
    parent: str | None
    files: Mapping[str, File]
    probe: Probe | None
    provenance: Mapping[str, Any]

    def objects(self) -> Iterator[str]:
        for file in self.files.values():
            if file.stored:
                yield object_name(file.content)
            if file.delta:
                yield object_name(file.delta)

    def encode(self) -> bytes:
        files = {
            name: vars(file.content) | {"stored": file.stored, "delta": _delta_entry(file.delta)}
            for name, file in self.files.items()
        }
        probe = self.probe and {
            "ids": [int(one) for one in self.probe.ids],
            "logprobs": [float(one) for one in self.probe.logprobs],
            "tolerance": float(self.probe.tolerance),
            **({"is_trained": True} if self.probe.is_trained else {}),
            **({} if self.probe.position is None else {"position": self.probe.position}),
        }
        body = {"schema": SCHEMA, **asdict(self.release), "parent": self.parent, "files": files}
        body |= {"probe": probe, "provenance": dict(self.provenance)}
        return json.dumps(body | {"checksum": _checksum(body)}).encode()


def object_name(content: Content) -> str:
    return content.sha256 + DATA_SUFFIX


def release_key(version: int, sha256: str) -> str:
    return f"v{version:06}-{sha256[:16]}"


def version_of(key: str) -> int:
    if not (match := KEY.fullmatch(key)):
        raise ValueError(f"{key[:100]!r} is not the key of a release")
    return int(match[1])


def is_file_name(name: str) -> bool:
    """Whether a release may hold this relative path. None of them leaves its folder."""
    return bool(_FILE_NAME.fullmatch(name))


def release_keys(names: list[str]) -> list[str]:
    """The releases among the objects of a store, oldest first."""
    keys = [name.removesuffix(".json") for name in names if name.endswith(".json")]
    return sorted(filter(KEY.fullmatch, keys), key=version_of)


def read_manifest(store: Store, key: str) -> Manifest:
    """Raises YetoError: E_NOT_FOUND, E_DAMAGED, E_CONFIG for a newer format, or the store's."""
    where = f"{store.url}/{key}.json"
    try:
        return _decode(store.get(f"{key}.json", _MANIFEST_BYTES_MAX), key, where)
    except YetoError as error:
        if error.code == "E_NOT_FOUND":
            raise YetoError("E_NOT_FOUND", f"there is no release {key}", where) from error
        if error.code != "E_DATA":
            raise
        reason = error.what
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else str(error)
    raise YetoError("E_DAMAGED", f"the manifest of release {key} is damaged: {reason}", where)


def list_releases(store: Store) -> list[Release]:
    """Oldest first. A release whose manifest is damaged has the kind "damaged"."""
    found = []
    for key in release_keys(store.keys()):
        try:
            found.append(read_manifest(store, key).release)
        except YetoError as error:
            if error.code == "E_DAMAGED":
                found.append(Release(key, version_of(key), "damaged", 0, ""))
            elif error.code != "E_NOT_FOUND":  # It may have been collected since the listing.
                raise
    return found


def _delta_entry(delta: Content | None) -> dict[str, Any] | None:
    return None if delta is None else {"bytes": delta.bytes, "sha256": delta.sha256}


def _checksum(body: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()


def _content(entry: Any) -> Content:
    if type(entry["bytes"]) is not int or not _SHA256.fullmatch(entry["sha256"]):
        raise ValueError("a size or a digest is invalid")
    return Content(entry["bytes"], entry["sha256"], dict(entry.get("tensors", {})))


def _decode(text: bytes, key: str, where: str) -> Manifest:
    body = parse_json(text)
    intact = body.pop("checksum", None) == _checksum(body)
    if intact and body["schema"] != SCHEMA:
        what = f"release {key} has the format {str(body['schema'])[:100]}, not {SCHEMA}"
        raise YetoError("E_CONFIG", what, where, "use the version of Yeto that wrote it")
    if not intact:
        raise ValueError("it does not match its checksum")
    files = {}
    for name, entry in body["files"].items():
        if not is_file_name(name):
            raise ValueError(f"it names the file {name[:200]!r}, which a release cannot hold")
        delta = None if entry["delta"] is None else _content(entry["delta"])
        files[name] = File(_content(entry), bool(entry["stored"]), delta)
    sha256 = hash_tree({name: file.content for name, file in files.items()})
    version, kind, parent, probe = version_of(key), body["kind"], body["parent"], body["probe"]
    if (release_key(version, sha256), version, sha256) != (key, body["version"], body["sha256"]):
        raise ValueError("it describes another release")
    if kind not in ("adapter", "full", "delta"):
        raise ValueError("its kind is unknown")
    if parent is not None and version_of(parent) >= version:
        raise ValueError("its parent is not older")
    if probe is not None:
        ids, logprobs = [*map(int, probe["ids"])], [*map(float, probe["logprobs"])]
        position = int(probe["position"]) if "position" in probe else None
        is_trained = probe.get("is_trained") is True
        probe = Probe(ids, logprobs, float(probe["tolerance"]), is_trained, position)
    release = Release(key, version, kind, int(body["bytes"]), sha256)
    return Manifest(release, parent, files, probe, dict(body["provenance"]))
