# SPDX-License-Identifier: Apache-2.0
"""Up to release 0.4.0, a whole model's manifest did not say where its local base model is."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from yeto.api.run import Run
from yeto.errors import YetoError


def base_in_record(run: Mapping[str, Any]) -> str:
    """The folder that the record of a manifest's `run` names; empty if either is not here."""
    with suppress(YetoError, KeyError, OSError, ValueError):
        record = json.loads((Run(run["name"] or "").folder / "run.json").read_bytes())
        path: str = record["flags"]["model"]["text"]
        if record["run_id"] == run["id"] and Path(path).is_dir():
            return path
    return ""
