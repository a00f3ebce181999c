# SPDX-License-Identifier: Apache-2.0
"""--save-steps for RL. With held-out prompts, a version is a draft until its score arrives."""

import json
from contextlib import suppress
from dataclasses import asdict

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.versions.outbox import Outbox
from yeto.learner.versions.position import Position
from yeto.learner.versions.saved import SavedVersions
from yeto.rl.stores.folder import FolderStore
from yeto.rl.transport.evaluation import Result

_MANIFEST = "yeto_manifest.json"


class RoundVersions:
    """Only rank 0 keeps drafts."""

    def __init__(self, saved: SavedVersions, outbox: Outbox, rounds: int) -> None:
        self._saved, self._outbox, self._rounds = saved, outbox, rounds
        self.draft_round: int | None = None

    def is_due(self, step: int) -> bool:
        return self._saved.interval.is_due(self._position(step - 1), self._position(step))

    def draft(self, step: int) -> None:
        """All ranks call it."""
        self._saved.draft(step)
        self.draft_round = step

    def find_draft(self, step: int) -> bool:
        """Whether a killed process has left the draft of this round."""
        with suppress(OSError, ValueError, KeyError, TypeError):
            manifest = parse_json((self._saved.draft_folder / _MANIFEST).read_bytes())
            if manifest["rl"]["rounds"] == step:
                self.draft_round = step
        return self.draft_round is not None

    def keep(self, result: Result | None, start: Result | None) -> None:
        """Makes the draft a version, with the score if that is of its weights."""
        step, self.draft_round = self.draft_round, None
        assert step is not None
        if result is not None and result.version == step:
            self._add_score(result, start)
        self._saved.keep(step, self._position(step))
        self._outbox.hurry()

    def _add_score(self, result: Result, start: Result | None) -> None:
        folder = self._saved.draft_folder
        with suppress(OSError, YetoError):  # If the draft is missing, that is logged later.
            manifest = parse_json((folder / _MANIFEST).read_bytes())
            manifest["rl"] |= {"heldout_reward": result.reward, "limit_scale": result.limit_scale}
            manifest["score"]["heldout"] = asdict(result.heldout_scores(start))
            FolderStore(folder).put(_MANIFEST, json.dumps(manifest, indent=2).encode())

    def _position(self, step: int) -> Position:
        return Position(step, step / max(1, self._rounds))
