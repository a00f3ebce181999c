# SPDX-License-Identifier: Apache-2.0
"""The tokens with which training ends an answer, and a generation config that stops at them."""

from collections.abc import Sequence
from typing import Any

from yeto._model_config import text_part
from yeto.learner.base import BaseFolder
from yeto.learner.dataset import Dataset
from yeto.text.tokenizer import optional_json

GENERATION_CONFIG = "generation_config.json"
_STOPS = "eos_token_id"


def trained_stop_ids(dataset: Dataset) -> list[int]:
    """The ids at which generation should stop, the most frequent first."""
    return list(dataset.meta["trained_stop_ids"])


def missing_stop_ids(base: BaseFolder, trained: Sequence[int]) -> list[int]:
    """Those of `trained` at which generation with the base model's settings does not stop."""
    known = _listed(_base_generation(base))
    return [token_id for token_id in trained if token_id not in known]


def generation_config(base: BaseFolder, stops: Sequence[int]) -> dict[str, Any]:
    """The contents of the base model's generation_config.json, with `stops` added."""
    config = _base_generation(base)
    if missing := missing_stop_ids(base, stops):
        config[_STOPS] = list(dict.fromkeys([*missing, *_listed(config)]))
        config.pop("_from_model_config", None)  # Transformers would rebuild such a file's values.
    return config


def _base_generation(base: BaseFolder) -> dict[str, Any]:
    """Without the file, Transformers takes the token ids from config.json."""
    if (base.path / GENERATION_CONFIG).is_file():
        return optional_json(base.path / GENERATION_CONFIG)
    parts = (text_part(base.config), base.config)
    names = ("bos_token_id", _STOPS, "pad_token_id")
    return {name: part[name] for part in parts for name in names if part.get(name) is not None}


def _listed(config: dict[str, Any]) -> list[int]:
    ids = config.get(_STOPS)
    return [] if ids is None else ids if isinstance(ids, list) else [ids]
