# SPDX-License-Identifier: Apache-2.0
"""One training round, for every backend: advantages, the mismatch check and the optimizer steps."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

import numpy as np

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult
from yeto.learner.training.non_finite import NonFiniteGuard
from yeto.rl.algorithms import AlgorithmSpec, advantages
from yeto.rl.algorithms.advantages import Floats
from yeto.rl.rounds.mismatch import (
    MONITOR_SAMPLES,
    AdapterHistory,
    MismatchMonitor,
    generated_by,
    is_current,
    mean_gap,
)
from yeto.rl.rounds.strict import StrictSync
from yeto.rl.samples import Episode, Group, Sample
from yeto.rl.trainers.port import PolicyTrainer, Scores, TrainingSample


@dataclass(frozen=True)
class UpdateReport:
    """None means unknown. Means are over the round's optimizer steps."""

    steps: int = 0
    tokens: int = 0  # Of the rewarded episodes, with their prompts; 0 if there was no step.
    targets: int = 0  # The generated ones among them.
    loss: float | None = None
    grad_norm: float | None = None
    clip_fraction: float | None = None
    kl: float | None = None  # Per token, to the starting policy, before the round.
    mismatch: float | None = None
    has_variance: bool = False
    rollout_gap: float | None = None  # As `mismatch`, but with the effect of the policy lag.


class _Episode:
    """A rewarded episode. Its arrays have one entry per generated token, over all its samples."""

    def __init__(self, episode: Episode, spec: AlgorithmSpec) -> None:
        assert episode.reward is not None
        self.length = episode.generated_tokens
        longest = max((int(one.loss_mask.sum()) for one in episode.samples), default=0)
        self.reward = episode.reward + advantages.overlong_penalty(spec, longest)
        self.is_masked = spec.mask_truncated and episode.is_truncated
        self.samples = [
            TrainingSample(sample, np.zeros(count))
            for sample in episode.samples
            if (count := sample.loss_mask.sum())
        ]

    def old(self) -> Scores:
        return Scores(*np.concatenate([np.array(one.old) for one in self.samples], axis=1))

    def kl(self, estimator: str, clamp: float = 0.0) -> Floats:
        reference = np.concatenate([np.array(one.reference) for one in self.samples])
        return np.asarray(advantages.kl_estimate(self.old().logprobs - reference, estimator, clamp))

    def split(self, values: Floats) -> Iterator[tuple[TrainingSample, Floats]]:
        ends = np.cumsum([len(one.advantages) for one in self.samples])
        return zip(self.samples, np.split(values, ends[:-1]), strict=True)


def weightless_sample() -> TrainingSample:
    """It gives a gradient of zeros, for an island that only takes the others' step."""
    sample = Sample(np.zeros(2, np.int32), np.array([False, True]), np.zeros(2, np.float32), ())
    return TrainingSample(sample, np.zeros(1), 0.0, reference=np.zeros(1), returns=np.zeros(1))


