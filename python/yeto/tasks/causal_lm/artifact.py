# SPDX-License-Identifier: Apache-2.0
"""What was trained as a folder: written beside its place, opened again, checked, renamed.

An adapter in PEFT's layout is `adapter/`, a whole model in the Hub's layout `model/`.
Its files and the keys of yeto_manifest.json: docs/formats/manifest.md.
"""

import json
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import torch

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.manifest import Contents, Provenance, seal
from yeto.learner.options import Options
from yeto.tasks.causal_lm.model import ADAPTER, Adapted

WEIGHTS = "adapter_model.safetensors"
SHARD_BYTES = "5GB"


def publish(
    out_dir: Path,
    adapted: Adapted,
    options: Options,
    provenance: Provenance,
    gathered: Mapping[str, torch.Tensor] | None = None,
) -> Path:
    """Writes, checks and publishes the result in `out_dir`. `gathered`: the parameters of a model
    whose ranks have a share each. Raises YetoError (E_DAMAGED, E_IO)."""
    name = "model" if options.tuning == "full" else "adapter"
    final = out_dir / name
    for stale in out_dir.glob(f"{name}.tmp-*"):
        shutil.rmtree(stale, ignore_errors=True)
    folder = out_dir / f"{name}.tmp-{os.getpid()}"
    try:
        folder.mkdir(parents=True)
        if options.tuning == "full":
            trained = gathered or dict(zip(adapted.names, adapted.tensors, strict=True))
            _write_model(folder, adapted, provenance.base, gathered or {})
            _check_model(folder, trained, adapted.trainable, provenance)
        else:
            _write_adapter(folder, adapted, provenance.base)
            _check_adapter(folder / WEIGHTS, adapted, provenance.trained)
        provenance.tokenizer.save_pretrained(folder)
        seal(folder, options, provenance, _contents(adapted))
        if final.exists():
            old = out_dir / f"{name}.tmp-{os.getpid()}-old"
            final.rename(old)
            folder.rename(final)
            shutil.rmtree(old)
        else:
            folder.rename(final)
        _sync_path(out_dir)
    except OSError as error:
        raise YetoError(
            "E_IO",
            f"the {name} cannot be written: {error.strerror or error}",
            str(out_dir),
            "free space or choose another --out-dir; the run's checkpoint holds the same values",
        ) from error
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    return final


def save_description(
    path: Path, adapted: Adapted, options: Options, provenance: Provenance
) -> None:
    """Writes what an artifact has beside its weights, so that the syncer's checkpoint can become
    one without the run's flags. Nothing for a model that is saved in another form than it is
    trained in. Raises YetoError (E_DAMAGED, E_IO)."""
    from safetensors.numpy import save_file

    full = options.tuning == "full"
    if full and not _is_saved_as_trained(adapted):
        return
    try:
        with tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            if full:
                _write_config(folder, adapted, stored_dtype(provenance.base))
            else:
                _write_adapter(folder, adapted, provenance.base)
                (folder / WEIGHTS).unlink()
            provenance.tokenizer.save_pretrained(folder)
            seal(folder, options, provenance, _contents(adapted))
            files = {
                file.relative_to(folder).as_posix(): np.fromfile(file, dtype=np.uint8)
                for file in folder.rglob("*")
                if file.is_file()
            }
            fresh = path.with_name(f"{path.name}.tmp-{os.getpid()}")
            save_file(files, fresh, {"schema": "yeto.description/1"})
            fresh.replace(path)
    except OSError as error:
        text = f"the description of the run cannot be written: {error}"
        raise YetoError("E_IO", text, str(path), "free space") from error


def _is_saved_as_trained(adapted: Adapted) -> bool:
    """Some models are stored with the weights of their experts apart and trained with them in one
    tensor."""
    from transformers.core_model_loading import revert_weight_conversion

    parts = adapted.slices or adapted.tensors
    trained = {
        name: torch.empty(tuple(part.shape), device="meta")
        for name, part in zip(adapted.names, parts, strict=True)
    }
    saved = revert_weight_conversion(adapted.model, dict(trained))
    return {n: t.shape for n, t in saved.items()} == {n: t.shape for n, t in trained.items()}


def _write_adapter(folder: Path, adapted: Adapted, base: BaseFolder) -> None:
    config = adapted.model.peft_config[ADAPTER]
    # A node has a copy of the folder; the adapter is used where the run was launched.
    place = Path(os.environ.get("YETO_BASE_FOLDER") or base.path.resolve())
    config.base_model_name_or_path = base.id if base.source == "hub" else str(place)
    # PEFT made a set of it, whose order is another one in each process.
    config.target_modules = adapted.targets
    # Trained copies of embedding and head are saved as such; those of the base stay out.
    adapted.model.save_pretrained(folder, safe_serialization=True, save_embedding_layers=False)
    (folder / "README.md").unlink(missing_ok=True)  # an empty model card says nothing
    # safetensors makes its file for the owner alone; an artifact is read as the rest of it is.
    os.chmod(folder / WEIGHTS, (folder / "adapter_config.json").stat().st_mode & 0o777)


