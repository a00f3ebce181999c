# SPDX-License-Identifier: Apache-2.0
"""Reads the sampling settings of a request to `yeto serve`."""

from dataclasses import replace
from typing import Any

from yeto.generation import Sampling
from yeto.rl.agents.apis.base import Json, check, member

# The value without an effect, and the range that vLLM and SGLang both take.
_ADJUSTMENTS = {
    "frequency_penalty": (0, -2, 2),
    "presence_penalty": (0, -2, 2),
    "repetition_penalty": (1, 0.01, 2),
    "min_p": (0, 0, 1),
}
_BIAS_MAX = 100


def requested_sampling(body: Json, default: Sampling, vocabulary: int) -> Sampling:
    """Raises YetoError (E_DATA) for a value that is out of range."""
    temperature, top_p, top_k, seed = map(body.get, ("temperature", "top_p", "top_k", "seed"))
    sampling = default
    if temperature is not None:
        _check_range("temperature", temperature, 0, 100)
        was_greedy = default.top_k == 1
        sampling = replace(default, temperature=temperature, top_k=default.top_k * (not was_greedy))
    if top_p is not None:
        check("top_p", _is_number(top_p) and 0 < top_p <= 1, "above 0 and at most 1")
        sampling = replace(sampling, top_p=top_p)
    if top_k is not None:
        check("top_k", type(top_k) is int and top_k < 2**31, "an integer")
        sampling = replace(sampling, top_k=max(top_k, 0))
    if seed is not None:
        check("seed", type(seed) is int, "an integer")
        sampling = replace(sampling, seed=seed % 2**31)
    sampling = replace(sampling, adjustments=_adjustments(body, vocabulary))
    # Every engine takes this as greedy.
    return replace(sampling, temperature=1.0, top_k=1) if temperature == 0 else sampling


def _adjustments(body: Json, vocabulary: int) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, (neutral, lowest, highest) in _ADJUSTMENTS.items():
        if (value := body.get(name)) not in (None, neutral):
            _check_range(name, value, lowest, highest)
            found[name] = value
    for key, bias in member(body, "logit_bias", dict, {}).items():
        is_id = key.isdecimal() and len(key) < 10 and int(key) < vocabulary
        check("a key of logit_bias", is_id, f"a token id below {vocabulary}")
        _check_range("a value of logit_bias", bias, -_BIAS_MAX, _BIAS_MAX)
        found.setdefault("logit_bias", {})[str(int(key))] = bias
    return found


def _check_range(name: str, value: Any, lowest: float, highest: float) -> None:
    check(name, _is_number(value) and lowest <= value <= highest, f"from {lowest} to {highest}")


def _is_number(value: object) -> bool:
    return type(value) in (int, float)
