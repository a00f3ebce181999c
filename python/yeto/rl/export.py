# SPDX-License-Identifier: Apache-2.0
"""`yeto-rl-export`: a PEFT adapter or a Transformers model with a manifest, from a policy release,
a cut or the syncer's checkpoint. The native command finds the run and passes on its flags."""

import argparse
import json
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from yeto import _core
from yeto.bridge.stores import is_url
from yeto.errors import YetoError, first_line
from yeto.json_text import parse_json
from yeto.learner.snapshots import snapshot
from yeto.learner.snapshots.snapshot_store import Copies
from yeto.rl.releases import Fetcher
from yeto.rl.releases.manifest import is_file_name, read_manifest, release_keys, version_of
from yeto.rl.stores import open_store, trainer_store
from yeto.terminal import show_controls
from yeto.text.tokenizer import file_digest, open_tokenizer

# A run's description holds an artifact's files other than the weights; see `publish_description`.
DESCRIPTION = "description.safetensors"  # In the run's folder and in the trainer's store.
DESCRIPTION_IN_CUT = snapshot.DESCRIPTION_IN_CUT
_LAYOUT_FILES = "yeto_export_*"
_DESCRIPTION_BYTES_MAX = 1 << 36
_MANIFEST = "yeto_manifest.json"
_ADAPTER_CONFIG, _ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"


@dataclass(frozen=True)
class _Source:
    """Where the weights came from. None is unknown."""

    manifest: dict[str, Any]  # What is known about the run, in the form of yeto_manifest.json.
    name: str
    sha256: str
    version: int | None
    tokens: int | None = None


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the process exit code; an error's text goes to stderr."""
    parser = argparse.ArgumentParser(prog="yeto-rl-export", allow_abbrev=False)
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--source", choices=list(_SOURCES), default="release")
    parser.add_argument("--version", type=lambda text: None if text == "last" else int(text))
    parser.add_argument("--from", dest="place")
    parser.add_argument("--island", type=int, default=0)
    parser.add_argument("--merge", nargs="?", const="true")
    parser.add_argument("--control-cuts")
    parser.add_argument("--or-cut", action="store_true")
    for name in ("o", "base", "model", "run-dir", "run-id", "store", "snapshot-store", "trainers"):
        parser.add_argument(f"--{name}")
    flags = parser.parse_args(argv)
    try:
        manifest = _export(flags)
    except (YetoError, _core.ArtifactError, OSError) as error:
        if isinstance(error, OSError):
            error = YetoError("E_IO", f"the export failed: {error}", str(flags.out))
        text = error.text() if isinstance(error, YetoError) else f"{error}\n"
        sys.stderr.write(show_controls(text))
        return error.exit_code
    rl, folder = manifest["rl"], str(flags.out)
    if flags.o in ("json", "jsonl"):
        facts = {key: manifest[key] for key in ("kind", "tree_sha256", "rl")}
        print(json.dumps({"folder": folder, **facts}))
    else:
        origin = f"{flags.source} {rl['source']['name']}"
        print(show_controls(f"exported the {manifest['kind']} of {origin} to {folder}"))
    return 0


