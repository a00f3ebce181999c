# SPDX-License-Identifier: Apache-2.0
"""The learner's options: typed values from the flag table in src/yeto/config/flags.

A row that the learner receives becomes an attribute of `Options` without any change here.
`make docs` then declares its type.
"""

import math
import os
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, make_dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from yeto._core.flags import (
    JobKind,
    TrainingFacts,
    automatic_training,
    kind_of,
    learner_flags,
    max_policy_age,
    parse_learner,
)
from yeto.errors import YetoError
from yeto.learner.exchange.mode import ExchangeMode
from yeto.migrate.kept import judges_columns_by_name, kept_value


class Flag(NamedTuple):
    """A row of the flag table."""

    name: str  # With underscores, as in `Options` and in manifests.
    role: str  # "runtime", "recipe", "contract" or "secret".
    shapes_snapshot: bool  # A snapshot can only be resumed with the same value.
    builds_token_cache: bool  # `yeto data build` has it too; its value is in `Options.recipe`.
    is_rl: bool = False  # RL runs record it, and SFT runs do not.
    is_diffusion: bool = False  # Only diffusion runs record it.


FLAGS = tuple(Flag(*row) for row in learner_flags())
# The other diffusion flags are recorded only when given.
_ALWAYS_RECORDED_IN_DIFFUSION = (
    "model_kind", "resolution", "height", "width", "bucket_by_shape", "resize_mode", "num_frames",
    "fps", "frame_extraction", "first_frame", "instance_prompt", "trigger_word", "image_column",
    "prompt_column", "control_column", "caption_dropout", "timestep_sampling", "flow_shift",
    "diffusion_loss_weighting", "diffusion_min_snr_gamma", "training_guidance",
)  # fmt: skip
_RECORDED_ONLY_IF_SET = (
    "batch_examples",
    "global_batch_size",
    "min_global_batch_size",
    "lr_scale",
    "eval_steps",
    "lora_expert_r",
    "nf4_experts",
    "upgraded",
    "train_vision",
    "adam_epsilon",
    "rl_prompt_sampling",
    "rl_filter_metric",
    "simpo_gamma",
    "allow_unused_tensors",
    "allow_bad_references",
    "best_metric",
)


@dataclass(frozen=True)
class EarlyStop:
    """A run ends after `patience` scores in a row that are not better by `min_delta`."""

    patience: int
    min_delta: float


class _DefaultLength(int):
    """A limit of tokens that was not given, and so follows the data."""


class _DefaultOverlong(str):
    """The same for --overlong."""


class _AutomaticAge(int):
    """A value of --rl-max-policy-age auto, which is chosen again once the algorithm is known."""


if TYPE_CHECKING:
    from yeto._core.option_values import OptionValues
else:
    _NAMES = ["model", "recipe", "fragment_pattern", "pack_lookahead"]
    _NAMES += [flag.name for flag in FLAGS if not flag.builds_token_cache]
    OptionValues = make_dataclass("OptionValues", _NAMES, frozen=True)