def _write_model(
    folder: Path, adapted: Adapted, base: BaseFolder, gathered: Mapping[str, torch.Tensor]
) -> None:
    """The whole model in the precision that the base is stored in."""
    stored = stored_dtype(base)
    state = adapted.model.state_dict()
    if gathered:
        for name, _ in adapted.model.named_parameters(remove_duplicate=False):
            del state[name]  # only this rank's share of it
        state.update(gathered)
    kept: dict[int, torch.Tensor] = {}  # a shared tensor stays shared, so it is written once
    state = {
        name: kept.setdefault(tensor.data_ptr(), tensor.to(stored))
        for name, tensor in state.items()
    }
    adapted.model.save_pretrained(folder, state_dict=state, max_shard_size=SHARD_BYTES)
    _write_config(folder, adapted, stored)
    mode = (folder / "config.json").stat().st_mode & 0o777
    for path in folder.glob("*.safetensors"):
        os.chmod(path, mode)


def _write_config(folder: Path, adapted: Adapted, stored: torch.dtype) -> None:
    """What says how a whole model's weights are to be read."""
    model = adapted.model
    model.config.architectures = [type(model).__name__.removeprefix("FSDP")]
    model.config.save_pretrained(folder)
    if model.can_generate():
        model.generation_config.save_pretrained(folder)
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    config["dtype"] = str(stored).removeprefix("torch.")
    text = json.dumps(config, indent=2, sort_keys=True, ensure_ascii=False) + "\n"
    (folder / "config.json").write_text(text, encoding="utf-8")


def stored_dtype(base: BaseFolder) -> torch.dtype:
    """The precision of a base's files, in which a trained model is saved too."""
    text = base.config.get("dtype") or base.config.get("torch_dtype") or "float32"
    stored = getattr(torch, str(text), torch.float32)
    return stored if isinstance(stored, torch.dtype) else torch.float32


def _check_adapter(path: Path, adapted: Adapted, trained: bool) -> None:
    """What was saved is what was trained: names, shapes, finite values, and some change."""
    from safetensors.torch import load_file

    saved = load_file(path)
    if sorted(saved) != adapted.names:
        odd = sorted(set(saved) ^ set(adapted.names))
        raise YetoError("E_DAMAGED", f"saved and trained tensors differ, first {odd[0]}", str(path))
    for name, parameter in zip(adapted.names, adapted.tensors, strict=True):
        _check_tensor(path, name, saved[name], parameter)
    if trained and not any(".lora_B." in n and bool(t.any()) for n, t in saved.items()):
        raise YetoError(
            "E_DAMAGED",
            "every B matrix is zero after training: the adapter does nothing",
            str(path),
            "look at --inner-lr and at the loss in metrics.jsonl",
        )


def _check_tensor(path: Path, name: str, saved: torch.Tensor, trained: torch.Tensor | None) -> None:
    """`trained` is None where the layout on disk has tensors that the model holds otherwise."""
    if saved.numel() == 0 or (trained is not None and saved.shape != trained.shape):
        raise YetoError("E_DAMAGED", f"{name} is saved with shape {tuple(saved.shape)}", str(path))
    if not torch.isfinite(saved).all():
        raise YetoError(
            "E_DAMAGED",
            f"{name} holds values that are not finite",
            str(path),
            "lower --inner-lr and train again",
        )
    if trained is not None and not torch.equal(saved, trained.detach().cpu().to(saved.dtype)):
        raise YetoError("E_DAMAGED", f"{name} is not saved as it was trained", str(path))


def _check_model(
    folder: Path, trained: Mapping[str, torch.Tensor], expected: int, provenance: Provenance
) -> None:
    """The same for a whole model of `expected` values, tensor by tensor; and some tensor is not the
    base's."""
    values, changed = 0, False
    before = _tensors(provenance.base.path, list(provenance.base.weight_files))
    earlier = dict(before) if provenance.trained else {}
    for name, read in _tensors(folder, [path.name for path in folder.glob("*.safetensors")]):
        saved = read()
        _check_tensor(folder, name, saved, trained.get(name))
        values += saved.numel()
        if not changed and name in earlier:
            changed = not torch.equal(earlier[name](), saved)
    if values != expected:
        raise YetoError(
            "E_DAMAGED", f"{values} values are saved, {expected} were trained", str(folder)
        )
    if earlier and not changed:
        raise YetoError(
            "E_DAMAGED",
            "the saved model is the base: training changed nothing that its precision can hold",
            str(folder),
            "look at --inner-lr and at the loss in metrics.jsonl",
        )


def _tensors(folder: Path, files: list[str]) -> Iterator[tuple[str, Callable[[], torch.Tensor]]]:
    """Names in weight files, each with what reads its tensor."""
    from safetensors import safe_open

    for file in sorted(files):
        handle = safe_open(folder / file, framework="pt")
        for name in handle.keys():
            yield name, partial(handle.get_tensor, name)


def _contents(adapted: Adapted) -> Contents:
    tied = bool(adapted.base.config.get_text_config().tie_word_embeddings)
    return Contents(adapted.targets, len(adapted.names), adapted.trainable, tied)


def _sync_path(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
