# SPDX-License-Identifier: Apache-2.0
"""Goal: an adapter's whole life works by the commands of docs/guide/adapters.md.

Method: the page is typed as it stands, with a tiny random model as $MODEL.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_model
from shared.runs.backend import NUMPY, WITH_NUMPY
from shared.runs.doc_page import DocPage

SLOW = pytest.mark.slow(reason="the same page again, with a dozen starts of PyTorch")


@pytest.mark.parametrize("backend", [NUMPY, pytest.param((), marks=SLOW)], ids=["numpy", "torch"])
def test_the_page_works(tmp_path: Path, backend: tuple[str, ...]) -> None:
    model = make_model(tmp_path / "model", "smollm2")
    words = " ".join([str(model), *backend])  # the shell splits $MODEL, which only launches use
    page = DocPage("guide/adapters.md", tmp_path / "empty", MODEL=words, PYTHONPATH=WITH_NUMPY)
    page.write_files()
    assert len(page.commands()) >= 19
    try:
        page.type_all()
    finally:
        for run in ("life", "branch"):
            subprocess.run(["yeto", "down", run], env=page.env, capture_output=True, check=False)