class Options(OptionValues):
    """A frozen dataclass with one attribute per flag, such as `lora_r` for --lora-r.

    None means that the flag was not given, or is `auto` in place of a number. Percentages are
    fractions. `epochs` may be "auto". yeto/learner/automatic.py decides those that depend on the
    data. `_derive` sets the few values that are more than the row's type.
    """

    recipe: dict[str, Any]  # The given flags of the token cache, for `yeto._core.data.build`.

    def for_algorithm(self, importance_sampling: str) -> "Options":
        """These options with the automatic policy age for this setting of an RL algorithm."""
        if not isinstance(self.rl_max_policy_age, _AutomaticAge):
            return self
        age = _automatic_age(dict(vars(self)), has_importance_sampling=importance_sampling != "off")
        return replace(self, rl_max_policy_age=age)

    @property
    def given_length_flags(self) -> dict[str, Any]:
        """--seq-len and --overlong, except where the data is to decide."""
        flags = {"seq_len": self.seq_len, "overlong": self.overlong}
        defaults = _DefaultLength | _DefaultOverlong
        return {name: value for name, value in flags.items() if not isinstance(value, defaults)}

    @property
    def given_response_len(self) -> int | None:
        """The limit for the answers of --best-metric, unless the rows are to decide."""
        limit = self.rollout_max_response_len
        return None if isinstance(limit, _DefaultLength) else limit

    @property
    def kind(self) -> JobKind:
        return kind_of(self.training_mode, self.model_kind)

    @property
    def is_rl(self) -> bool:
        """Whether it is RL of a language model. That of a diffusion model is a `Task`."""
        return bool(self.training_mode == "rl") and not self.is_diffusion

    @property
    def is_new_run(self) -> bool:
        """For the check before a launch: false if it continues earlier training."""
        return not self.run_dir and not (self.resume_from and not self.allow_weights_only)

    @property
    def system_prompt(self) -> str | None:
        return self.recipe.get("system_prompt") or None

    @property
    def accepts_unused_tensors(self) -> bool:
        return bool(self.allow_unused_tensors) or "accept_inputs" in self.recipe

    @property
    def accepts_bad_references(self) -> bool:
        return bool(self.allow_bad_references) or "accept_inputs" in self.recipe

    @property
    def is_multi_turn(self) -> bool:
        return bool(self.tool_config_path) or self._has_rewarding_agent

    @property
    def has_reward(self) -> bool:
        return bool(self.reward_function) or self._has_rewarding_agent

    @property
    def _has_rewarding_agent(self) -> bool:
        """verl's tools are the only such code that cannot return a reward."""
        functions = self.custom_agent_function_path or self.custom_generate_function_path
        return bool(self.rl_env or functions)

    @property
    def is_diffusion(self) -> bool:
        return bool(self.model_kind == "diffusion")

    @property
    def optimizer_epsilon(self) -> float:
        """Of AdamW."""
        return float(self.adam_epsilon if self.adam_epsilon and self.optimizer != "muon" else 1e-8)

    @property
    def exchange_mode(self) -> ExchangeMode:
        """`yeto launch` has resolved --exchange auto. RL's islands exchange weights."""
        if self.is_rl or self.exchange in (None, "auto"):
            return ExchangeMode.WEIGHTS
        return ExchangeMode(self.exchange)

    @property
    def exchanges_gradients(self) -> bool:
        return self.exchange_mode is ExchangeMode.GRADIENTS

    @property
    def merges_weights(self) -> bool:
        """Whether several islands each have an optimizer of their own."""
        return self.seats > 1 and not self.exchanges_gradients

    @property
    def task(self) -> str:
        """The task that trains this kind of job."""
        return self.kind.task

    def records(self, flag: Flag) -> bool:
        """Whether manifests and snapshots of this kind of run have the flag."""
        if flag.name == "exchange":
            return self.exchanges_gradients
        if flag.name == "reward_function" and self.best_metric == "reward":
            return True
        if flag.name.startswith("teacher"):
            return self.teacher is not None
        if flag.is_diffusion and flag.name not in _ALWAYS_RECORDED_IN_DIFFUSION:
            value = getattr(self, flag.name)
            return self.is_diffusion and value is not None and value is not False
        if flag.name in _RECORDED_ONLY_IF_SET:
            return (value := getattr(self, flag.name)) is not None and value is not False
        return self.kind.has(flag.name)

    @property
    def rl_fleet_devices(self) -> list[str]:
        """The kinds of device in --rl-rollout-fleet."""
        islands = filter(None, (self.rl_rollout_fleet or "").split(","))
        return sorted({"cpu" if "cpu" in island else "cuda" for island in islands})

    @property
    def rl_placement(self) -> str:
        """Where the engines run: "colocated", "partitioned" or "decoupled"."""
        if self.rl_rollout_fleet:
            return "decoupled"
        return "partitioned" if self.rl_rollout_gpus else "colocated"

    @property
    def is_teacher_only(self) -> bool:
        """Whether the run distils without any source of rewards."""
        return bool(self.teacher and not self.has_reward)

    def rl_round_count(self, prompts: int) -> int:
        """The rounds of each trainer island, which share the prompts; the lower limit counts."""
        limits = [] if self.rl_rounds is None else [self.rl_rounds]
        if self.epochs is not None:
            limits.append(math.ceil(self.epochs * prompts / (self.rollout_batch_size * self.seats)))
        return int(min(limits))

    @property
    def trains_vocabulary(self) -> bool:
        """Whether embedding and head are trained whole, so that they may get new rows."""
        return self.tuning == "full" or set(self.train_modules) == {"embed_tokens", "lm_head"}


