# SPDX-License-Identifier: Apache-2.0
"""The rewards trl:NAME and open-r1:NAME[:KEY=VALUE,...], which give the scores that the functions
of these names give in TRL 1.20 and in open-r1. docs/rl/from_trl.md has the formulas."""

import logging
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import partial
from typing import Any

from yeto.errors import YetoError
from yeto.rl.rewards import sandbox
from yeto.rl.rewards.conventions import Call, Function, Sample, short_name

Reward = Callable[[Sample], Any]
Bound = Callable[[Reward], Reward]  # Makes a reward give 0 where it takes too long.

CODE_REWARDS = ("open-r1:code", "open-r1:binary_code")
_TEST_SECONDS = 5.0
_TAGS = ("<think>\n", "\n</think>\n", "\n<answer>\n", "\n</answer>")
_STEP = re.compile(r"\A\d+\.|Step \d+:|\n[-*]|(?:First|Second|Next|Finally),")
_STEPS_WANTED = 3
_ALMOST_ALL = 0.99


@dataclass(frozen=True)
class _Settings:
    """With open-r1's names and defaults, except for `line_breaks`."""

    line_breaks: int = 1
    cosine_max_len: int = 1000
    cosine_min_value_wrong: float = 0.0
    cosine_max_value_wrong: float = -0.5
    cosine_min_value_correct: float = 0.5
    cosine_max_value_correct: float = 1.0
    repetition_n_grams: int = 3
    repetition_max_penalty: float = -1.0
    code_language: str = "python"
    max_completion_len: int = 16384
    soft_punish_cache: int = 4096


_SETTING_PREFIXES = {
    "format": ("line_breaks",),
    "cosine": ("cosine_",),
    "repetition_penalty": ("repetition_",),
    "code_format": ("code_language",),
    "soft_overlong_punishment": ("max_completion_len", "soft_punish_cache"),
}
_RANGES = {
    "line_breaks": (0, 1),
    "cosine_max_len": (1, math.inf),
    "repetition_n_grams": (1, math.inf),
    "repetition_max_penalty": (-math.inf, 0),
    "max_completion_len": (1, math.inf),
    "soft_punish_cache": (0, math.inf),
}
_COLUMNS = {
    "solution": ("accuracy", "accuracy_reward", "reasoning_accuracy_reward", "cosine", "length"),
    "verification_info": ("code", "binary_code"),
}


def runs_code(name: str) -> bool:
    return name in CODE_REWARDS


def load(name: str, bound: Bound) -> tuple[Function, Call]:
    """Raises YetoError (E_CONFIG) for an unknown reward or setting."""
    project, reward_name, written = [*name.split(":", 2), "", ""][:3]
    settings = _read_settings(name, reward_name, written)
    rewards = _of_trl(bound) if project == "trl" else _of_open_r1(settings, bound)
    if reward_name not in rewards:
        what = f"Yeto has no reward {project}:{reward_name}"
        raise YetoError("E_CONFIG", what, hint=f"those of {project} are: {', '.join(rewards)}")
    reward, takes_list = rewards[reward_name], reward_name == "length"
    columns = [column for column, readers in _COLUMNS.items() if reward_name in readers]
    function = Function(short_name(name), "built in", columns, takes_list, may_not_apply=True)
    return function, lambda samples, _: reward(samples if takes_list else samples[0])


def _read_settings(name: str, reward: str, written: str) -> _Settings:
    prefixes = _SETTING_PREFIXES.get(reward, ())
    defaults = {one.name: one.default for one in fields(_Settings) if one.name.startswith(prefixes)}
    values: dict[str, Any] = {}
    for key, _, text in (pair.partition("=") for pair in written.split(",") if pair):
        if key not in defaults:
            hint = f"its settings are: {', '.join(defaults) or 'none'}"
            raise YetoError("E_CONFIG", f"the reward {reward} has no setting `{key}`", name, hint)
        try:
            values[key] = _setting(key, text, type(defaults[key]))
        except (ValueError, re.error):
            hint = f"give a value like its default, {defaults[key]}"
            raise YetoError("E_CONFIG", f"{key} cannot be `{text}`", name, hint) from None
    return _Settings(**values)


def _setting(key: str, text: str, kind: type) -> Any:
    if kind is str:
        return re.compile(text).pattern
    low, high = _RANGES.get(key, (-math.inf, math.inf))
    if not (math.isfinite(value := kind(text)) and low <= value <= high):
        raise ValueError(text)
    return value


def _of_trl(bound: Bound) -> dict[str, Callable[[Any], Any]]:
    def accuracy(sample: Sample, response: str) -> Any:
        return bound(lambda _: _is_right(sample, response, "trl"))(sample)

    def reasoning_accuracy(sample: Sample) -> Any:
        _, closed, answer = sample.response.rpartition("</think>")
        return accuracy(sample, answer) if closed else 0.0

    def think_format(sample: Sample) -> bool:
        text = sample.response
        return text.rfind("<think>") == 0 and "</think>" in text

    return {
        "accuracy_reward": lambda sample: accuracy(sample, sample.response),
        "reasoning_accuracy_reward": reasoning_accuracy,
        "think_format_reward": think_format,
        "get_soft_overlong_punishment": partial(_overlong, limit=1280, buffer=256),
    }


