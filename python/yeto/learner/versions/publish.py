# SPDX-License-Identifier: Apache-2.0
"""Turns the files that a trainer saves into an artifact: written beside its place, sealed, and
renamed. An adapter is `adapter/` and a whole model `model/`; see docs/formats/manifest.md."""

import os
import shutil
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np

from yeto import _core
from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.log import log
from yeto.learner.manifest import Contents, Provenance, seal
from yeto.learner.options import Options
from yeto.learner.process.full_disk import is_disk_full, waiting_for_space
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import TrainerBase

_failed_folders: set[Path] = set()  # The last write to them has failed.


def publish_artifact(
    out_dir: Path,
    options: Options,
    provenance: Provenance,
    contents: Contents,
    save: Callable[[Path, bool], None],
) -> Path:
    """Publishes in `out_dir` what `save` (a `Trainer.save`) writes, and returns the folder.
    Raises YetoError (E_DAMAGED, E_IO)."""
    name = "model" if options.tuning == "full" else "adapter"
    final = out_dir / name
    for stale in out_dir.glob(f"{name}.tmp-[0-9]*"):
        shutil.rmtree(stale, ignore_errors=True)
    folder = out_dir / f"{name}.tmp-{os.getpid()}"
    try:
        folder.mkdir(parents=True)
        save(folder, provenance.trained)
        seal(folder, options, provenance, contents)
        if final.exists() and not _holds_only_an_artifact(final):
            kept = final.rename(out_dir / f"{name}.kept-{time.time_ns()}")
            log.warning(f"{final} had files that Yeto did not write; it is now {kept.name}")
        replace_folder(folder, final)
    except Exception as error:
        if not (isinstance(error, OSError) or is_disk_full(error)):
            raise
        raise YetoError(
            "E_IO",
            f"the {name} cannot be written: {getattr(error, 'strerror', None) or error}",
            str(out_dir),
            "free disk space or choose another --out-dir; yeto export can recover the weights "
            "from the run's checkpoint",
        ) from error
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return final


def replace_folder(folder: Path, final: Path) -> None:
    """Renames `folder` to `final`, which may exist. A kill leaves one of the two there. Raises
    OSError."""
    try:
        _core.replace_folder(str(folder), str(final))
    except YetoError as error:
        raise OSError(error.what) from error


def _holds_only_an_artifact(folder: Path) -> bool:
    try:
        listed = parse_json((folder / "yeto_manifest.json").read_bytes())["files"]
    except (OSError, ValueError, KeyError, TypeError):
        listed = {}
    names = (one.relative_to(folder).as_posix() for one in folder.rglob("*") if not one.is_dir())
    return folder.is_dir() and all(n in listed or n.startswith("yeto_manifest.") for n in names)


def publish_trained(
    out_dir: Path, options: Options, provenance: Provenance, trainer: TrainerBase, ranks: Ranks
) -> Path:
    """Publishes a trainer's weights. Rank 0 writes; all ranks call this if the model is sharded.
    It waits for space on a full disk, unless the last wait for this folder was in vain."""

    def save(folder: Path, trained: bool) -> None:
        trainer.save(folder, trained)
        if inherited := trainer.parameters().inherited:
            inherited.complete(folder)

    write = partial(publish_artifact, out_dir, options, provenance, trainer.contents(), save)

    def write_patiently() -> Path:
        is_patient = out_dir not in _failed_folders
        _failed_folders.add(out_dir)
        folder = waiting_for_space(write) if is_patient else write()
        _failed_folders.discard(out_dir)
        return folder

    if not trainer.parameters().sharded:
        return write_patiently()
    with trainer.gathered(out_dir):
        folder: Path = ranks.first(write_patiently)
    return folder


def describe_trained(
    path: Path, options: Options, provenance: Provenance, trainer: TrainerBase
) -> None:
    """`publish_description` for a trainer, with the tensors that it keeps frozen."""
    parameters = trainer.parameters()

    def save_config(folder: Path) -> bool:
        saved = trainer.save_config(folder)
        if saved and parameters.inherited:
            tensors = zip(parameters.names, parameters.tensors, strict=True)
            shapes = {name: tuple(tensor.shape) for name, tensor in tensors}
            parameters.inherited.complete_description(folder, shapes)
        return saved

    publish_description(path, options, provenance, trainer.contents(), save_config)


def publish_description(
    path: Path,
    options: Options,
    provenance: Provenance,
    contents: Contents,
    save_config: Callable[[Path], bool],
) -> None:
    """Packs an artifact's files other than its weights into one file, with which `yeto export`
    turns the syncer's checkpoint into an artifact. Raises YetoError (E_DAMAGED, E_IO)."""
    from safetensors.numpy import save_file

    try:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            if not save_config(folder):
                return
            seal(folder, options, provenance, contents)
            files = {
                file.relative_to(folder).as_posix(): np.fromfile(file, dtype=np.uint8)
                for file in folder.rglob("*")
                if file.is_file()
            }
            fresh = path.with_name(f"{path.name}.tmp-{os.getpid()}")
            save_file(files, fresh, {"schema": "yeto.description/1"})
            fresh.replace(path)
    except Exception as error:
        if not (isinstance(error, OSError) or is_disk_full(error)):
            raise
        text = f"the run's model description cannot be written: {error}"
        raise YetoError("E_IO", text, str(path), "free disk space") from error