def _early_stop(text: str) -> EarlyStop | None:
    if text == "off":
        return None
    match = re.fullmatch(r"patience=(\d+)(?:,min-delta=([0-9.e-]+))?", text)
    try:
        found = EarlyStop(int(match[1]), float(match[2] or 0)) if match else None
    except ValueError:
        found = None
    if found is None or found.patience < 1:
        raise YetoError(
            "E_TYPE",
            f"--early-stop takes off or patience=N,min-delta=X, not {text!r}",
            hint="for example patience=3,min-delta=0.002",
        )
    return found


def _check_targets(text: str) -> None:
    known = bool(re.fullmatch(r"[A-Za-z0-9_.-]+(,[A-Za-z0-9_.-]+)*", text))
    if text.startswith("re:"):
        try:
            re.compile(text[3:])
            known = True
        except re.error as error:
            raise YetoError(
                "E_TYPE", f"--lora-targets {text} is not a valid regular expression: {error}"
            ) from None
    if not known:
        raise YetoError(
            "E_TYPE",
            f"--lora-targets takes auto, all-linear, attention, a list of module names or "
            f"re:PATTERN, not {text!r}",
            hint="for example q_proj,v_proj",
        )


def _check_syncer(text: str) -> None:
    host, _, port = text.rpartition(":")
    if not re.match("@.", text) and not (host and port.isdigit() and 0 < int(port) < 65536):
        raise YetoError(
            "E_TYPE",
            f"--syncer takes HOST:PORT or @FILE, not {text!r}",
            hint="@FILE names the endpoint.json that the syncer writes",
        )


def flag_texts(values: dict[str, Any]) -> dict[str, str]:
    """The attributes of `Options` as the native rules take them."""
    texts = {}
    for name, value in (values | values.get("recipe", {})).items():
        if isinstance(value, list | tuple):
            value = ",".join(map(str, value)) or None
        if value is True:
            texts[name] = "true"
        elif value is not None and value is not False:
            texts[name] = str(value).encode(errors="replace").decode()
    return texts


def _automatic_age(values: dict[str, Any], has_importance_sampling: bool) -> _AutomaticAge:
    flags = flag_texts(values | {"rl_max_policy_age": None})
    return _AutomaticAge(max_policy_age(flags, has_importance_sampling))


def _resolve_rl_auto(values: dict[str, Any]) -> None:
    if values["rl_max_policy_age"] is None:
        values["rl_max_policy_age"] = _automatic_age(values, has_importance_sampling=True)
    if values["epochs"] == "auto" or (values["epochs"] is None and values["rl_rounds"] is None):
        values["epochs"] = 1


def _resolve_auto(values: dict[str, Any]) -> None:
    """The automatic values that depend only on other flags."""
    kind = kind_of(values["training_mode"], values["model_kind"])
    if kind.name == "rl":
        _resolve_rl_auto(values)
    elif kind.name in ("dpo", "kto"):  # The mode decides what a row of the token cache is.
        values["recipe"] = values["recipe"] | {"training_mode": kind.name}
    choice = automatic_training(flag_texts(values), TrainingFacts())
    values["weight_decay"] = choice.weight_decay
    if kind.name == "rl":
        values["inner_lr"] = choice.lr
    if values["syncer"] is None and not values["check"]:
        values["exchange"] = None
    if values["eval_worker"]:
        values["shard"] = "ddp"


