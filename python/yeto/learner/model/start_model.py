# SPDX-License-Identifier: Apache-2.0
"""The model that a branch loads: its base with the parent's frozen tensors merged in. Only the
weight files that change are written again; the others are links."""

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Container, Iterable
from dataclasses import replace
from pathlib import Path

from yeto import _core
from yeto._file_lock import locked
from yeto._model_config import text_part
from yeto.errors import YetoError
from yeto.learner.base import (
    BaseFolder,
    open_base,
    read_header,
    read_json,
    stored_format,
    stored_tensors,
)
from yeto.learner.model.inheritance import Inheritance
from yeto.learner.model.tensor_file import pack_header, parse_header
from yeto.learner.options import Options

_FOLDER = "start-model"
_INDEX = "model.safetensors.index.json"


def start_model(
    options: Options, base: BaseFolder, inherited: Inheritance | None, float32: bool
) -> BaseFolder:
    """`base` itself if nothing is frozen. With `float32` nothing is rounded to the stored type.
    The processes of a machine share one folder. Raises YetoError."""
    if inherited is None or not inherited.merged:
        return base
    root = Path(options.out_dir, _FOLDER).absolute()
    dtype = "fp32" if float32 else "auto"
    folder = root / f"{base.path.name}-{inherited.digest[:16]}-{dtype}"
    try:
        root.mkdir(parents=True, exist_ok=True)
        with locked(root / "lock"), tempfile.TemporaryDirectory(dir=root) as scratch:
            if not folder.is_dir():
                _write(base, inherited, dtype, Path(scratch)).rename(folder)
    except OSError as error:
        what = f"the model with the parent's frozen tensors cannot be written: {error.strerror}"
        raise YetoError("E_IO", what, str(root), "free disk space, or raise --disk-size") from error
    opened = open_base(str(folder), fetch_weights=True, code=base.code)
    return replace(opened, id=base.id, origin=base.original)


def remove_start_model(options: Options) -> None:
    shutil.rmtree(Path(options.out_dir, _FOLDER), ignore_errors=True)


def _write(base: BaseFolder, inherited: Inheritance, dtype: str, scratch: Path) -> Path:
    adapter = scratch / "adapter"
    adapter.mkdir()
    inherited.write_merged_part(adapter)
    stored = stored_tensors(base)
    weights = set(_core.tensors_for_merge(str(adapter), str(base.path)))
    owners = _core.dequantized_names(json.dumps(base.config), list(stored))
    needed = {name for name, weight in zip(stored, owners, strict=True) if weight in weights}
    changed = {stored[name].path.name for name in needed}
    part = _link(base, changed, scratch / "part")
    model = _link(base, set(base.weight_files) - changed, scratch / "model")
    if stored_format(base):  # A merge would dequantize the other weights in these files too.
        for name in changed:
            (part / name).unlink()
            _copy_tensors(base.path / name, needed, part / name)
            _copy_tensors(base.path / name, stored.keys() - needed, model / name)
    _write_index(part)

    merged = scratch / "merged"
    command = [sys.executable, "-P", "-m", "yeto", "merge", f"--adapter={adapter}"]
    command += [f"--base={part}", f"--out={merged}", f"--dtype={dtype}", "--allow-unchanged"]
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode != 0:
        what = "the parent's frozen tensors cannot be merged into the model"
        raise YetoError("E_MODEL", what, done.stderr.strip())

    if stored_format(base):
        key = "quantization_config"
        config = read_json(merged / "config.json")
        config[key] = base.config.get(key) or text_part(base.config)[key]
        (merged / "config.json").write_text(json.dumps(config), encoding="utf-8")
    (merged / "config.json").replace(model / "config.json")
    for path in merged.glob("*.safetensors"):
        path.rename(model / f"merged-{path.name}")
    _write_index(model)
    return model


def _link(base: BaseFolder, weight_files: Iterable[str], folder: Path) -> Path:
    """Makes a folder of links to these weight files and to all that is not weights."""
    folder.mkdir()
    names = {path.name for path in base.path.iterdir() if ".safetensors" not in path.name}
    for name in {*names, *weight_files}:
        (folder / name).symlink_to((base.path / name).absolute())
    return folder


def _copy_tensors(source: Path, names: Container[str], target: Path) -> None:
    """Writes a weight file with those of the source's tensors that have one of these names."""
    with source.open("rb") as file, target.open("wb") as out:
        start, entries = parse_header(file)
        ranges = sorted(
            (one["data_offsets"], name) for name, one in entries.items() if name in names
        )
        header = {}
        size = 0
        for (begin, end), name in ranges:
            header[name] = entries[name] | {"data_offsets": [size, size + end - begin]}
            size += end - begin
        out.write(pack_header(header))
        for (begin, end), _ in ranges:
            file.seek(start + begin)
            out.write(file.read(end - begin))


def _write_index(folder: Path) -> None:
    files = sorted(folder.glob("*.safetensors"))
    weight_map = {name: path.name for path in files for name in read_header(path)}
    text = json.dumps({"metadata": {}, "weight_map": weight_map})
    (folder / _INDEX).write_text(text, encoding="utf-8")
