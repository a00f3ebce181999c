# SPDX-License-Identifier: Apache-2.0
"""The monitor that compares the engine's log-probs with the trainer's."""

import math
from collections.abc import Sequence

import numpy as np

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.samples import Sample
from yeto.rl.trainers.port import PolicyTrainer, Scores, Tolerance

MONITOR_SAMPLES = 2  # So many are scored for the monitor if training scores no current one.
_HISTORY_BYTES_MAX = 2 << 30
_LASTING_CHECKS = 3  # A mismatch that nothing corrects stops the run after so many in a row.
_CORRECTABLE_GAP = math.log(2)  # Beyond it, the typical token's importance weight is truncated.
_DECAY = 0.8  # Per check. One check may have too few tokens to estimate the noise.
_CAUSES = (
    "likely causes: the engine serves other weights or a lower precision than the trainer, it "
    "samples with other settings (see --rollout-engine-arg), or it has other kernels"
)


def is_current(sample: Sample, version: int) -> bool:
    """Whether only this version generated the sample."""
    return all(span.version == version for span in sample.versions)


def generated_by(sample: Sample, version: int) -> np.ndarray:
    """For each generated token, whether `version` generated it. An engine prefills an interrupted
    response again, so the log-probs of these tokens depend on no other weights."""
    is_own = np.ones(len(sample.ids), bool)
    for span in sample.versions:
        is_own[span.begin : span.end] = span.version == version
    return np.compress(sample.loss_mask, is_own)


def _gaps(scored: Sequence[tuple[Sample, Scores]], version: int | None) -> np.ndarray:
    gaps = []
    for sample, scores in scored:
        gap = scores.truncated - sample.logprobs[sample.loss_mask]
        gaps.append(gap if version is None else gap[generated_by(sample, version)])
    return np.concatenate(gaps)


def mean_gap(scored: Sequence[tuple[Sample, Scores]], version: int | None = None) -> float:
    """The mean absolute difference to the engine's log-probs, over all generated tokens or those
    of `version`. It is infinite if one is not finite."""
    return float(np.nan_to_num(np.abs(_gaps(scored, version)).mean(), nan=np.inf, posinf=np.inf))


class AdapterHistory:
    """Host copies of the last versions of an adapter. Engines that run ahead of the trainer deliver
    only samples of those, whose gap to the current policy is no sign of a fault."""

    def __init__(self, options: Options, trainer: PolicyTrainer) -> None:
        self.first_version = 0  # An earlier process published those below, perhaps with other bits.
        self._trainer = trainer
        self._age = options.rl_max_policy_age if options.tuning == "lora" else 0
        self._adapters: dict[int, list[np.ndarray]] = {}

    def remember(self, version: int) -> None:
        """Call it while the trainer has the weights of `version`."""
        if not self._age or version < self.first_version:
            return
        self._adapters = {v: one for v, one in self._adapters.items() if v > version - self._age}
        parameters = self._trainer.parameters()
        if 4 * parameters.trainable * (len(self._adapters) + 1) <= _HISTORY_BYTES_MAX:
            self._adapters[version] = [np.empty(t.shape, np.float32) for t in parameters.tensors]
            parameters.copy_to(self._adapters[version])

    def score(self, samples: Sequence[Sample]) -> tuple[list[tuple[Sample, Scores]], int]:
        """A few samples, as far as one version generated them, with their scores under that
        version, and its number. There are none if no such version is kept."""
        for version in sorted(self._adapters, reverse=True):
            own = [one for one in samples if one.versions and one.versions[0].version == version]
            if own := [_first_span(one) for one in own[:MONITOR_SAMPLES]]:
                scores = self._trainer.forward_with(self._adapters[version], own)
                return list(zip(own, scores, strict=True)), version
        return [], 0


def _first_span(sample: Sample) -> Sample:
    span = next(one for one in sample.versions if one.end > one.begin)
    arrays = sample.ids[: span.end], sample.loss_mask[: span.end], sample.logprobs[: span.end]
    return Sample(*arrays, [span], images=sample.images)


class MismatchMonitor:
    def __init__(
        self, options: Options, spec: AlgorithmSpec, tolerance: Tolerance, quiet: bool
    ) -> None:
        self._action = options.rl_mismatch
        self._corrects = spec.uses_importance_weights
        self.limit = options.rl_mismatch_limit or tolerance.samples
        self.is_non_finite = False  # In the newest measurement.
        self._source = "--rl-mismatch-limit" if options.rl_mismatch_limit else tolerance.name
        self._reported = math.inf if quiet else 0.0
        self._uncorrected_checks = 0  # In a row.
        self._squares = self._tokens = 0.0  # Decaying sums of the squared gaps, and their number.

    def check(self, scored: Sequence[tuple[Sample, Scores]], version: int) -> float | None:
        """The mean absolute difference, or None if it is unknown. The scores are of `version`, and
        only its tokens count. Raises YetoError (E_MODEL) for --rl-mismatch stop, and for a lasting
        mismatch that importance sampling does not correct."""
        if not any(generated_by(sample, version).any() for sample, _ in scored):
            return None
        gap = mean_gap(scored, version)
        self.is_non_finite = not math.isfinite(gap)
        is_corrected = self._corrects and gap <= _CORRECTABLE_GAP
        if not self.is_non_finite:  # Otherwise --nan-policy decides.
            gaps = _gaps(scored, version)
            self._squares = _DECAY * self._squares + float(np.square(gaps).sum())
            self._tokens = _DECAY * self._tokens + len(gaps)
            is_fine = is_corrected or gap <= self.limit
            self._uncorrected_checks = 0 if is_fine else self._uncorrected_checks + 1
        if gap > self.limit:
            self._report(gap, version, is_corrected)
        return None if self.is_non_finite else gap

    def rounding_margin(self, is_stale: np.ndarray) -> float:
        """How far the measured noise alone can move a sample's mean log-ratio, if its stale tokens
        have the engine's log-probs: the bias of noise² / 2 per token, and two standard errors."""
        count, noise = int(is_stale.sum()), math.sqrt(self._squares / max(1, self._tokens))
        return (count * noise**2 / 2 + 2 * noise * math.sqrt(count)) / len(is_stale)

    def _report(self, gap: float, version: int, is_corrected: bool) -> None:
        what = (
            f"the engine's and the trainer's log-probs of policy version {version} differ by "
            f"{gap:.3g} on average, above the limit of {self.limit:g} ({self._source})"
        )
        if self._action == "stop":
            hint = f"{_CAUSES}; to train anyway, use --rl-mismatch correct"
            raise YetoError("E_MODEL", what, "--rl-mismatch stop", hint)
        if is_corrected:
            what += "; importance sampling corrects for it"
        elif self._corrects:
            what += "; that is too much for importance sampling to correct"
        else:
            what += '; with importance_sampling = "off", nothing corrects for it'
        if self._uncorrected_checks >= _LASTING_CHECKS:
            hint = f"{_CAUSES}; to train anyway, raise --rl-mismatch-limit"
            raise YetoError(
                "E_MODEL", f"{what}, and it has lasted {_LASTING_CHECKS} rounds", hint=hint
            )
        if gap > 2 * self._reported:  # It is reported again only if it gets much worse.
            self._reported = gap
            if self._action == "correct" and is_corrected:
                log.info(what)
            else:
                log.warning(f"{what}; {_CAUSES}")
