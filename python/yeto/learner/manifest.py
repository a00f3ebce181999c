# SPDX-License-Identifier: Apache-2.0
"""yeto_manifest.json of a trained artifact. Its keys: docs/formats/manifest.md."""

import json
import math
from dataclasses import asdict, dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

from yeto import _core
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.options import Options
from yeto.text.tokenizer import tree_digest

# Flags that say where and how a run was made, not what was trained.
_NOT_RECIPE = frozenset(
    {
        "model",
        "model_revision",
        "recipe",
        "data",
        "val_data",
        "chat_template",
        "cache_dir",
        "cache_max",
        "cache_store",
        "eval_worker",
        "stream_workers",
        "syncer",
        "run_id",
        "seat",
        "token_file",
        "streams",
        "max_alone",
        "run_dir",
        "out_dir",
        "log_every",
        "sample_prompt",
        "device_text",
        "check",
        "threads",
        "snapshot_every",
        "snapshot_keep",
        "snapshot_store",
        "preempt_grace",
        "resume_from",
        "ranks",
        "shard",
        "keep_best",
        "loader_threads",
    }
)


def trained_by(options: Options) -> dict[str, Any]:
    """The flags that say what was trained, by their names."""
    flags = {**asdict(options), **options.recipe}
    return {name: value for name, value in flags.items() if name not in _NOT_RECIPE}


def library_versions() -> dict[str, str]:
    return {name: metadata.version(name) for name in ("torch", "transformers", "tokenizers")}


@dataclass(frozen=True)
class Provenance:
    """What the manifest says beyond the adapter's own bytes. None is unknown."""

    base: BaseFolder
    tokenizer: Any
    base_sha256: str
    template_sha256: str
    cache_sha256: str
    data: list[dict[str, Any]]  # the sources of the rows
    global_step: int | None
    run_tokens: int | None
    run_targets: int | None
    score: tuple[float, int] | None
    trained: bool  # some step had a rate above zero, here or on another island


@dataclass(frozen=True)
class Contents:
    """What the manifest says about the trained tensors."""

    targets: list[str]  # the layers that have an adapter
    tensors: int
    values: int
    tied_head: bool


def seal(folder: Path, options: Options, provenance: Provenance, contents: Contents) -> None:
    """Callers go on after a YetoError where the folder is only a copy."""
    try:
        _core.seal(str(folder), json.dumps(_manifest(contents, options, provenance)))
    except _core.ArtifactError as error:
        what = str(error).splitlines()[0].partition(": ")[2]
        code = "E_DAMAGED" if error.code == "E_DAMAGED" else "E_IO"
        hint = "the run's checkpoint holds the same values"
        raise YetoError(code, what, str(folder), hint) from error


def _manifest(contents: Contents, options: Options, provenance: Provenance) -> dict[str, Any]:
    """What only the learner knows; sealing adds files, digests, date and version."""
    score, lineage = provenance.score, _run_file(options.run_dir, "lineage.json")
    return {
        "schema": "yeto.manifest/1",
        "kind": "model" if options.tuning == "full" else "adapter",
        "run": {
            "id": options.run_id or None,
            "name": _run_file(options.run_dir, "run.json").get("name"),
            "global_step": provenance.global_step,
            "tokens": provenance.run_tokens,
            "targets": provenance.run_targets,
            "islands": options.seats,
        },
        "base": _base_part(contents, provenance),
        "adapter": None if options.tuning == "full" else _adapter_part(contents, options),
        "data": provenance.data,
        "cache_sha256": provenance.cache_sha256,
        "recipe": trained_by(options),
        "parent": None,
        **{key: lineage[key] for key in ("parent", "ancestors") if key in lineage},
        "score": {
            "eval_loss": score[0] if score and math.isfinite(score[0]) else None,
            "eval_targets": score[1] if score else None,
        },
        "code": {"source_sha256": _source_digest(), **library_versions()},
    }


def _base_part(contents: Contents, provenance: Provenance) -> dict[str, Any]:
    base = provenance.base
    return {
        "source": base.source,
        "id": base.id if base.source == "hub" else base.path.name,
        "revision": base.revision,
        "tree_sha256": provenance.base_sha256,
        "tokenizer_sha256": base.tokenizer_digest(),
        "template_sha256": provenance.template_sha256,
        "tied_head": contents.tied_head,
    }


def _adapter_part(contents: Contents, options: Options) -> dict[str, Any]:
    quantised: dict[str, Any] = {"kind": options.base_quantization}
    quantised |= {"double": options.nf4_double} if options.base_quantization != "none" else {}
    return {
        "type": "lora",
        "r": options.lora_r,
        "alpha": options.lora_alpha,
        "dropout": options.lora_dropout,
        "rslora": options.rslora,
        "dora": options.dora,
        "targets": contents.targets,
        "full_copies": list(options.train_modules),
        "base_quant": quantised,
        "tensors": contents.tensors,
        "values": contents.values,
    }


def _run_file(run_dir: str | None, name: str) -> dict[str, Any]:
    """A JSON object that `yeto launch` has left in the run's folder; empty if there is none."""
    if run_dir is None:
        return {}
    try:
        return dict(json.loads((Path(run_dir) / name).read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError):
        return {}


def _source_digest() -> str:
    """Content of this package's Python files."""
    root = Path(__file__).resolve().parent.parent
    names = [p.relative_to(root).as_posix() for p in root.rglob("*.py")]
    return tree_digest(root, names)
