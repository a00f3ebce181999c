# SPDX-License-Identifier: Apache-2.0
"""Goal: docs/guide/hello_world.md works as it stands.

Method: its files are written and its commands typed, one after the other, in an empty folder; a
tiny random model takes the place of $MODEL. What the page shows must come, but for numbers.
"""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_model
from shared.runs.doc_page import DocPage


@pytest.mark.slow(reason="trains with PyTorch; test_guide_pages.py has a quick first run")
@pytest.mark.usefixtures("warm_children")
def test_the_page_works(tmp_path: Path) -> None:
    model = make_model(tmp_path / "model", "smollm2")
    page = DocPage("guide/hello_world.md", tmp_path / "empty", MODEL=str(model))
    page.write_files()
    assert len(page.commands()) >= 8
    try:
        page.type_all()
        assert "SUCCEEDED" in page.run("yeto status hello")
        assert "@example.org" not in (page.folder / "rows.jsonl").read_text()
        assert "merged-model" in page.run("yeto verify merged --adapter adapter --deep")
    finally:
        subprocess.run(["yeto", "down", "hello"], env=page.env, capture_output=True, check=False)
