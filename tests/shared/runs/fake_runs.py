# SPDX-License-Identifier: Apache-2.0
"""The real executable with stand-ins for the processes of a run."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from shared.runs.cli_fakes import Yeto


@pytest.fixture
def yeto(tmp_path: Path) -> Iterator[Yeto]:
    program = os.environ.get("YETO_BIN")
    assert program, "YETO_BIN must name the yeto executable (a build has it in apps/yeto/)"
    made = Yeto(str(Path(program).resolve()), tmp_path)
    (tmp_path / "rows.jsonl").write_text("{}\n")
    (tmp_path / "model").mkdir()
    yield made
    # Nothing of a test may outlive it.
    if made.runs.exists():
        for link in made.runs.iterdir():
            if link.is_symlink():
                made("down", link.name, "--timeout", "30")


LAUNCH = ["launch", "--gpu", "local:1xcpu,local:1xcpu", "--model", "model", "--data", "rows.jsonl"]