def _of_open_r1(settings: _Settings, bound: Bound) -> dict[str, Callable[[Any], Any]]:
    is_right = bound(lambda sample: _is_right(sample, sample.response, "open-r1 length"))

    def code_format(sample: Sample) -> bool:
        language = sample.columns.get("language", settings.code_language)
        return _has_format(sample.response, f".*?```{language}.*?```.*?")

    return {
        "accuracy": bound(lambda sample: _is_right(sample, sample.response, "open-r1")),
        "format": bound(lambda sample: _has_format(sample.response, ".*?", settings.line_breaks)),
        "tag_count": lambda sample: sum(sample.response.count(tag) == 1 for tag in _TAGS) / 4,
        "reasoning_steps": lambda one: min(len(_STEP.findall(one.response)) / _STEPS_WANTED, 1),
        "cosine": lambda sample: _cosine(len(sample.response), is_right(sample), settings),
        "repetition_penalty": lambda sample: _repetition(sample.response, settings),
        "length": partial(_brevity, is_right=is_right),
        "code": _passed_share,
        "binary_code": lambda sample: _passed_share(sample) > _ALMOST_ALL,
        "code_format": bound(code_format),
        "soft_overlong_punishment": partial(
            _overlong, limit=settings.max_completion_len, buffer=settings.soft_punish_cache
        ),
    }


def _is_right(sample: Sample, response: str, rules: str) -> bool | None:
    """None if the solution cannot be read. TRL's accuracy, open-r1's accuracy and open-r1's length
    rewards each call Math-Verify in a way of their own, and `rules` says which."""
    from latex2sympy2_extended import NormalizationConfig
    from math_verify import LatexExtractionConfig, parse, verify

    for library in ("math_verify", "latex2sympy2_extended"):  # They warn at each call.
        logging.getLogger(library).setLevel(logging.ERROR)
    read = partial(parse, extraction_mode="first_match", parsing_timeout=None)
    solution = str(sample.columns["solution"])
    if rules == "trl":
        expected = read(solution, extraction_mode="any_match")
        normalization = NormalizationConfig(units=True)
    else:
        is_accuracy = rules == "open-r1"
        expected = read(solution) if is_accuracy else read(solution, [LatexExtractionConfig()])
        boxed = "all" if is_accuracy else "none"
        normalization = NormalizationConfig(
            basic_latex=True, units=True, equations=True, boxed=boxed,
            nits=False, malformed_operators=False,
        )  # fmt: skip
    if not expected:
        return None
    latex = LatexExtractionConfig(
        try_extract_without_anchor=False, boxed_match_priority=0, normalization_config=normalization
    )
    given = read(response, [latex])
    pair = (given, expected) if rules == "open-r1 length" else (expected, given)
    return bool(verify(*pair, timeout_seconds=None))


def _has_format(text: str, answer_pattern: str, line_breaks: int = 1) -> bool:
    """Further lines may follow the answer."""
    inside, between = ("\n", "\n") if line_breaks else ("", r"\s*")
    reasoning = f"<think>{inside}.*?{inside}</think>"
    answer = f"<answer>{inside}{answer_pattern}{inside}</answer>"
    return re.match(rf"{reasoning}{between}{answer}(?:\n|\Z)", text, re.DOTALL) is not None


def _cosine(characters: int, is_right: bool | None, settings: _Settings) -> float:
    """Of Yeo and others (2025). As in open-r1, the wave goes on beyond `cosine_max_len`."""
    if is_right is None:
        return 1.0
    if is_right:
        short, long = settings.cosine_max_value_correct, settings.cosine_min_value_correct
    else:
        short, long = settings.cosine_min_value_wrong, settings.cosine_max_value_wrong
    shortness = (1 + math.cos(math.pi * characters / settings.cosine_max_len)) / 2
    return long + shortness * (short - long)


def _repetition(text: str, settings: _Settings) -> float:
    words, size = text.lower().split(), settings.repetition_n_grams
    grams = [tuple(words[start : start + size]) for start in range(len(words) - size + 1)]
    repeats = len(grams) - len(set(grams))
    return settings.repetition_max_penalty * repeats / len(grams) if repeats else 0.0


def _brevity(samples: list[Sample], is_right: Reward) -> list[float]:
    """Of Kimi k1.5: from 0.5 for the shortest response to -0.5 for the longest, and at most 0 for
    a wrong one."""
    lengths = [len(sample.response) for sample in samples]
    shortest, spread = min(lengths), max(lengths) - min(lengths)
    rewards = [0.5 - (length - shortest) / spread if spread else 0.0 for length in lengths]
    return [
        0.0 if reward > 0 and is_right(sample) not in (True, None) else reward
        for sample, reward in zip(samples, rewards, strict=True)
    ]


def _overlong(sample: Sample, limit: int, buffer: int) -> float:
    """Of DAPO: over the last `buffer` tokens before the limit, it falls from 0 to -1."""
    excess = len(sample.response_ids) - (limit - buffer)
    return 0.0 if excess <= 0 else -excess / max(buffer, excess)


def _passed_share(sample: Sample) -> float:
    """Of the row's tests, with the last Python block. One that runs out of time fails them all."""
    information = sample.columns["verification_info"]
    tests = information.get("test_cases") if isinstance(information, dict) else None
    if not tests:
        raise YetoError("E_DATA", "the row's verification_info has no test_cases")
    program = ["", *re.findall(r"```python\n(.*?)```", sample.response, re.DOTALL)][-1]
    passed = 0
    with sandbox.observed():
        for test in tests:
            result = sandbox.run_python(program, stdin=test["input"], seconds=_TEST_SECONDS)
            if result.status == "time":
                return 0.0
            # As in open-r1, only the lines that both outputs have are compared.
            lines = zip(result.stdout.strip().split("\n"), test["output"].split("\n"), strict=False)
            passed += result.passed and all(one.strip() == other.strip() for one, other in lines)
    return passed / len(tests)
