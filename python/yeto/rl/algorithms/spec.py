# SPDX-License-Identifier: Apache-2.0
"""The settings of an algorithm: a preset, then the user's file, then flags.
docs/rl/algorithms.md has the formulas."""

import difflib
import hashlib
import inspect
import json
import tomllib
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from yeto.errors import YetoError, first_line
from yeto.learner.checks.capabilities import require
from yeto.learner.options import Options
from yeto.migrate.kept import kept_algorithm
from yeto.rl.user import user_code

SCHEMA = "yeto.algorithm/1"
_FILE_BYTES_MAX = 1 << 16


def _choice(*choices: str) -> Any:
    """A key of the file whose default is the first choice."""
    return field(default=choices[0], metadata={"choices": choices})


def _number(default: float, low: float, high: float) -> Any:
    return field(default=default, metadata={"range": (low, high)})


@dataclass(frozen=True)
class AlgorithmSpec:
    """The defaults are GRPO's."""

    # These come from flags, and are no keys of the file.
    name: str = "grpo"
    loss_function: str | None = None
    max_response_len: int = 512

    advantage: str = _choice("grpo", "dr_grpo", "rloo", "reinforce_pp", "gae")
    gamma: float = _number(1.0, 0, 1)
    gae_lambda: float = _number(1.0, 0, 1)
    loss: str = _choice("clipped", "gspo", "cispo")
    clip_low: float = _number(0.2, 0, 1)
    clip_high: float = _number(0.2, 0, 1e6)
    aggregation: str = _choice("sequence_mean", "token_mean", "sequence_sum", "constant")
    kl_coef: float = _number(0.0, 0, 1000)
    kl_estimator: str = _choice("k3", "k2", "k1")
    kl_placement: str = _choice("loss", "reward")
    importance_sampling: str = _choice("auto", "on", "off")
    importance_cap: float = _number(2.0, 1, 1e6)
    replace_without_variance: bool = field(default=False, metadata={"choices": (False, True)})
    overlong_buffer: int = _number(0, 0, 1 << 20)
    overlong_penalty: float = _number(1.0, 0, 1e6)
    value_coef: float = _number(0.5, 0, 1000)
    value_clip: float = _number(0.2, 0, 1e6)
    value_lr: float = _number(1e-3, 0, 1)
    dual_clip: float = _number(3.0, 0, 1e6)
    kl_clamp: float = _number(10.0, 0, 1e6)
    gspo_per_token: bool = field(default=True, metadata={"choices": (False, True)})
    entropy_coef: float = _number(0.0, 0, 1000)
    mask_truncated: bool = field(default=False, metadata={"choices": (False, True)})

    # These two come from flags too.
    teacher_coef: float = 0.0  # The weight of log π_teacher - log π_old in a token's advantage.
    teacher_only: bool = False  # There are no rewards.

    @property
    def compares_in_groups(self) -> bool:
        """Whether the baseline comes from the episodes of the same prompt."""
        return self.advantage in ("grpo", "dr_grpo", "rloo")

    @property
    def min_rewarded_episodes(self) -> int:
        if self.teacher_only:
            return 1
        return 2 if self.compares_in_groups or self.replace_without_variance else 1

    @property
    def has_values(self) -> bool:
        return self.advantage == "gae"

    @property
    def uses_importance_weights(self) -> bool:
        return self.importance_sampling != "off"

    def settings(self) -> dict[str, Any]:
        """The values that have an effect."""
        unused = {"name"}
        for used, names in (
            (not self.compares_in_groups, "gamma"),
            (self.has_values, "gae_lambda value_coef value_clip value_lr"),
            (self.loss_function, "loss_function"),
            (self.teacher_coef, "teacher_coef teacher_only"),
            (self.kl_coef, "kl_estimator kl_placement"),
            (self.uses_importance_weights, "importance_cap"),
            (self.overlong_buffer, "overlong_penalty"),
            (self.overlong_buffer or self.aggregation == "constant", "max_response_len"),
            # Runs that began without these keys keep their digest.
            (self.dual_clip and self.loss == "clipped", "dual_clip"),
            (self.kl_clamp and self.kl_coef and self.kl_estimator == "k3", "kl_clamp"),
            (self.gspo_per_token and self.loss == "gspo", "gspo_per_token"),
            (self.entropy_coef, "entropy_coef"),
            (self.mask_truncated, "mask_truncated"),
        ):
            unused.update(() if used else names.split())
        return {name: value for name, value in asdict(self).items() if name not in unused}

    @property
    def sha256(self) -> str:
        """Equal for equal settings, however they were given."""
        text = json.dumps({"schema": SCHEMA, **self.settings()}, sort_keys=True)
        return hashlib.sha256(text.encode()).hexdigest()

    def describe(self) -> str:
        shown = self.settings()
        shown["importance_sampling"] = "on" if self.uses_importance_weights else "off"
        return f"{self.name} ({', '.join(f'{k}={v}' for k, v in shown.items() if v is not False)})"


