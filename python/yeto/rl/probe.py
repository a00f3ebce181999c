# SPDX-License-Identifier: Apache-2.0
"""The sequence on which engines must reproduce the trainer's log-probs of each release."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from yeto.rl.algorithms.advantages import Floats
from yeto.rl.ports import PROBE_CHANGE, PROBE_TOKENS, Probe
from yeto.rl.samples import Group, Sample
from yeto.rl.trainers.port import PolicyTrainer

_PROMPT_TOKENS = 16


class Prober:
    """The probe is the start of a real response, since updates hardly change a prompt's log-probs.
    It stays the same, so that an engine can compare two versions. All ranks call every method."""

    def __init__(self, trainer: PolicyTrainer, is_merged: bool = False) -> None:
        """`is_merged`: a syncer replaces the weights, after a failure even by the first ones."""
        self._is_merged = is_merged
        self._trainer = trainer
        self._ids: list[int] = []
        self._is_trained = False
        self._untrained: list[float] = []  # The log-probs before the first update.

    def state(self) -> dict[str, Any]:
        return {"probe_ids": self._ids, "probe_untrained": self._untrained}

    def restore(self, facts: dict[str, Any]) -> None:
        self._ids = facts.get("probe_ids", [])
        self._untrained = facts.get("probe_untrained", [])

    def before_update(self, groups: Sequence[Group]) -> None:
        if not self._ids:
            episodes = (e for group in groups for e in group.episodes if e.reward is not None)
            samples = [one for e in episodes for one in e.samples if one.loss_mask.any()]
            if not samples:
                return
            longest = max(samples, key=lambda one: int(one.loss_mask.sum()))
            begin = max(0, int(longest.loss_mask.argmax()) - PROBE_TOKENS // 2)
            self._ids = longest.ids[begin : begin + PROBE_TOKENS].tolist()
            self._untrained = np.nan_to_num(self._score()).tolist()

    def export(self, folder: Path, prompt: Sequence[int]) -> Probe:
        """As `PolicyTrainer.export`. The `prompt` serves until there is a response."""
        if self._ids and (self._is_merged or not self._is_trained):
            self._is_trained = bool(np.abs(self._score() - self._untrained).mean() > PROBE_CHANGE)
        ids = self._ids or (list(prompt) * _PROMPT_TOKENS)[:_PROMPT_TOKENS]
        return replace(self._trainer.export(folder, ids), is_trained=self._is_trained)

    def _score(self) -> Floats:
        ids = np.array(self._ids, np.int32)
        sample = Sample(ids, np.arange(len(ids)) > 0, np.zeros(len(ids), np.float32), ())
        return self._trainer.forward([sample])[0].logprobs
