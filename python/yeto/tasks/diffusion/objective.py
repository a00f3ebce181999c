# SPDX-License-Identifier: Apache-2.0
"""Noise, targets and the loss, for flow matching, epsilon prediction and v prediction."""

import math
import random
from collections import defaultdict
from dataclasses import dataclass, replace
from statistics import NormalDist
from typing import Any

import torch

from yeto.learner.options import Options
from yeto.tasks.diffusion.data import Sample
from yeto.tasks.diffusion.encodings import CONDITION, MASK, Encoded, Tensors
from yeto.tasks.diffusion.examples import Example, Prompt
from yeto.tasks.diffusion.family import Batch, Family
from yeto.tasks.diffusion.noise_range import trained_range


@dataclass(frozen=True)
class Level:
    """A noisy latent is signal * clean + noise * epsilon. The denoiser is told `time`."""

    time: float
    signal: float
    noise: float


class NoiseSchedule:
    def __init__(self, options: Options, family: Family, scheduler: Any) -> None:
        self._options, self._family, self._scheduler = options, family, scheduler
        self._predicts = "flow" if family.flow_matching else scheduler.config.prediction_type
        sampling = options.timestep_sampling
        self._sampling = family.timestep_sampling if sampling == "auto" else sampling
        self._range = trained_range(options, family)

    def describe(self) -> str:
        names = {"flow": "flow matching", "epsilon": "epsilon prediction"}
        text = f"{names.get(self._predicts, 'v prediction')}, {self._sampling} timesteps"
        low, high = self._range
        return text if high - low == 1 else f"{text} at noise levels from {low:.4g} to {high:.4g}"

    def level(self, quantile: float, tokens: int) -> Level:
        """At this quantile of the part of the distribution that lies in the trained range."""
        config, shift = self._scheduler.config, 1.0
        if self._predicts == "flow":
            shift = self._options.flow_shift or self._family.flow_shift(config, tokens)
        low, high = self._range
        first, last = self._quantile_of(low, shift), self._quantile_of(high, shift)
        share = first + (last - first) * min(max(quantile, 1e-9), 1 - 1e-9)
        if self._sampling == "logit-normal" and 0 < share < 1:
            share = 1 / (1 + math.exp(-NormalDist().inv_cdf(share)))
        sigma = min(max(shift * share / (1 + (shift - 1) * share), low), high)
        if self._predicts == "flow":
            return Level(config.num_train_timesteps * sigma, 1 - sigma, sigma)
        step = min(int(sigma * config.num_train_timesteps), config.num_train_timesteps - 1)
        kept = float(self._scheduler.alphas_cumprod[step])
        return Level(step, math.sqrt(kept), math.sqrt(1 - kept))

    def _quantile_of(self, level: float, shift: float) -> float:
        """The share of the whole distribution that lies below this level."""
        share = level / (level + shift * (1 - level))
        if self._sampling == "logit-normal" and 0 < share < 1:
            return NormalDist().cdf(math.log(share / (1 - share)))
        return share

    def target(self, level: Level, clean: torch.Tensor, epsilon: torch.Tensor) -> torch.Tensor:
        if self._predicts == "flow":
            return epsilon - clean
        return (
            epsilon if self._predicts == "epsilon" else level.signal * epsilon - level.noise * clean
        )

    def weight(self, level: Level) -> float:
        """Min-SNR (Hang and others, 2023) weighs the error of the clean latent by min(SNR, gamma).
        That error is the prediction's times noise, and for epsilon also divided by signal."""
        if self._options.diffusion_loss_weighting == "none":
            return 1.0
        capped: float = min(level.signal**2, self._options.diffusion_min_snr_gamma * level.noise**2)
        if self._predicts != "epsilon":
            return capped
        return capped / level.signal**2 if level.signal else 1.0


@dataclass(frozen=True)
class Noised:
    """A sample's tensors, each with a batch axis of 1."""

    level: Level
    weight: float
    tensors: Tensors  # noisy, target, crop, and perhaps mask
    text: Tensors
    condition: Tensors


@dataclass(frozen=True)
class MicroBatch:
    samples: list[Noised]
    targets: int
    padded_tokens: int
    device: torch.device | None = None

    @property
    def weight_sum(self) -> float:
        return float(len(self.samples))

    def to(self, device: torch.device) -> "MicroBatch":
        return replace(self, device=device)

    def without_targets(self) -> "MicroBatch":
        return replace(self, samples=[replace(one, weight=0) for one in self.samples], targets=0)