def _export(flags: argparse.Namespace) -> dict[str, Any]:
    out = flags.out.resolve()
    if not (flags.place or flags.run_dir):
        raise YetoError("E_USAGE", "yeto-rl-export needs the name of a run, or --from")
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        what = "the output is not an empty folder"
        raise YetoError("E_CONFLICT", what, str(out), "choose a new or empty folder")
    if flags.or_cut and _prefers_cut(flags):
        flags.source = "cut"
    out.parent.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=f".{out.name}.", dir=out.parent) as temporary:
        scratch, folder = Path(temporary), Path(temporary, "export")
        folder.mkdir()
        source = _SOURCES[flags.source](flags, folder, scratch)
        manifest, is_adapter = source.manifest, (folder / _ADAPTER_WEIGHTS).exists()
        if not is_adapter and manifest.get("kind") == "adapter":  # The release was merged.
            manifest["kind"] = "merged-model"
            (folder / _ADAPTER_CONFIG).unlink(missing_ok=True)
        manifest.setdefault("kind", "adapter" if is_adapter else "model")
        if flags.merge and not is_adapter:
            what = f"the {flags.source} holds a whole model, so there is no adapter to merge"
            raise YetoError("E_CONFLICT", what, hint="remove --merge")
        _add_tokenizer(flags, folder)
        origin = {"kind": flags.source, "name": source.name, "sha256": source.sha256}
        known = {"rounds": source.version, "heldout_reward": None, "source": origin}
        manifest["rl"] = (manifest.get("rl") or {}) | known
        manifest["run"] = manifest.get("run", {}) | {"tokens": source.tokens, "targets": None}
        _core.seal(str(folder), json.dumps(manifest))
        if flags.merge:
            adapter, folder = folder, scratch / "merged"
            base = [f"--base={flags.base or flags.model}"] if flags.base or flags.model else []
            _run_yeto("merge", f"--adapter={adapter}", f"--out={folder}", *base)
        folder.rename(out)
    snapshot.sync_folder(out.parent)
    return _read_json(out / _MANIFEST)


def _prefers_cut(flags: argparse.Namespace) -> bool:
    """Whether only a cut has the wanted version. Releases may have stayed on a remote trainer."""
    releases: set[int] = set()
    with _warning_if_unreadable():
        store = trainer_store(flags.store, Path(flags.run_dir), flags.run_id, flags.island)
        releases.update(map(version_of, release_keys(store.child("releases").keys())))
    if flags.version in releases:
        return False
    cuts = set(dict(snapshot.folders(Path(flags.run_dir, f"islands/{flags.island}/snapshots"))))
    for url in _cut_urls(flags):
        with _warning_if_unreadable():
            cuts.add(Copies(url, 1).newest())
    return flags.version in cuts or max(cuts, default=-1) > max(releases, default=-1)


@contextmanager
def _warning_if_unreadable() -> Iterator[None]:
    try:
        yield
    except YetoError as error:
        sys.stderr.write(
            show_controls(f"warning: a store may have a newer version: {error.what}\n")
        )


def _cut_urls(flags: argparse.Namespace) -> list[str]:
    store = flags.snapshot_store
    own = store and f"{store.rstrip('/')}/{flags.run_id}/seat-{flags.island}"
    return [url for url in (flags.control_cuts, own) if url]


def _from_release(flags: argparse.Namespace, folder: Path, scratch: Path) -> _Source:
    if flags.place:
        root = open_store(flags.place.rstrip("/").removesuffix("/releases"))
        trainer = f"trainer-{flags.island}"
        stores = [root, root.child(trainer), root.child("rl").child(trainer)]
    else:
        stores = [trainer_store(flags.store, Path(flags.run_dir), flags.run_id, flags.island)]
    for store in stores:
        if keys := release_keys(store.child("releases").keys()):
            break
    releases = store.child("releases")
    version = _choose(map(version_of, keys), flags, stores[0].url, "--rl-keep-releases")
    key, *others = (key for key in keys if version_of(key) == version)
    if others:
        what = f"the run is resuming, and both {key} and {others[0]} are version {version}"
        raise YetoError("E_CONFLICT", what, releases.url, "try again, or use --source cut")
    policy, described = Fetcher(releases, scratch).fetch(key), read_manifest(releases, key)
    if DESCRIPTION in store.keys():
        store.download(DESCRIPTION, scratch / DESCRIPTION, _DESCRIPTION_BYTES_MAX)
    manifest = _unpack(_description(scratch / DESCRIPTION, _nearby(flags)), folder)
    for path in folder.glob(_LAYOUT_FILES):  # A release is already laid out as it is stored.
        path.unlink()
    for name in described.files:
        # The description has the tokenizer and stop tokens for serving. The rest is the release's.
        if name == "config.json" or not (name == _MANIFEST or (folder / name).exists()):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (policy.folder / name).replace(folder / name)
    digests = described.provenance
    manifest = manifest or {
        "schema": "yeto.manifest/1",
        "run": {"id": flags.run_id},
        "base": {"tree_sha256": digests.get("base")},
        "cache_sha256": digests.get("data"),
        "rl": {"spec_sha256": digests.get("algorithm")},
    }
    return _Source(manifest, key, described.release.sha256, version)