class Updater:
    def __init__(
        self,
        options: Options,
        spec: AlgorithmSpec,
        trainer: PolicyTrainer,
        ranks: Ranks,
        islands: StrictSync | None = None,
    ) -> None:
        """With `islands`, every optimizer step is that of their joint batch."""
        self.first_monitored = 0  # Earlier versions may have had other weights for the engine.
        self.reference: Sequence[np.ndarray] | None = None  # An adapter, or else the base model.
        self._islands = islands
        self._options, self._spec, self._trainer = options, spec, trainer
        self.monitor = MismatchMonitor(options, spec, trainer.tolerance, quiet=ranks.rank != 0)
        self.history = AdapterHistory(options, trainer)
        self._guard = NonFiniteGuard(options.nan_policy)

    @property
    def nan_steps(self) -> int:
        """The optimizer steps that this process has skipped under --nan-policy."""
        return self._guard.skipped

    def run(self, groups: Sequence[Group], version: int, lr: float) -> UpdateReport:
        """Trains the policy of `version` on `groups`, which all ranks get. Raises YetoError for
        a mismatch that stops the run, before any weight changes, and for --nan-policy."""
        spec = self._spec
        rewarded = [
            [_Episode(one, spec) for one in group.episodes if one.reward is not None]
            for group in groups
        ]
        rewarded = [[one for one in group if one.length] for group in rewarded]
        rewarded = [group for group in rewarded if len(group) >= spec.min_rewarded_episodes]
        samples = [one for group in rewarded for episode in group for one in episode.samples]
        earlier = None
        if not any(is_current(one.sample, version) for one in samples):
            earlier = self.monitor.check(*self.history.score([one.sample for one in samples]))
        self.history.remember(version)
        if spec.uses_importance_weights:
            for one in samples:
                one.is_stale = ~generated_by(one.sample, version)
                if spec.loss == "gspo":  # Only its clip range is as narrow as rounding errors.
                    one.clip_margin = self.monitor.rounding_margin(one.is_stale)
        report = self._train(rewarded, version, lr)
        scored = [(one.sample, one.old) for one in samples if one.old]
        gap = mean_gap(scored) if scored else np.inf
        return replace(
            report,
            mismatch=report.mismatch if earlier is None else earlier,
            rollout_gap=gap if np.isfinite(gap) else None,
        )

    def _train(
        self, rewarded: Sequence[Sequence[_Episode]], version: int, lr: float
    ) -> UpdateReport:
        spec, islands = self._spec, self._islands
        episodes = [episode for group in rewarded for episode in group]
        samples = [one for episode in episodes for one in episode.samples]
        compared = rewarded if spec.compares_in_groups else [episodes]
        has_variance = any(len({one.reward for one in group}) > 1 for group in compared)
        has_variance |= bool(spec.teacher_coef and samples)
        if not has_variance and islands is None:
            return UpdateReport(mismatch=self._check_mismatch(samples, version))

        if spec.kl_coef and samples:
            self._set_reference(samples)
        if spec.teacher_coef or spec.has_values or (spec.kl_coef and spec.kl_placement == "reward"):
            self._set_old(samples)
        if not spec.teacher_only:
            self._set_advantages(rewarded)
        if spec.teacher_coef:
            self._add_teacher_advantages(samples)

        results, clipped, mismatch = [], [], None
        for index, batch in enumerate(self._mini_batches(rewarded, version)):
            weights, denominator = advantages.loss_weights(spec, [one.length for one in batch])
            for episode, weight in zip(batch, weights, strict=True):
                for one in episode.samples:
                    one.weight = weight
            trained = [one for episode in batch for one in episode.samples if self._matters(one)]
            found = self._trainer.forward_backward(trained or [weightless_sample()])[: len(trained)]
            if index == 0:  # The weights are still the old ones, so that pass gave old scores.
                for one, scores in zip(trained, found, strict=True):
                    one.old = scores
                self._set_old([one for one in samples if one.old is None and self._matters(one)])
                mismatch = self._check_mismatch(samples, version)
            if islands is not None and not islands.average_gradients(
                version, index, denominator, bool(trained), has_variance
            ):
                continue
            if result := self._step(trained, denominator or 1, lr, version):
                results.append(result)
                count = sum(map(self._clipped_tokens, trained, found))
                clipped.append(count / max(1, sum(episode.length for episode in batch)))
        self._trainer.finish_round()
        if not results:
            has_variance = islands.has_variance if islands else True
            return UpdateReport(mismatch=mismatch, has_variance=has_variance)
        targets = sum(episode.length for episode in episodes)
        kl = (
            sum(one.kl(spec.kl_estimator, spec.kl_clamp).sum() for one in episodes)
            if spec.kl_coef
            else None
        )
        return UpdateReport(
            steps=len(results),
            tokens=sum(len(one.sample.ids) for one in samples),
            targets=targets,
            loss=fmean(result.loss for result in results),
            grad_norm=fmean(result.grad_norm for result in results),
            clip_fraction=None if spec.loss_function else fmean(clipped),
            kl=None if kl is None or not targets else float(kl / targets),
            mismatch=mismatch,
            has_variance=True,
        )

    def _matters(self, sample: TrainingSample) -> bool:
        """Whether the sample can have a gradient. The others count only in the denominator."""
        spec = self._spec
        return bool(
            spec.kl_coef
            or spec.entropy_coef
            or spec.has_values
            or spec.loss_function
            or sample.advantages.any()
        )

    def _set_reference(self, samples: Sequence[TrainingSample]) -> None:
        plain = [one.sample for one in samples]
        if self.reference is None:
            found = self._trainer.forward(plain, reference=True)
        else:
            found = self._trainer.forward_with(self.reference, plain)
        for one, scores in zip(samples, found, strict=True):
            one.reference = scores.logprobs

    def _set_old(self, samples: Sequence[TrainingSample]) -> None:
        found = self._trainer.forward([one.sample for one in samples]) if samples else []
        for one, scores in zip(samples, found, strict=True):
            one.old = scores

    def _check_mismatch(self, samples: Sequence[TrainingSample], version: int) -> float | None:
        if version < self.first_monitored:
            return None
        current = [one for one in samples if generated_by(one.sample, version).any()]
        if all(one.old is None for one in current):
            self._set_old(current[:MONITOR_SAMPLES])
        return self.monitor.check([(one.sample, one.old) for one in current if one.old], version)

    def _token_rewards(self, episode: _Episode) -> Floats:
        spec, rewards = self._spec, np.zeros(episode.length)
        rewards[-1] = episode.reward
        if spec.kl_coef and spec.kl_placement == "reward":
            rewards -= spec.kl_coef * episode.kl(spec.kl_estimator, spec.kl_clamp)
        return rewards

    def _set_advantages(self, groups: Sequence[Sequence[_Episode]]) -> None:
        spec, episodes = self._spec, [episode for group in groups for episode in group]
        found: list[Floats] = []
        for group in groups:
            rewards = [self._token_rewards(episode) for episode in group]
            if spec.compares_in_groups:
                values = advantages.group_advantages(spec, np.array([one.sum() for one in rewards]))
                found += map(np.full_like, rewards, values)
            elif spec.has_values:
                for episode, own in zip(group, rewards, strict=True):
                    values = episode.old().values
                    found.append(advantages.gae(spec, own, values))
                    for one, returns in episode.split(found[-1] + values):
                        one.returns = returns
            else:
                found += (advantages.discounted(own, spec.gamma) for own in rewards)
        if found and not spec.compares_in_groups:
            found = advantages.whiten(found)
        for episode, values in zip(episodes, found, strict=True):
            for one, part in episode.split(values):
                one.advantages = np.zeros_like(part) if episode.is_masked else part

    def _add_teacher_advantages(self, samples: Sequence[TrainingSample]) -> None:
        """Neither normalised nor discounted: at each prefix, the expected gradient is then that of
        KL(student ‖ teacher)."""
        for one in samples:
            teacher, mask = one.sample.teacher_logprobs, one.sample.loss_mask
            if teacher is None:
                hint = "start every rollout island with the same --teacher"
                raise YetoError("E_DATA", "a sample has no log-probs of the teacher", hint=hint)
            assert one.old is not None
            difference = teacher[mask] - one.old.logprobs
            one.advantages = one.advantages + self._spec.teacher_coef * difference

    def _mini_batches(
        self, groups: Sequence[Sequence[_Episode]], version: int
    ) -> Iterator[list[_Episode]]:
        """Those that have a gradient, or all if other islands may have one. Groups are shuffled
        whole, so that samples with the same prompt stay together."""
        options = self._options
        generator = np.random.default_rng([options.seed, version])
        for _ in range(options.rl_update_epochs):
            order = generator.permutation(len(groups)).tolist()
            episodes = [one for at in order for one in groups[at]]
            for part in np.array_split(np.arange(len(episodes)), options.rl_mini_batches):
                batch = [episodes[at] for at in part if not episodes[at].is_masked]
                samples = (one for episode in batch for one in episode.samples)
                if self._islands is not None or any(map(self._matters, samples)):
                    yield batch

    def _step(
        self, samples: Sequence[TrainingSample], denominator: float, lr: float, version: int
    ) -> StepResult | None:
        """None if it was skipped, because loss or gradient were not finite."""
        while (result := self._trainer.optimizer_step(denominator, lr)).again:
            if self._islands is not None:  # The others have skipped the step.
                return None
            self._trainer.forward_backward(samples)
        if result.applied:
            self._guard.good()
            return result
        log.info(self._guard.bad(result, (f"of round {version + 1}",)))
        return None

    def _clipped_tokens(self, sample: TrainingSample, now: Scores) -> int:
        """Those whose loss the clip range changed."""
        assert sample.old is not None
        spec, old, margin = self._spec, sample.old, sample.clip_margin
        lag = old.truncated - sample.sample.logprobs[sample.sample.loss_mask]
        log_ratio = now.logprobs - old.logprobs + np.where(sample.is_stale, lag, 0)
        ratio = np.exp(log_ratio.mean() if spec.loss == "gspo" else log_ratio)
        clipped = ratio.clip(1 - spec.clip_low - margin, 1 + spec.clip_high + margin)
        excess = (ratio - clipped) * sample.advantages
        if spec.dual_clip and spec.loss == "clipped":
            excess[(ratio > spec.dual_clip) & (sample.advantages < 0)] = 1
        return int(np.count_nonzero(excess if spec.loss == "cispo" else excess > 0))
