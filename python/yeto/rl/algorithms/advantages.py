# SPDX-License-Identifier: Apache-2.0
"""From rewards to per-token advantages and loss weights, in NumPy, for every backend.

An episode is an array with one entry per generated token, over all of its samples.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from yeto.rl.algorithms.spec import AlgorithmSpec

Floats = NDArray[np.float64]
LOG_RATIO_MAX = 20.0  # Keeps exponentials and their gradients finite.


def kl_estimate(difference: Any, estimator: str, clamp: float = 0.0) -> Any:
    """Schulman's estimators, from log π - log π_ref as an array or a tensor. Unless `clamp` is 0,
    it bounds k3, whose gradient grows exponentially."""
    if estimator == "k1":
        return difference
    if estimator == "k2":
        return difference * difference / 2
    bounded = difference.clip(min=-LOG_RATIO_MAX)
    estimate = math.e**-bounded - 1 + bounded
    return estimate.clip(max=clamp) if clamp else estimate


def overlong_penalty(spec: AlgorithmSpec, length: int) -> float:
    """DAPO's soft penalty: 0 until the buffer begins, and -overlong_penalty at the limit."""
    if not spec.overlong_buffer:
        return 0.0
    inside = (length - spec.max_response_len) / spec.overlong_buffer + 1
    return -spec.overlong_penalty * min(max(inside, 0.0), 1.0)


def group_advantages(spec: AlgorithmSpec, rewards: Floats) -> Floats:
    """One advantage for each episode of a prompt."""
    if np.ptp(rewards) == 0:  # The rounding of the mean must not become a signal.
        return np.zeros_like(rewards)
    centred: Floats = rewards - rewards.mean()
    if spec.advantage == "grpo":
        return centred / (rewards.std(ddof=1) + 1e-6)
    return centred * (len(rewards) / (len(rewards) - 1) if spec.advantage == "rloo" else 1)


def discounted(rewards: Floats, factor: float) -> Floats:
    """For each token, the discounted sum of the rewards from there on."""
    sums, total = [], 0.0
    for reward in reversed(rewards.tolist()):
        total = reward + factor * total
        sums.append(total)
    return np.array(sums[::-1])


def gae(spec: AlgorithmSpec, rewards: Floats, values: Floats) -> Floats:
    """Generalised advantage estimation (Schulman and others, 2016) of a finished episode."""
    errors = rewards + spec.gamma * np.append(values[1:], 0.0) - values
    return discounted(errors, spec.gamma * spec.gae_lambda)


def whiten(episodes: Sequence[Floats]) -> list[Floats]:
    """Gives all tokens together the mean 0 and the variance 1."""
    tokens = np.concatenate(episodes)
    mean, deviation = tokens.mean(), math.sqrt(tokens.var(ddof=1) + 1e-8)
    return [(episode - mean) / deviation for episode in episodes]


def loss_weights(spec: AlgorithmSpec, lengths: Sequence[int]) -> tuple[list[float], float]:
    """For the episodes of one optimizer step on all ranks: the weight of each one's tokens, and
    the denominator of their weighted sum."""
    weights = [1 / length if spec.aggregation == "sequence_mean" else 1.0 for length in lengths]
    if spec.aggregation == "token_mean":
        return weights, sum(lengths)
    return weights, len(lengths) * (spec.max_response_len if spec.aggregation == "constant" else 1)