def _from_cut(flags: argparse.Namespace, folder: Path, scratch: Path) -> _Source:
    path = _find_cut(flags, scratch)
    cut = snapshot.check(path)
    sha256 = file_digest(path / snapshot.MANIFEST)[1]
    if DESCRIPTION_IN_CUT in cut["files"]:  # This needs neither PyTorch nor the model in memory.
        _run_yeto("export", f"--checkpoint={path}", f"--out={folder}", *_frozen_base(flags))
        return _Source(
            _read_json(folder / _MANIFEST), path.name, sha256, cut["step"], cut["tokens"]
        )
    description = _description(path / DESCRIPTION_IN_CUT, _nearby(flags))
    if not (manifest := _unpack(description, folder)) or any(folder.glob(_LAYOUT_FILES)):
        what = "the run has no description of its model, which an export of a snapshot needs"
        raise YetoError("E_NOT_FOUND", what, str(path), "use --source release")
    params = {name: one for name, one in cut["files"].items() if name.startswith("params-")}
    framework = "np" if (folder / _ADAPTER_CONFIG).exists() else "pt"
    state = snapshot.Found(path, cut | {"files": params}, []).load(framework=framework)
    _write_weights(state.tensors["params-0.safetensors"], folder)
    return _Source(manifest, path.name, sha256, state.step, state.tokens)


def _from_checkpoint(flags: argparse.Namespace, folder: Path, scratch: Path) -> _Source:
    hint = "use --source release or --source cut"
    if flags.version is not None:
        raise YetoError("E_CONFLICT", "a syncer's checkpoint has no policy versions", hint=hint)
    place = flags.place or flags.run_dir
    if Path(place, "syncer").is_dir():  # Given the run's folder, it would prefer a newer cut.
        place = Path(place, "syncer")
    _run_yeto("export", f"--checkpoint={place}", f"--out={folder}", *_frozen_base(flags))
    manifest = _read_json(folder / _MANIFEST)
    checkpoint, tokens = manifest["checkpoint"], manifest["run"]["tokens"]
    if not all(checkpoint["versions"]):
        what = "the syncer has not received the trained weights yet; it does when the run ends"
        raise YetoError("E_NOT_FOUND", what, flags.place or flags.run_dir, hint)
    return _Source(
        manifest, f"step {checkpoint['global_step']}", checkpoint["sha256"], None, tokens
    )


_SOURCES = {"release": _from_release, "cut": _from_cut, "checkpoint": _from_checkpoint}


def _choose(versions: Iterable[int], flags: argparse.Namespace, where: str, keep_flag: str) -> int:
    kept = sorted(set(versions))
    if not kept:
        hint = "check --from and --source, or wait until the run has saved one"
        raise YetoError("E_NOT_FOUND", f"there is no {flags.source}", where, hint)
    if flags.version not in (None, *kept):
        hint = f"the newest are {', '.join(map(str, kept[-10:]))}; {keep_flag} keeps more"
        what = f"there is no {flags.source} of version {flags.version}"
        raise YetoError("E_NOT_FOUND", what, where, hint)
    return kept[-1] if flags.version is None else int(flags.version)


def _find_cut(flags: argparse.Namespace, scratch: Path) -> Path:
    """A cut on this machine, or else one that is fetched from the checkpoint store."""
    place = str(flags.place or flags.run_dir).rstrip("/")
    cuts: dict[int, Path] = {}
    if is_url(place):
        urls = [place, f"{place}/seat-{flags.island}"]
    else:
        urls = _cut_urls(flags)
        for below in (".", "snapshots", f"islands/{flags.island}/snapshots"):
            cuts |= snapshot.folders(Path(place, below))
        if not cuts and Path(place, snapshot.MANIFEST).exists():
            cuts = {snapshot.check(Path(place))["step"]: Path(place)}
    for url in urls:
        above = max(cuts, default=-1) if flags.version is None else -1
        with _warning_if_unreadable() if cuts else nullcontext():
            if flags.version not in cuts and Copies(url, 1).fetch(scratch, above, flags.version):
                cuts |= snapshot.folders(scratch)
    return cuts[_choose(cuts, flags, place, "--snapshot-keep")]