class Noiser:
    """Draws a sample's random numbers on the host, so that they are the same on every device."""

    def __init__(
        self, options: Options, family: Family, schedule: NoiseSchedule,
        encoded: tuple[Encoded[Example], Encoded[Prompt]],
    ) -> None:  # fmt: skip
        self._dropout, self._family, self._schedule = options.caption_dropout, family, schedule
        self._latents, self._texts = encoded
        self._offset = options.noise_offset
        self._prior_weight = 1 if options.prior_loss_weight is None else options.prior_loss_weight

    def __call__(self, sample: Sample) -> Noised:
        example, schedule = sample.example, self._schedule
        generator = torch.Generator().manual_seed(sample.seed)
        quantile, drop = torch.rand(2, generator=generator, dtype=torch.float64).tolist()
        entry, caption = example.entry, example.entry.caption
        if sample.quantile is not None:
            quantile = sample.quantile
        else:
            dice = random.Random(sample.seed)
            example, caption = (
                dice.choice(example.variants()),
                dice.choice(entry.caption_variants()),
            )
            caption = "" if drop < (self._dropout or entry.subset.caption_dropout) else caption
        level, stored = schedule.level(quantile, sample.tokens), self._latents[example]
        spread, epsilon = torch.randn(2, *stored["mean"].shape, generator=generator)
        if self._offset and sample.quantile is None:
            epsilon += self._offset * torch.randn(*epsilon.shape[:2], 1, 1, 1, generator=generator)
        clean = torch.addcmul(stored["mean"], stored["deviation"], spread)
        noisy = level.signal * clean + level.noise * epsilon
        if self._family.keeps_first_frame:
            noisy[:, :, 0] = clean[:, :, 0]
        target, crop = schedule.target(level, clean, epsilon), torch.tensor([example.crop]).float()
        mask = {MASK: stored[MASK]} if MASK in stored else {}
        return Noised(
            level,
            schedule.weight(level) * (self._prior_weight if entry.is_regularization else 1),
            {"noisy": noisy, "target": target, "crop": crop, **mask},
            self._texts[example.prompt(caption)],
            {n.removeprefix(CONDITION): v for n, v in stored.items() if n.startswith(CONDITION)},
        )


class DenoisingLoss:
    """The sum over the samples of their weighted mean squared errors."""

    def __init__(
        self, family: Family, pipe: Any, dtype: torch.dtype, guidance: float, fps: float
    ) -> None:
        self._family, self._pipe, self._dtype = family, pipe, dtype
        self._guidance, self._fps = guidance, fps
        self._scale = 1.0

    def scale_gradients(self, factor: float) -> None:
        self._scale = factor

    def __call__(self, batch: MicroBatch) -> torch.Tensor:
        """Samples go through a denoiser together if all their shapes are equal. None is padded."""
        groups = defaultdict(list)
        for one in batch.samples:
            parts = one.tensors, one.text, one.condition
            shapes = [(name, t.shape) for part in parts for name, t in part.items()]
            groups[self._family.denoiser_at(one.level.time), *sorted(shapes)].append(one)
        losses = torch.stack([self._loss(group, batch.device) for group in groups.values()])
        if losses.requires_grad and self._scale != 1:
            losses.register_hook(lambda gradient: gradient * self._scale)
        return losses.sum()

    def _loss(self, group: list[Noised], device: Any) -> torch.Tensor:
        own = _stacked([one.tensors for one in group], device, torch.float32)
        weights = own["crop"].new_tensor([one.weight for one in group])
        return self.sum_over(self.predict(group, device), own, weights)

    def predict(self, group: list[Noised], device: Any) -> torch.Tensor:
        """In float32, like the noisy latents. The samples have one shape and one denoiser."""
        inputs = [{name: one.tensors[name] for name in ("noisy", "crop")} for one in group]
        family, own = self._family, _stacked(inputs, device, torch.float32)
        time = own["crop"].new_tensor([one.level.time for one in group])
        batch = Batch(
            own["noisy"].to(self._dtype),
            time,
            _stacked([one.text for one in group], device, self._dtype),
            _stacked([one.condition for one in group], device, self._dtype),
            own["crop"],
            torch.full_like(time, self._guidance),
            self._fps,
        )
        denoiser = getattr(self._pipe, family.denoiser_at(group[0].level.time))
        output = denoiser(**family.arguments(self._pipe, batch), return_dict=False)[0]
        return family.prediction(self._pipe, output, batch).float()

    def sum_over(
        self, prediction: torch.Tensor, own: Tensors, weights: torch.Tensor
    ) -> torch.Tensor:
        """The loss of samples with this prediction, these `Noised.tensors` and these weights."""
        error = prediction - own["target"]
        squares = error[:, :, int(self._family.keeps_first_frame) :].square()
        if MASK in own:  # As in kohya, the mean is over all positions.
            squares = squares * own[MASK]
        return squares.flatten(1).mean(1) @ weights


def _stacked(parts: list[Tensors], device: Any, dtype: torch.dtype) -> Tensors:
    joined = {name: torch.cat([part[name] for part in parts]) for name in parts[0]}
    return {
        name: value.to(device, dtype if value.is_floating_point() else value.dtype)
        for name, value in joined.items()
    }