def _check_seat(values: dict[str, Any]) -> None:
    seat, seats = values["seat"], values["seats"]
    # --seats counts neither rollout islands nor, in supervised training, islands that join.
    is_rl = kind_of(values["training_mode"], values["model_kind"]).name == "rl"
    may_be_extra = is_rl != bool(values["syncer"])
    if seat is not None and seat >= seats and not may_be_extra:
        raise YetoError(
            "E_RANGE",
            f"--seat {seat} is out of range with --seats {seats}",
            hint=f"give a seat from 0 to {seats - 1}",
        )
    if values["syncer"] and seats > 1 and seat is None:
        raise YetoError(
            "E_CONFLICT",
            f"--seats {seats} needs --seat",
            hint="--seat is the index of this island and selects its share of the data",
        )
    if values["syncer"] and values["snapshot_store"] and seat is None:
        raise YetoError(
            "E_CONFLICT",
            "--snapshot-store needs --seat in a run with a syncer",
            hint="all islands share the store, and --seat gives each its own prefix",
        )


def _values_of(line: Mapping[str, Any]) -> dict[str, Any]:
    values: dict[str, Any] = line["values"]
    for name, mark in ("seq_len", _DefaultLength), ("overlong", _DefaultOverlong):
        if name not in line["given"]:
            values[name] = mark(values[name])
    if values["training_mode"] != "rl" and "rollout_max_response_len" not in line["given"]:
        values["rollout_max_response_len"] = _DefaultLength(values["rollout_max_response_len"])
    return values


def _derive(values: dict[str, Any]) -> None:
    """Sets the values that the type of a row cannot express."""
    cache = {flag.name: values.pop(flag.name) for flag in FLAGS if flag.builds_token_cache}
    cache["sample_rows"] = values["sample_rows"] and values["check"]
    cache["columns_by_name"] = judges_columns_by_name(values["upgraded"])
    if values["rl_episode_timeout"] is None:  # A large model may generate only 10 tokens a second.
        values["rl_episode_timeout"] = 1800 + values["rollout_max_response_len"] / 10
    modules = values["train_modules"]
    values.update(
        recipe={name: value for name, value in cache.items() if value not in (None, False)},
        model=cache["model"],
        fragment_pattern=kept_value(values["upgraded"], "fragment-pattern", "binpack"),
        pack_lookahead=int(kept_value(values["upgraded"], "pack-lookahead", "64")),
        nf4_double=values["nf4_double"] == "on",
        keep_best=bool(values["keep_best"]),
        train_modules=tuple(sorted(set(modules.split(",")))) if modules else (),
        early_stop=_early_stop(values["early_stop"]),
        loss_chunk=1 if values["loss_chunk"] == 0 else values["loss_chunk"],
        best_metric=None if values["best_metric"] == "loss" else values["best_metric"],
        run_id=values["run_id"] or "",
        device_text=values["device_text"] or "",
    )


def parse(argv: Sequence[str] | None = None) -> Options:
    """The effective flags. Raises YetoError with exit code 64, or SystemExit after `--help`."""
    line = parse_learner([os.fsencode(word) for word in (sys.argv[1:] if argv is None else argv)])
    if line["help"]:
        print(line["help"], end="")
        raise SystemExit(0)
    for code, what, hint in line["errors"]:
        raise YetoError(code, what, hint=hint)
    if os.environ.get("RANK", "0") == "0":  # Every rank parses the same line.
        sys.stderr.writelines(f"warning: {warning}\n" for warning in line["warnings"])
    values = _values_of(line)
    _derive(values)
    _check_targets(values["lora_targets"])
    if values["syncer"] is not None:
        _check_syncer(values["syncer"])
    _check_seat(values)
    _resolve_auto(values)
    if values["inner_lr"] is not None:
        values["inner_lr"] *= values["lr_scale"] or 1
    if values["out_dir"] is None and values["run_dir"]:
        values["out_dir"] = f"{values['run_dir']}/islands/{values['seat'] or 0}"
    if values["out_dir"] is None:
        if not values["check"]:
            raise YetoError(
                "E_USAGE",
                "--out-dir is missing",
                hint="add --out-dir DIR for metrics and the result",
            )
        values["out_dir"] = ""
    return Options(**values)