def _nearby(flags: argparse.Namespace) -> list[Path]:
    """The folders that may be the run's."""
    if is_url(flags.place or ""):
        return []
    folder = Path(flags.place or flags.run_dir).absolute()
    return [folder, folder / "islands" / str(flags.island)]


def _description(own: Path, folders: Sequence[Path]) -> Path | None:
    return next(filter(Path.is_file, [own, *(one / DESCRIPTION for one in folders)]), None)


def _unpack(description: Path | None, folder: Path) -> dict[str, Any]:
    """Writes the files of a description, and returns its manifest; empty if there is none."""
    from safetensors import SafetensorError, safe_open

    if description is None:
        return {}
    try:
        with safe_open(description, framework="np") as file:
            if (file.metadata() or {}).get("schema") != "yeto.description/1":
                raise ValueError("its schema is not supported")
            manifest = dict(parse_json(file.get_tensor(_MANIFEST).tobytes()))
            for name in set(file.keys()) - {_MANIFEST}:
                if not is_file_name(name):
                    raise ValueError(f"{name!r} is not a path inside an artifact")
                (folder / name).parent.mkdir(parents=True, exist_ok=True)
                file.get_tensor(name).tofile(folder / name)
        for name, entry in manifest["files"].items():
            if not is_file_name(name) or file_digest(folder / name)[1] != entry["sha256"]:
                raise ValueError(f"{name} does not match its SHA-256")
    except (SafetensorError, ValueError, KeyError, TypeError) as error:
        what = f"the run's description is damaged: {first_line(error)}"
        raise YetoError("E_DAMAGED", what, description.name) from error
    return manifest


def _write_weights(tensors: dict[str, Any], folder: Path) -> None:
    """An adapter is saved in float32, and a model in the precision that its config names."""
    config = folder / _ADAPTER_CONFIG
    if config.exists():
        from safetensors.numpy import save_file

        floats = {name: one.astype("float32") for name, one in tensors.items()}
        save_file(floats, folder / _ADAPTER_WEIGHTS, {"format": "pt"})
    else:
        import torch
        from huggingface_hub import save_torch_state_dict

        from yeto.backends.torch._rounding import ResultRounding

        settings = _read_json(config := folder / "config.json")
        dtype = getattr(torch, settings.get("dtype") or settings.get("torch_dtype") or "float32")
        rounding = ResultRounding()
        converted = {name: rounding.convert(name, one, dtype) for name, one in tensors.items()}
        save_torch_state_dict(converted, folder)
    for path in folder.glob("*.safetensors"):
        shutil.copymode(config, path)  # safetensors makes its files readable for the owner only.


def _add_tokenizer(flags: argparse.Namespace, folder: Path) -> None:
    """Without a description, the tokenizer is the base model's."""
    if any(folder.glob("tokenizer*")):
        if flags.base and not flags.merge and flags.source == "release":
            raise YetoError("E_CONFLICT", "--base is not needed here", hint="add --merge")
        return
    if not (base := flags.base or flags.model):
        what = "the run has no description, so its tokenizer is unknown"
        raise YetoError("E_NOT_FOUND", what, flags.place, "name the base model with --base")
    _core.write_text_files(str(folder), open_tokenizer(base).place, str(folder), [])


def _frozen_base(flags: argparse.Namespace) -> list[str]:
    """Without --merge, the base model gives a whole model its frozen parts."""
    return [f"--base={flags.base}"] if flags.base and not flags.merge else []


def _run_yeto(*arguments: str) -> None:
    command = [sys.executable, "-P", "-m", "yeto", *arguments]
    done = subprocess.run(command, stdout=subprocess.DEVNULL)
    if done.returncode != 0:  # It has said why on stderr.
        raise SystemExit(done.returncode)


def _read_json(path: Path) -> dict[str, Any]:
    return dict(parse_json(path.read_bytes()))


if __name__ == "__main__":
    sys.exit(main())
