# SPDX-License-Identifier: Apache-2.0
"""Trains the NumPy policy with the clipped policy gradient. The optimizer, the state and the saved
adapter are those of examples/numpy_backend."""

from types import SimpleNamespace

import numpy as np
import numpy_ranks
from numpy_backend import NumpyAdapter, NumpyTrainer
from numpy_policy import Policy

from yeto.learner.batches import Work
from yeto.learner.checks.backend import refuse_unsupported
from yeto.rl.algorithms.spec import load_loss_function
from yeto.rl.ports import Probe
from yeto.rl.trainers.port import PolicyTrainer, Scores, check_samples, tolerance_for

SUPPORTS = {
    **NumpyTrainer.supports, "ranks": range(1, 9), "rollout_top_k": [0], "rollout_top_p": [1],
    "rl_release_format": ["auto", "adapter"],
}  # fmt: skip


def clipped_loss(tokens):
    """Each token's loss, and its derivative by the log-prob. So is a --rl-loss-function here."""
    spec, ratio = tokens.spec, np.exp(tokens.logprobs - tokens.old_logprobs)
    plain = -ratio * tokens.advantages
    clipped = -ratio.clip(1 - spec.clip_low, 1 + spec.clip_high) * tokens.advantages
    most = spec.dual_clip * abs(tokens.advantages) if spec.dual_clip else np.inf
    loss = np.maximum(plain, clipped).clip(max=most)
    return loss, plain * (plain == loss)


class NumpyPolicyTrainer(NumpyAdapter, PolicyTrainer):
    release_kind = "adapter"

    @classmethod
    def start_ranks(cls, options, arguments):
        return numpy_ranks.start(options.ranks, arguments)

    def __init__(self, options, ranks, spec):
        refuse_unsupported(options, SUPPORTS)
        kl_in_loss = spec.kl_coef and spec.kl_placement == "loss"
        assert spec.loss == "clipped" and not (kl_in_loss or spec.has_values), "use PyTorch"
        NumpyAdapter.__init__(self, options)
        self.ranks, self.spec, self.tolerance = ranks, spec, tolerance_for(options, float32=True)
        self.policy = Policy(self.base.path)
        self.policy.lora, self.policy.scale = self.lora, self.scale
        self._loss = load_loss_function(spec.loss_function) if spec.loss_function else clipped_loss

    def forward(self, samples, reference=False):
        check_samples(samples, self.base.vocabulary)
        temperature = self.options.rollout_temperature
        found = [self.policy.score(s.ids, temperature, reference)[s.loss_mask[1:]] for s in samples]
        return [Scores(logprobs, logprobs, np.zeros_like(logprobs)) for logprobs in found]

    def forward_backward(self, samples):
        scores, ranks = self.forward([one.sample for one in samples]), self.ranks
        own = list(zip(samples, scores, strict=True))[ranks.rank :: ranks.size]
        parts = [p for some in ranks.gather([self._backward(*pair) for pair in own]) for p in some]
        self.total = sum(loss for loss, _ in parts)
        self.summed = {name: sum(part[name] for _, part in parts) for name in sorted(self.lora)}
        return scores

    def _backward(self, one, now):
        sample, spec, temperature = one.sample, self.spec, self.options.rollout_temperature
        at, old, weight = np.flatnonzero(sample.loss_mask), (one.old or now).logprobs, one.weight
        if not spec.loss_function:
            old = np.where(one.is_stale, sample.logprobs[at], old)
        losses, slopes = self._loss(
            SimpleNamespace(
                logprobs=now.logprobs, old_logprobs=old, advantages=one.advantages, spec=spec
            )
        )
        if spec.uses_importance_weights:
            gap = old - sample.logprobs[at]
            weight *= np.minimum(np.exp(gap * (abs(gap) >= 1e-3)), spec.importance_cap)
        error = -np.exp(self.policy.following(sample.ids[at - 1], temperature))
        error[np.arange(len(at)), sample.ids[at]] += 1
        error *= (weight * slopes / temperature)[:, None]
        hidden = self.hidden[sample.ids[at - 1]]
        return float((weight * losses).sum()), self.gradients(hidden, error.astype(np.float32))

    def optimizer_step(self, denominator, lr):
        return self.update(self.total, self.summed, Work(0, 0, denominator), lr)

    def read_gradients(self, into, factor):
        for gradient, array in zip(self.summed.values(), into, strict=False):
            array[...] = factor * gradient

    def write_gradients(self, values, factor):
        for gradient, array in zip(self.summed.values(), values, strict=False):
            gradient[...] = factor * array
        self.summed = self.ranks.share(self.summed)

    def export(self, folder, ids):
        if self.ranks.rank == 0:
            folder.mkdir(parents=True, exist_ok=True)
            self.save_adapter(folder)
        return Probe(list(ids), self.policy.score(list(ids)).tolist(), self.tolerance.probe)

    def set_chat(self, stop_ids, uses_template):
        """The tokenizer's files are saved as they are."""

    def free_memory(self):
        """There is no device."""


TRAINER = NumpyPolicyTrainer
