# SPDX-License-Identifier: Apache-2.0
"""Finds stop tokens that the base model never learned to write.

Pretraining gives all tokens that never occur the same gradient, so their rows of the LM head end
up nearly equal. No hidden state, and thus no LoRA adapter, can then prefer one of them.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from yeto.errors import YetoError
from yeto.learner.base import BaseFolder, StoredTensor, stored_tensors
from yeto.learner.model import targets
from yeto.learner.model.parent import find_parent
from yeto.learner.model.stop_tokens import missing_stop_ids
from yeto.learner.options import Options
from yeto.learner.snapshots.snapshot import DESCRIPTION_IN_CUT
from yeto.text.tokenizer import optional_json

_COMPARED = 1024  # Rows on each side of the token, and at each end of the vocabulary.
# The distance to the nearest row, as a share of the usual one, is 0.01 for <|im_end|> in SmolLM2's
# base model, 0.1 after instruction tuning, and above 0.3 for common tokens. So a model that says
# that it stops at the token gets the lower limit.
_NEAR, _NEAR_IF_IT_STOPS = 0.2, 0.02
_TYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2"}


@dataclass(frozen=True)
class StopRows:
    """The token ids whose rows are trained beside the adapter, and what the user is told."""

    ids: list[int]
    notes: list[str]


def choose_stop_rows(
    options: Options, base: BaseFolder, tokenizer: Any, stops: Sequence[int]
) -> StopRows:
    """Raises YetoError as `inherited_rows` does, and in the check of a new run whose backend cannot
    train a row that it needs."""
    if inherited := inherited_rows(options):
        return StopRows(inherited, [])
    if (parent := find_parent(options)) and parent.changes_vocabulary:
        return StopRows([], [])
    base = base.original  # A parent's files may list a stop token that it did not train.
    named = {*options.train_modules, *options.lora_targets.split(",")}
    if options.tuning == "full" or named & targets.HEADS:
        return StopRows([], [])
    ids = untrained_ids(base, stops) if base.tensors else missing_stop_ids(base, stops)
    if not ids:
        return StopRows([], [])
    tokens = ", ".join(tokenizer.convert_ids_to_tokens(ids))
    cause = f"the base model never learned to write {tokens}"
    cause = f"{cause}, so" if base.tensors else f"if {cause}, which the islands check,"
    if obstacle := _obstacle(options):
        what = f"{cause} the result may not stop: {obstacle}"
        hint = "use an instruct model, or the defaults of --island-backend torch"
        if options.check and options.is_new_run and not options.freeze_stop_tokens:
            raise YetoError("E_MODEL", what, base.id, f"{hint}; or pass --freeze-stop-tokens")
        return StopRows([], [f"{what}; {hint}"])
    merge = "merge the adapter for servers that load only plain LoRA"
    return StopRows(ids, [f"{cause} its row of the LM head is trained too; {merge}"])


def parent_rows(options: Options) -> list[int]:
    """The token ids of the adapter that the run starts from."""
    if (parent := find_parent(options)) and parent.token_rows:
        return parent.rows_of("lm_head") or parent.rows_of("embed_tokens")
    if options.resume_from is None:
        return []
    config = optional_json(Path(options.resume_from, "adapter_config.json"))
    if (packed := Path(options.resume_from, DESCRIPTION_IN_CUT)).is_file():
        config = _packed_config(packed)
    ids = config.get("trainable_token_indices") or []
    return list(next(iter(ids.values())) if isinstance(ids, dict) else ids)


def _packed_config(description: Path) -> dict[str, Any]:
    from safetensors import SafetensorError, safe_open

    try:
        with safe_open(description, "numpy") as files:
            return dict(json.loads(files.get_tensor("adapter_config.json").tobytes()))
    except (SafetensorError, ValueError):  # Full tuning has none, and loading reports damage.
        return {}


def inherited_rows(options: Options) -> list[int]:
    """As `parent_rows`, but none if this run keeps them frozen. Raises YetoError (E_CONFLICT) if
    they come from a snapshot, which cannot freeze them."""
    ids = parent_rows(options)
    if ids and (obstacle := _obstacle(options)):
        if (parent := find_parent(options)) and parent.token_rows:
            return []
        what = f"the adapter has trained rows of the LM head, but {obstacle}"
        hint = "merge it with yeto merge, and pass the merged model as --model"
        raise YetoError("E_CONFLICT", what, str(options.resume_from), hint)
    return ids


def untrained_ids(base: BaseFolder, ids: Sequence[int]) -> list[int]:
    """Those whose row of the stored LM head is nearly that of other tokens, sorted."""
    head = _stored_head(base)
    if head is None:
        return []
    matrix = np.memmap(head.path, _TYPES[head.dtype], "r", head.offset, head.shape)
    found = []
    for token in sorted(one for one in ids if one < len(matrix)):
        around = np.arange(-_COMPARED, _COMPARED)
        compared = np.unique(np.concatenate([around, around + token]) % len(matrix))
        rows: np.ndarray = matrix[[token, *compared[compared != token]]]
        if head.dtype == "BF16":
            rows = (rows.astype(np.uint32) << 16).view(np.float32)
        distances = np.linalg.norm(rows[1:].astype(np.float32) - rows[0], axis=1)
        near = _NEAR if missing_stop_ids(base, [token]) else _NEAR_IF_IT_STOPS
        if distances.min() < near * np.quantile(distances, 0.9):
            found.append(token)
    return found


def _stored_head(base: BaseFolder) -> StoredTensor | None:
    matrices = {
        name.removesuffix(".weight").rpartition(".")[2]: tensor
        for name, tensor in stored_tensors(base).items()
        if tensor.shape[:-1] == (base.vocabulary,) and tensor.dtype in _TYPES
    }
    names = (*sorted(targets.HEADS), "head", *sorted(targets.EMBEDDINGS), "embeddings")
    return next((matrices[name] for name in names if name in matrices), None)


def _obstacle(options: Options) -> str | None:
    if options.is_rl and options.rl_backend not in ("auto", "native"):
        return f"--rl-backend {options.rl_backend} keeps the head frozen"
    if options.island_backend not in ("torch", "fsdp"):
        return f"the {options.island_backend} backend keeps the head frozen"
    if options.freeze_stop_tokens:
        return "--freeze-stop-tokens keeps the head frozen"
    return None
