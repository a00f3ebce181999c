# SPDX-License-Identifier: Apache-2.0
"""Goal: an adapter's whole life works by the commands of docs/guide/adapters.md.

Method: the page is typed as it stands, with a tiny random model as $MODEL.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_model
from shared.runs.doc_page import DocPage


@pytest.mark.slow(reason="two runs, and a dozen commands that start PyTorch")
def test_the_page_works(tmp_path: Path) -> None:
    model = make_model(tmp_path / "model", "smollm2")
    variables = {"MODEL": str(model)}
    page = DocPage("guide/adapters.md", tmp_path / "empty", **variables)
    page.write_files()
    assert len(page.commands()) >= 14
    try:
        page.type_all()
    finally:
        for run in ("life", "branch"):
            subprocess.run(["yeto", "down", run], env=page.env, capture_output=True, check=False)
