# SPDX-License-Identifier: Apache-2.0
"""Calls a reward function as the framework would that it was written for. Its parameter names tell
which one that is."""

import ast
import base64
import inspect
import io
import textwrap
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from yeto.errors import YetoError
from yeto.rl.rewards.reasoning import final_answer
from yeto.rl.user import stand_ins
from yeto.rl.user.user_code import BUILT_IN

ANSWER = "<answer>"  # In `Function.columns`: any column that `answer_of` finds.
# In an episode's metadata: all turns and tool results, which verl and Miles give to their rewards.
WHOLE_RESPONSE = "whole_response"
MILES_LABEL = "miles_label"  # There too: the label of the sample that a generate function returned.
PNG_FRAMES = "png_frames"  # There too: a diffusion model's image, or a clip's frames, in Base64.
_ANSWER_COLUMNS = "ground_truth label answer solution final_answer expected_answer".split()
MilesSample = stand_ins.MilesSample
_SIGNATURES = (
    "use fn(sample) for Yeto, fn(completions, **kwargs) for TRL, fn(data_source, solution_str, "
    "ground_truth, extra_info) for verl, fn(args, sample) or fn(args, samples) for Miles, or "
    "fn(prompt, completions, ...) for AReaL; if this makes the function, name its result instead"
)
_IMAGE_SIGNATURES = (
    "a reward for a diffusion model is fn(image, prompt, **columns), or "
    "fn(images, prompts, metadata) for a whole group; if this makes the function, name its result"
)


@dataclass(frozen=True)
class Sample:
    """What a function of the form `fn(sample)` receives."""

    prompt: str | Sequence[Mapping[str, Any]]
    response: str  # Without special tokens; of an agent, its last response.
    columns: Mapping[str, Any]  # The other columns of the prompt's row.
    messages: Sequence[Mapping[str, Any]] = ()  # All turns after the prompt.
    metadata: Mapping[str, Any] = field(default_factory=dict)  # What an agent returned.
    finish: str = "stop"  # Or "length", "turns", "time" or "abandoned".
    prompt_ids: Sequence[int] = ()
    response_ids: Sequence[int] = ()  # With the stop token and tool results.
    loss_mask: Sequence[int] = ()  # For each of `response_ids`, 1 if the policy generated it.
    policy_version: int = 0
    prompt_text: str = ""  # After the chat template.
    tagged_response: str = ""  # With its reasoning, of any format, between <think> and </think>.

    @property
    def final_answer(self) -> str:
        """What follows the reasoning, which is nothing if that was cut off. An agent can return
        another text in its place, such as a file that the policy has edited."""
        if (submitted := self.metadata.get("answer_to_grade")) is not None:
            return str(submitted)
        return final_answer(self.tagged_response or self.response) or ""


@dataclass(frozen=True)
class Score:
    value: float | None = None  # None without an error: the function does not apply.
    metrics: Mapping[str, float] = field(default_factory=dict)
    error: str = ""
    whole_call: bool = False  # Any sample of the call may have caused the error.


@dataclass(frozen=True)
class Function:
    name: str
    convention: str
    columns: Sequence[str] = ()  # Those that it cannot do without.
    takes_list: bool = False
    is_async: bool = False
    may_not_apply: bool = False  # It may return None for a sample.


# Calls the function with samples (one, unless it takes a list), and collects logged metrics.
Call = Callable[[list[Sample], dict[str, Any]], Any]


def answer_of(columns: Mapping[str, Any]) -> Any:
    """The reference answer, from where verl, Miles or TRL keep it; None if there is none."""
    columns = {name.strip().lower(): value for name, value in columns.items()} | dict(columns)
    nested = columns.get("reward_model")
    found = [nested.get("ground_truth")] if isinstance(nested, dict) else []
    found += map(columns.get, _ANSWER_COLUMNS)
    return next((answer for answer in found if answer is not None), None)


def provide_miles_types() -> None:
    """Nearly every Miles or slime function imports `Sample`. The file of a reward may also hold a
    generate function or a tool."""
    stand_ins.provide("miles", "slime", "verl")


def miles_metadata(columns: Mapping[str, Any]) -> dict[str, Any]:
    own = columns.get("metadata")
    others = {name: value for name, value in columns.items() if name != "metadata"}
    return own if isinstance(own, dict) else others