_KEYS = {one.name: one for one in fields(AlgorithmSpec) if one.metadata}
_KL_IN_REWARD = {"kl_placement": "reward", "kl_estimator": "k1"}
_PRESETS: dict[str, dict[str, Any]] = {
    "grpo": {},
    "dr_grpo": {"advantage": "dr_grpo", "aggregation": "constant"},
    "dapo": {"clip_high": 0.28, "aggregation": "token_mean", "replace_without_variance": True},
    "rloo": {"advantage": "rloo", "aggregation": "sequence_sum", **_KL_IN_REWARD},
    "reinforce_pp": {"advantage": "reinforce_pp", "aggregation": "token_mean", **_KL_IN_REWARD},
    "gspo": {"loss": "gspo", "clip_low": 3e-4, "clip_high": 4e-4},
    "cispo": {"loss": "cispo", "clip_low": 1.0, "clip_high": 0.28, "aggregation": "token_mean"},
    "ppo": {"advantage": "gae", "aggregation": "token_mean", **_KL_IN_REWARD},
}


def load_spec(options: Options) -> AlgorithmSpec:
    """Raises YetoError for a bad file, and for flags with which the algorithm cannot learn."""
    values = _PRESETS[options.rl_algorithm] | kept_algorithm(options.upgraded)
    if options.rl_algorithm == "dapo":  # The paper penalises the last 4,096 of 20,480 tokens.
        values["overlong_buffer"] = options.rollout_max_response_len // 5
    if options.rl_algorithm_spec is not None:
        values |= _read(options.rl_algorithm_spec)
    if options.rl_kl_coef is not None:
        values["kl_coef"] = float(options.rl_kl_coef)
    if options.teacher:
        values["teacher_coef"] = float(options.teacher_coef or 1)
        values["teacher_only"] = options.is_teacher_only
    spec = AlgorithmSpec(
        options.rl_algorithm,
        options.rl_loss_function,
        options.rollout_max_response_len,
        **values,
    )
    _check_flags(spec, options)
    return spec


def _check_flags(spec: AlgorithmSpec, options: Options) -> None:
    require("round", options)
    if spec.overlong_buffer > spec.max_response_len:
        what = f"overlong_buffer is longer than a response of {spec.max_response_len} tokens"
        hint = "lower it, or raise --rollout-max-response-len"
    elif 0 < spec.dual_clip <= 1:
        what = f"dual_clip = {spec.dual_clip:g} would clip tokens whose probability has not risen"
        hint = "give a ratio above 1, such as 3, or 0 to turn it off"
    elif options.rl_mismatch == "correct" and spec.importance_sampling == "off":
        what = "--rl-mismatch correct needs importance sampling, which the spec turns off"
        hint = "remove importance_sampling from the spec"
    elif spec.teacher_only and (
        spec.has_values
        or spec.replace_without_variance
        or spec.overlong_buffer
        or (spec.kl_coef and spec.kl_placement == "reward")
    ):
        what = f"with these settings {spec.name} needs rewards, but the run has only a teacher"
        hint = "use --rl-algorithm grpo, or add a --reward-function"
    elif spec.teacher_coef and spec.loss == "gspo" and not spec.gspo_per_token:
        what = "gspo would average the teacher's advantages over each response"
        hint = "set gspo_per_token = true"
    elif spec.kl_coef and (spec.kl_placement, spec.kl_estimator) == ("loss", "k1"):
        what = "as a loss, the KL estimator k1 has an expected gradient of zero"
        hint = 'set kl_estimator = "k3" or kl_placement = "reward"'
    else:
        return
    raise YetoError("E_CONFLICT", what, hint=hint)


