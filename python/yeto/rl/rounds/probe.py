# SPDX-License-Identifier: Apache-2.0
"""The sequence on which engines must reproduce the trainer's log-probs of each release."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from yeto.generation import PROBE_CHANGE
from yeto.rl.algorithms.advantages import Floats
from yeto.rl.ports import PROBE_TOKENS, Probe
from yeto.rl.samples import Group, Prompt, Sample
from yeto.rl.trainers.port import PolicyTrainer

_PROMPT_TOKENS = 16


class Prober:
    """The probe is the start of a real response, since updates hardly change a prompt's log-probs.
    It stays the same, so that an engine can compare two versions. All ranks call every method."""

    def __init__(
        self,
        trainer: PolicyTrainer,
        is_merged: bool = False,
        prompt_at: Callable[[int], Prompt] | None = None,
    ) -> None:
        """`is_merged`: a syncer replaces the weights, after a failure even by the first ones. With
        `prompt_at`, the probe follows a whole prompt with images if there is one."""
        self._prompt_at = prompt_at
        self._position: int | None = 0
        self._is_merged = is_merged
        self._trainer = trainer
        self._ids: list[int] = []
        self._is_trained = False
        self._untrained: list[float] = []  # The log-probs before the first update.

    def state(self) -> dict[str, Any]:
        state = {"probe_ids": self._ids, "probe_untrained": self._untrained}
        return state | ({"probe_position": self._position} if self._prompt_at else {})

    def restore(self, facts: dict[str, Any]) -> None:
        self._ids = facts.get("probe_ids", [])
        self._position = facts.get("probe_position")
        self._untrained = facts.get("probe_untrained", [])

    def before_update(self, groups: Sequence[Group]) -> None:
        if self._ids:
            return
        samples = [
            (one, group.position)
            for group in groups
            for episode in group.episodes
            for one in episode.samples
            if episode.reward is not None and one.loss_mask.any() and not _ends_at_image(one)
        ]
        if not samples:
            return
        sample, position = max(samples, key=lambda s: (bool(s[0].images), s[0].loss_mask.sum()))
        before = 1 if sample.images else PROBE_TOKENS // 2
        begin = max(0, int(sample.loss_mask.argmax()) - before)
        self._ids = sample.ids[begin : begin + PROBE_TOKENS].tolist()
        self._position = position if sample.images else None
        self._untrained = np.nan_to_num(self._score()).tolist()

    def export(self, folder: Path, prompt: Sequence[int]) -> Probe:
        """As `PolicyTrainer.export`. The first `prompt` serves until there is a response."""
        if self._ids and (self._is_merged or not self._is_trained):
            self._is_trained = bool(np.abs(self._score() - self._untrained).mean() > PROBE_CHANGE)
        if (shown := self._image_prompt()) is None:
            ids = self._ids or (list(prompt) * _PROMPT_TOKENS)[:_PROMPT_TOKENS]
            probe = self._trainer.export(folder, ids)
        else:  # The last two tokens of a prompt open the response, and are no part of an image.
            ids = self._ids or [prompt[-1], prompt[-2]] * (_PROMPT_TOKENS // 2)
            probe = self._trainer.export_with_images(folder, _sample(ids, shown))
            probe = replace(probe, position=self._position)
        return replace(probe, is_trained=self._is_trained)

    def _image_prompt(self) -> Prompt | None:
        if self._prompt_at is None or self._position is None:
            return None
        prompt = self._prompt_at(self._position)
        return prompt if prompt.images else None

    def _score(self) -> Floats:
        return self._trainer.forward([_sample(self._ids, self._image_prompt())])[0].logprobs


def _ends_at_image(sample: Sample) -> bool:
    return sample.images is not None and sample.ids[-1] in sample.images.placeholders


def _sample(ids: Sequence[int], prompt: Prompt | None) -> Sample:
    before = prompt.ids[:-1] if prompt else ()
    whole, images = np.array([*before, *ids], np.int32), prompt.images if prompt else None
    scored = np.arange(len(whole)) > len(before)
    return Sample(whole, scored, np.zeros(len(whole), np.float32), (), images=images)