def _miles_sample(sample: Sample, index: int) -> Any:
    kind = stand_ins.miles_sample_type()
    return kind(
        index=index,
        group_index=0,
        prompt=sample.prompt_text,
        response=sample.metadata.get(WHOLE_RESPONSE, sample.response),
        label=sample.metadata.get(MILES_LABEL, answer_of(sample.columns)),
        metadata={**miles_metadata(sample.columns), **sample.metadata},
        tokens=[*sample.prompt_ids, *sample.response_ids],
        response_length=len(sample.response_ids),
        loss_mask=sample.loss_mask,
        reward=None,
        status=kind.Status.COMPLETED if sample.finish == "stop" else kind.Status.TRUNCATED,
    )


# Each of these makes the arguments of one call, from its samples, the run's settings, and a dict
# that collects metrics.
_Arguments = tuple[list[Any], dict[str, Any]]


def _yeto(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    return samples, {name: value for name, value in samples[0].columns.items() if name != "sample"}


def _miles(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    return [args, _miles_sample(samples[0], 0)], {}


def _miles_group(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    return [args, [_miles_sample(sample, index) for index, sample in enumerate(samples)]], {}


def _verl(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    (sample,) = samples
    usual = {"num_turns": 1 + len(sample.messages), "rollout_reward_scores": {}}
    return [], {
        "data_source": sample.columns.get("data_source"),
        "solution_str": sample.metadata.get(WHOLE_RESPONSE, sample.response),
        "ground_truth": answer_of(sample.columns),
        "extra_info": {**(sample.columns.get("extra_info") or {}), **usual, **sample.metadata},
    }


def _verl_batch(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    each = [_verl([sample], args, metrics)[1] for sample in samples]
    return [], {f"{name}s": [one[name] for one in each] for name in each[0]}


def _areal(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    (sample,) = samples
    return [], {
        **sample.columns,
        "prompt": sample.prompt_text,
        "completions": sample.response,
        "completion": sample.response,
        "prompt_ids": sample.prompt_ids,
        "completion_ids": sample.response_ids,
    }


class _EnvironmentState(SimpleNamespace):
    """Stands for an episode's environment, which lives in another process."""

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the environment has no `{name}` here: reward functions get a copy of its attributes "
            "that are JSON values; call its methods in get_reward"
        )


def _trl(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    plain, step = isinstance(samples[0].prompt, str), samples[0].policy_version
    columns = {name: [one.columns[name] for one in samples] for name in samples[0].columns}
    if getattr(args, "multi_turn", False):
        columns["environments"] = [_EnvironmentState(**one.metadata) for one in samples]
    return [], columns | {
        "prompts": [one.prompt for one in samples],
        "completions": [one.response if plain else one.messages for one in samples],
        "completion_ids": [one.response_ids for one in samples],
        "trainer_state": SimpleNamespace(global_step=step, max_steps=args.num_rollout),
        "log_metric": lambda name, value: metrics.update({name: value}),
        "log_extra": lambda column, values: None,
    }


def _picture(sample: Sample) -> Any:
    """A PIL image, or the list of them for a clip. None for a sample that has no picture."""
    from PIL import Image

    files = (io.BytesIO(base64.b64decode(one)) for one in sample.metadata.get(PNG_FRAMES, ()))
    frames = [Image.open(file).convert("RGB") for file in files]
    return frames if len(frames) > 1 else next(iter(frames), None)


def _image(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    (sample,) = samples
    columns = {name: value for name, value in sample.columns.items() if name != "image"}
    return [_picture(sample)], columns | {"prompt": sample.prompt}


def _images(samples: list[Sample], args: Any, metrics: Any) -> _Arguments:
    prompts, metadata = [one.prompt for one in samples], [one.columns for one in samples]
    return [list(map(_picture, samples))], {"prompts": prompts, "metadata": metadata}


# Its name, whether it takes a list of samples, and what makes its arguments.
_Convention = tuple[str, bool, Callable[..., _Arguments]]


def _image_convention(parameters: list[str]) -> _Convention | None:
    match parameters:
        case ["image", *_]:
            return "one image", False, _image
        case ["images", *_]:
            return "a group of images", True, _images
    return None


def _convention(parameters: list[str]) -> _Convention | None:
    match parameters:
        case ["sample", *_]:
            return "Yeto", False, _yeto
        case [_, "sample", *_]:
            return "Miles", False, _miles
        case [_, "samples", *_]:
            return "Miles", True, _miles_group
        case ["prompt", "completion" | "completions", *_]:
            return "AReaL", False, _areal
        case _ if "solution_str" in parameters:
            return "verl", False, _verl
        case _ if "solution_strs" in parameters:
            return "verl", True, _verl_batch
        case _ if {"prompts", "completions", "completion_ids", "environments"} & set(parameters):
            return "TRL", True, _trl
    return None


def adapt(name: str, function: Any, settings: Mapping[str, Any]) -> tuple[Function, Call]:
    """`settings` are those of the run, by their names in Miles. Raises YetoError (E_CONFIG)."""
    scores_images = settings.get("scores_images")
    hint = _IMAGE_SIGNATURES if scores_images else _SIGNATURES
    try:
        every = inspect.signature(function).parameters
    except (TypeError, ValueError):
        raise YetoError("E_CONFIG", f"{name} is not a function", hint=hint) from None
    rest = next((key for key, one in every.items() if one.kind is one.VAR_KEYWORD), None)
    named = [key for key, one in every.items() if key != rest and one.kind != one.VAR_POSITIONAL]
    reads, subscripted = _uses(function, rest)
    found = _image_convention(named) if scores_images else _convention(named)
    if list(every) == [rest] and not scores_images:  # TRL and verl pass everything by keyword.
        found = _convention([*reads & {"solution_str", "solution_strs"}, "completions"])
    if found is None:
        what = f"the parameters of {name}({', '.join(every)}) fit no convention"
        raise YetoError("E_CONFIG", what, hint=hint)
    convention, takes_list, arguments_of = found
    unset = dict.fromkeys(("reward_key", "rm_type", "rm_url", "custom_rm_path"))
    args = SimpleNamespace(**settings, **unset)

    leading, supplied = arguments_of([Sample("", "", {})], args, {})
    required = [key for key in named[len(leading) :] if every[key].default is every[key].empty]
    columns = [key for key in [*required, *subscripted] if key not in supplied]
    if convention in ("Miles", "verl") or arguments_of is _images:  # They pass fixed arguments.
        if columns:
            what = f"{name} needs the argument `{columns[0]}`, which {convention} does not pass"
            raise YetoError("E_CONFIG", what, hint="give it a default, or use functools.partial")
        used = {".label"} & reads if convention == "Miles" else supplied.keys() & reads
        columns += [ANSWER] * bool(used & {".label", "ground_truth", "ground_truths"})
        columns += ["data_source"] * bool(used & {"data_source", "data_sources"})

    def call(samples: list[Sample], metrics: dict[str, Any]) -> Any:
        leading, keywords = arguments_of(samples, args, metrics)
        result = function(*leading, **{k: v for k, v in keywords.items() if rest or k in named})
        # The functions of DDPO and Flow-GRPO return the rewards together with a dict.
        is_pair = arguments_of is _images and isinstance(result, tuple) and len(result) == 2
        return result[0] if is_pair and hasattr(result[0], "__len__") else result

    is_async = any(map(inspect.iscoroutinefunction, (function, type(function).__call__)))
    may_not_apply = convention == "TRL"
    described = Function(short_name(name), convention, columns, takes_list, is_async, may_not_apply)
    return described, call


def short_name(name: str) -> str:
    """What scores call this value of --reward-function."""
    if built_in := BUILT_IN.match(name):
        if built_in[0] in ("trl:", "open-r1:"):
            return name.split(":")[1]
        return "http" if built_in[0].endswith("://") else name.partition(":")[0]
    return name.replace(":", ".").rpartition(".")[2][:60]


def _uses(function: Any, rest: str | None) -> tuple[set[str], list[str]]:
    """From the function's source: the names and `.attributes` it reads, and each column that it
    takes as `sample.columns["x"]` or `kwargs["x"]` and mentions in no other way."""
    try:
        nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
    except (OSError, TypeError, SyntaxError):
        return set(), []
    reads = {getattr(node, "id", None) or "." + getattr(node, "attr", "") for node in nodes}
    texts = [node.value for node in nodes if isinstance(node, ast.Constant)]
    reads |= {text for text in texts if text in ("solution_str", "solution_strs")}
    keys = [
        node.slice.value
        for node in nodes
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant)
        if isinstance(node.slice.value, str) and ast.unparse(node.value) in ("sample.columns", rest)
    ]
    return reads, [key for key in keys if keys.count(key) == texts.count(key)]
