# SPDX-License-Identifier: Apache-2.0
"""Goal: a node takes its model from `--model-store` only if the pinned commit is there, whole."""

from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_model

from yeto.learner import base

COMMIT = "a" * 40


def test_what_the_store_lacks_is_fetched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stored = make_model(tmp_path / "models--org--name/snapshots" / COMMIT)
    fetched = make_model(tmp_path / "fetched")
    monkeypatch.setenv("YETO_MODEL_STORE", str(tmp_path))
    monkeypatch.setattr(base, "_fetch", lambda *_: fetched)

    def place(commit: str) -> Path:
        return base.open_base("org/name", fetch_weights=True, revision=commit).path

    assert (place(COMMIT), place("b" * 40)) == (stored, fetched)
    (stored / "model.safetensors").unlink()
    assert place(COMMIT) == fetched


def test_an_interrupted_download_still_gives_the_config(tmp_path, monkeypatch):
    folder = make_model(tmp_path / COMMIT)
    index = '{"weight_map": {"a": "model.safetensors", "b": "missing.safetensors"}}'
    (folder / "model.safetensors.index.json").write_text(index)
    monkeypatch.setattr(base, "_fetch", lambda *_: folder)
    found = base.open_base("org/name", fetch_weights=False)
    assert found.config["model_type"] == "llama" and not found.weight_files
