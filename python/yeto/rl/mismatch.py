# SPDX-License-Identifier: Apache-2.0
"""The monitor that compares the engine's log-probs with the trainer's."""

import math
from collections.abc import Sequence

import numpy as np

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.samples import Sample
from yeto.rl.trainers.port import Scores, Tolerance

_CAUSES = (
    "likely causes: the engine serves other weights or a lower precision than the trainer, it "
    "samples with other settings (see --rollout-engine-arg), or it has other kernels"
)


def is_current(sample: Sample, version: int) -> bool:
    """Whether only this version generated the sample. Later tokens of a sample that survived an
    update do not count: the engine may have kept the attention cache of the old weights."""
    return all(span.version == version for span in sample.versions)


class MismatchMonitor:
    def __init__(self, options: Options, tolerance: Tolerance, quiet: bool) -> None:
        self._action = options.rl_mismatch
        self.limit = options.rl_mismatch_limit or tolerance.samples
        self.is_non_finite = False  # In the newest measurement.
        self._source = "--rl-mismatch-limit" if options.rl_mismatch_limit else tolerance.name
        self._reported = math.inf if quiet else 0.0

    def check(self, scored: Sequence[tuple[Sample, Scores]], version: int) -> float | None:
        """The mean absolute difference, or None if it is unknown. The samples are current. Raises
        YetoError (E_MODEL) above the limit under --rl-mismatch stop."""
        if not scored:
            return None
        gaps = [scores.truncated - sample.logprobs[sample.loss_mask] for sample, scores in scored]
        gap = float(np.nan_to_num(np.abs(np.concatenate(gaps)).mean(), nan=np.inf, posinf=np.inf))
        if gap > self.limit:
            self._report(gap, version)
        self.is_non_finite = not math.isfinite(gap)
        return None if self.is_non_finite else gap

    def _report(self, gap: float, version: int) -> None:
        what = (
            f"the engine's and the trainer's log-probs of policy version {version} differ by "
            f"{gap:.3g} on average, above the limit of {self.limit:g} ({self._source})"
        )
        if self._action == "stop":
            hint = f"{_CAUSES}; to train anyway, use --rl-mismatch correct"
            raise YetoError("E_MODEL", what, "--rl-mismatch stop", hint)
        if gap > 2 * self._reported:  # It is reported again only if it gets much worse.
            self._reported = gap
            if self._action == "correct":
                log.info(f"{what}; truncated importance sampling corrects for it")
            else:
                log.warning(f"{what}; {_CAUSES}. --rl-mismatch correct or stop acts on it")
