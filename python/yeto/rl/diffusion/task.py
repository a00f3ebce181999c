# SPDX-License-Identifier: Apache-2.0
"""The `Task` that trains a diffusion model's LoRA adapter on the rewards of its own images."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from yeto.backends.torch.devices import device_for_model
from yeto.learner.base import BaseFolder
from yeto.learner.batches import Step
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.rl.diffusion.awm import AwmLoss, ScoredBatch, advantages
from yeto.rl.diffusion.check import check
from yeto.rl.diffusion.data import LEVELS, Group, Part, PromptData
from yeto.rl.diffusion.rollouts import RewardWatch, Scorer, roll_out
from yeto.tasks.diffusion.cache import seed_of
from yeto.tasks.diffusion.check import check_objective
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.encodings import Tensors, encode_texts
from yeto.tasks.diffusion.objective import Noised
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder
from yeto.tasks.diffusion.request import fill_trigger
from yeto.tasks.diffusion.sampling import Sampler, Shot
from yeto.tasks.diffusion.task import DenoiserTask
from yeto.tasks.preference.reference import ReferenceWeights

KL_COEF = 0.1


class DiffusionRl(DenoiserTask):
    data: PromptData
    loss: AwmLoss

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check(options)

    def __init__(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        assert isinstance(base, PipelineFolder)
        check_objective(options, base)
        self._options, self._base, self._ranks, family = options, base, ranks, base.family
        self.data = data = PromptData(options, base)
        self._scorer = Scorer(options)
        self._watch = RewardWatch(options, data.training.island_batch)
        self._size, self._fps, self._trigger = data.size, data.fps, data.trigger
        lines = filter(str.strip, (options.sample_prompt or "").splitlines())
        self._prompts = [fill_trigger(line, data.trigger) for line in lines]
        device, dtype = device_for_model(options.device, options.dtype, lambda: base.config)
        self._components = Components(base, device, dtype)
        self._encoded = dict.fromkeys([*data.captions(), *self._prompts, ""])
        self._texts = encode_texts(options, self._components, list(self._encoded), ranks.rank)
        self.longest = data.trial[:1] * data.training.at_once
        pipe, self._schedule = self._load_model()
        # Images must come from the model that is trained, so there is no classifier-free guidance.
        self._guidance = (
            family.no_guidance if family.takes_negative_prompt else options.training_guidance
        )
        kl_coef = KL_COEF if options.rl_kl_coef is None else options.rl_kl_coef
        self.loss = AwmLoss(family, pipe, dtype, options.training_guidance, data.fps, kl_coef)
        self.has_reference = kl_coef > 0
        self._reference: ReferenceWeights | None = None
        self._constant_weights: Callable[[], AbstractContextManager[None]] = nullcontext
        self._sampler = Sampler(self._components, dict(self.model.model))

    def use_constant_weights(self, context: Callable[[], AbstractContextManager[None]]) -> None:
        self._constant_weights = context

    def set_reference(
        self, adapter: Sequence[np.ndarray] | None, base: str, spare: Sequence[torch.Tensor]
    ) -> None:
        folder = Path(self._options.out_dir, "reference")
        self._reference = ReferenceWeights(self.model, adapter, spare, folder, self._ranks)

    def begin_step(self, step: Step, ranks: Ranks, size: int) -> None:
        """The ranks share the groups to draw, and then the passes to train."""
        groups = list({id(part.group): part.group for part in step.bins}.values())
        for group in groups[ranks.rank :: ranks.size]:
            self._roll_out(group)
        if not step.positions:  # It is held out.
            for error in filter(None, (group.rollout and group.rollout.error for group in groups)):
                log.warning(f"a held-out image got no reward, and counts as a low one: {error}")
            return
        drawn = ranks.gather([group.rollout for group in groups[ranks.rank :: ranks.size]])
        for number, group in enumerate(groups):
            group.rollout = drawn[number % ranks.size][number // ranks.size]
            self._watch.see(group.rollout)
        if self._reference:
            with torch.no_grad(), self._reference.in_model(), self._constant_weights():
                for part in step.bins[ranks.rank :: ranks.size]:
                    predicted = self.loss.predict(self._noised(part), self.model.device)
                    part.reference = predicted.to("cpu", self.model.dtype)
                    report_progress()

    def collate(self, sequences: Sequence[Part]) -> ScoredBatch:
        for part in sequences:
            if part.group.rollout is None:  # A trial of memory has no `begin_step`.
                self._roll_out(part.group)
        trained = (part for part in sequences if not part.group.prompt.is_heldout)
        samples = [one for part in trained for one in self._noised(part)]
        tokens = sum(part.tokens for part in sequences)
        rollouts = [part.group.rollout for part in sequences if part.group.rollout]
        return ScoredBatch(samples, tokens, tokens, rollouts=rollouts)

    def count_positions(self, sequences: Sequence[Part], batch: Any = None) -> int:
        each = self.data.image_tokens + self._base.family.text_tokens
        return each * sum(len(part.images) for part in sequences)

    def _text(self, group: Group) -> Tensors:
        caption = str(group.prompt.content)
        if caption not in self._encoded:  # The run has got further than its steps suggest.
            self._encoded[caption] = None
            self._texts.fill([caption], "text embeddings", 0)
        return self._texts[caption]

    def _roll_out(self, group: Group) -> None:
        steps, model = self._options.sample_steps, self.model.model
        shot = Shot(self._size, self._fps, steps, self._guidance, self._texts[""], None)
        drawing = self._text(group), self._sampler, shot, self._scorer, self.data.image_tokens
        was_training = model.training
        model.eval()
        try:
            with self._constant_weights():
                group.rollout = roll_out(group, *drawing)
        finally:
            model.train(was_training)

    def _noised(self, part: Part) -> list[Noised]:
        """A group has one level in each of `LEVELS` equally likely ranges, and each of its images
        has noise of its own."""
        group, rollout, size = part.group, part.group.rollout, self._size
        assert rollout is not None
        offset = seed_of(group.seed, "level", part.level) % 2**32 / 2**32
        level = self._schedule.level((part.level + offset) / LEVELS, self.data.image_tokens)
        text, weights = self._text(group), advantages(rollout.rewards)
        mean = fmean([one for one in rollout.rewards if one is not None] or [0.0])
        samples = []
        for index, image in enumerate(part.images):
            clean = rollout.latents[image : image + 1]
            generator = torch.Generator().manual_seed(seed_of(group.seed, image, part.level))
            epsilon = torch.randn(clean.shape, generator=generator)
            tensors = {
                "noisy": level.signal * clean + level.noise * epsilon,
                "target": self._schedule.target(level, clean, epsilon),
                "crop": torch.tensor([[size.height, size.width, 0.0, 0.0]]),
                "reward": torch.tensor([mean]),
            }
            if part.reference is not None:
                tensors["reference"] = part.reference[index : index + 1]
            samples.append(Noised(level, weights[image], tensors, text, {}))
        return samples


TASK = DiffusionRl