def _read(name: str) -> dict[str, Any]:
    try:
        content = name.encode()
        if not user_code.is_json_text(name):
            with open(user_code.locate(name), "rb") as file:
                content = file.read(_FILE_BYTES_MAX + 1)
        if len(content) > _FILE_BYTES_MAX:
            raise ValueError(f"it has more than {_FILE_BYTES_MAX} bytes")
        text = content.decode("utf-8-sig")
        is_json = name.endswith(".json") or text.lstrip().startswith("{")
        values = json.loads(text, object_pairs_hook=_unique) if is_json else tomllib.loads(text)
        if not isinstance(values, dict):
            raise ValueError("it is not an object")
    except (OSError, ValueError, RecursionError) as error:
        what = f"the algorithm spec cannot be read: {first_line(error)}"
        hint = "give a TOML or JSON file with settings such as clip_high = 0.28"
        raise YetoError("E_CONFIG", what, name, hint) from error
    if (schema := values.pop("schema", SCHEMA)) != SCHEMA:
        what = f"the algorithm spec has the schema {schema!r}, but this version reads {SCHEMA}"
        raise YetoError("E_CONFIG", what, name, "upgrade Yeto, or correct the schema")
    return {key: _value(key, value, name) for key, value in values.items()}


def _unique(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(values := dict(pairs)) < len(pairs):
        raise ValueError("a key is given twice")
    return values


def _value(key: str, value: Any, where: str) -> Any:
    """The value in the type of its field, so that 1 and 1.0 have the same hash."""
    if key not in _KEYS:
        usual = {"epsilon": "clip_low", "epsilon_high": "clip_high", "beta": "kl_coef"}  # TRL's.
        usual["clip_ratio_c"] = "dual_clip"  # verl's.
        near = [usual[key]] if key in usual else difflib.get_close_matches(key, _KEYS, 1)
        hint = f"did you mean {near[0]}?" if near else f"the keys are {', '.join(_KEYS)}"
        raise YetoError("E_CONFIG", f"the algorithm spec has the unknown key {key!r}", where, hint)
    rule, kind = _KEYS[key].metadata, type(getattr(AlgorithmSpec, key))
    if "choices" in rule:
        if type(value) is kind and value in rule["choices"]:
            return value
        wanted = "one of " + ", ".join(map(json.dumps, rule["choices"]))
    else:
        low, high = rule["range"]
        if type(value) in (int, kind) and low <= value <= high:
            return kind(abs(value))  # Without the sign of -0.0.
        wanted = f"{'an integer' if kind is int else 'a number'} from {low:,.0f} to {high:,.0f}"
    raise YetoError("E_CONFIG", f"{key} cannot be {value!r:.80}", where, f"give {wanted}")


def load_loss_function(name: str) -> Callable[[Any], Any]:
    """Raises YetoError if it cannot be imported, or cannot be called with one argument."""
    function: Callable[[Any], Any] = user_code.load(name)
    try:
        inspect.signature(function).bind(None)
    except (TypeError, ValueError) as error:
        hint = "write fn(tokens) that returns one loss per token; see docs/rl/algorithms.md"
        what = f"the loss function must take one argument: {first_line(error)}"
        raise YetoError("E_CONFIG", what, name, hint) from error
    return function


def check_loss_function(options: Options) -> None:
    """Imports --rl-loss-function, if it is given, so that a bad one is refused before launch."""
    if options.rl_loss_function is not None:
        load_loss_function(options.rl_loss_function)
