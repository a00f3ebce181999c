# SPDX-License-Identifier: Apache-2.0
"""Stands in for the few modules of verl, Miles and slime that nearly every tool, generate function
and reward imports, so that such a file runs without the framework. An installed one comes first.

Reward workers import this, so it imports other packages only when they are used.
"""

import enum
import sys
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.machinery import ModuleSpec
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

from yeto.rl.user.function_tools import FUNCTION_TOOL_REGISTRY, Schema, function_tool


class MilesSample(SimpleNamespace):
    class Status(enum.Enum):
        PENDING = "pending"
        COMPLETED = "completed"
        TRUNCATED = "truncated"
        ABORTED = "aborted"
        FAILED = "failed"

    def __init__(self, **values: Any) -> None:
        unset = """group_index index label reward loss_mask rollout_log_probs train_metadata
            multimodal_inputs multimodal_train_inputs"""
        empty = dict(prompt="", tokens=[], response="", response_length=0, metadata={})
        state = dict(status=self.Status.PENDING, remove_sample=False, non_generation_time=0.0)
        super().__init__(**dict.fromkeys(unset.split()) | empty | state | values)

    def update_from_meta_info(self, args: Any, meta_info: Mapping[str, Any]) -> None:
        is_whole = meta_info["finish_reason"]["type"] == "stop"
        self.status = self.Status.COMPLETED if is_whole else self.Status.TRUNCATED


def miles_sample_type() -> Any:
    """The class that the user's code has imported."""
    modules = sys.modules.get("miles.utils.types"), sys.modules.get("slime.utils.types")
    real = (one.Sample for one in modules if one and one.Sample is not MilesSample)
    return next(real, MilesSample)


def sampling_params(args: Any) -> dict[str, Any]:
    """What Miles would ask of SGLang."""
    names = "temperature", "top_p", "top_k", "stop", "stop_token_ids", "skip_special_tokens"
    return {name: getattr(args, f"rollout_{name}") for name in names} | {
        "max_new_tokens": args.rollout_max_response_len,
        "no_stop_trim": True,
        "spaces_between_special_tokens": False,
    }


class GenerateState:
    _tokenizers: ClassVar[dict[tuple[str, str | None], Any]] = {}
    processor = None
    aborted = False

    def __init__(self, args: Any) -> None:
        self.args = args

    @property
    def sampling_params(self) -> dict[str, Any]:
        return sampling_params(self.args)

    @property
    def tokenizer(self) -> Any:
        model, template = key = self.args.hf_checkpoint, vars(self.args).get("chat_template_path")
        if key not in self._tokenizers:
            from transformers import AutoTokenizer

            trusted = vars(self.args).get("trust_remote_code", False)
            tokenizer = AutoTokenizer.from_pretrained(model, trust_remote_code=trusted)
            if template:
                with open(template, encoding="utf-8") as file:
                    tokenizer.chat_template = file.read()
            self._tokenizers[key] = tokenizer
        return self._tokenizers[key]


@dataclass(frozen=True)
class GenerateFnInput:
    state: GenerateState
    sample: Any
    sampling_params: dict[str, Any]
    evaluation: bool

    @property
    def args(self) -> Any:
        return self.state.args


@dataclass(frozen=True)
class GenerateFnOutput:
    samples: Any  # One sample, or a list.


async def post(
    url: str, payload: Any, max_retries: int = 0, action: str = "post", headers: Any = None
) -> Any:
    """It does not retry, because Yeto plays an episode again after an outage."""
    import aiohttp

    async with (
        aiohttp.ClientSession(timeout=aiohttp.ClientTimeout()) as client,
        client.request(action, url, json=payload, headers=headers) as response,
    ):
        if not response.ok:
            response.reason = await response.text()
            response.raise_for_status()
        try:
            return await response.json(content_type=None)
        except ValueError:
            return await response.text()


async def get(url: str) -> Any:
    return await post(url, None, action="get")


@dataclass
class ToolResponse:
    text: str | None = None
    image: list[Any] | None = None
    video: list[Any] | None = None


class BaseTool:
    def __init__(self, config: dict[str, Any], tool_schema: Any) -> None:
        self.config, self.tool_schema = config, tool_schema
        self.tool_schema = tool_schema or self.get_openai_tool_schema()
        if self.tool_schema is None:
            raise ValueError("the tool has neither a tool_schema nor get_openai_tool_schema")
        self.name = self.tool_schema.function.name

    def get_openai_tool_schema(self) -> Any:
        return self.tool_schema

    async def create(self, instance_id: str | None = None, **_: Any) -> tuple[str, ToolResponse]:
        return instance_id or str(uuid.uuid4()), ToolResponse()

    async def execute(self, instance_id: str, parameters: Any, **_: Any) -> Any:
        raise TypeError(f"{type(self).__name__} has no execute method")

    async def calc_reward(self, instance_id: str, **_: Any) -> float:
        return 0.0

    async def release(self, instance_id: str, **_: Any) -> None:
        pass


def _untraced(function: Callable[..., Any]) -> Callable[..., Any]:
    return function


_SCHEMAS: dict[str, Any] = {"ToolResponse": ToolResponse} | {
    f"OpenAIFunction{kind}Schema": Schema for kind in ("Tool", "", "Parameters", "Property")
}
_MILES: dict[str, dict[str, Any]] = {
    "utils.types": {"Sample": MilesSample},
    "utils.http_utils": {"post": post, "get": get},
    "rollout.sglang_rollout": {"GenerateState": GenerateState},
    "rollout.base_types": {one.__name__: one for one in (GenerateFnInput, GenerateFnOutput)},
}
# What each module holds.
MODULES: dict[str, dict[str, Any]] = {
    "verl.tools.base_tool": {"BaseTool": BaseTool, "rollout_trace_op": _untraced, **_SCHEMAS},
    "verl.tools.function_tool": {
        "function_tool": function_tool,
        "FUNCTION_TOOL_REGISTRY": FUNCTION_TOOL_REGISTRY,
    },
    "verl.tools.schemas": _SCHEMAS,
    "verl.utils.rollout_trace": {"rollout_trace_op": _untraced},
    **{f"{top}.{name}": held for top in ("miles", "slime") for name, held in _MILES.items()},
}
_MARK = "__yeto_stand_in__"


def provide(*packages: str) -> None:
    """Makes the modules of those packages importable that are not installed."""
    for package in packages:
        if package in sys.modules:
            continue
        found = find_spec(package)
        folders = list(found.submodule_search_locations or ()) if found else []
        # A mere folder of that name, such as a clone, is not the package, but may hold user code.
        if found and (found.origin or any(Path(one, "utils").is_dir() for one in folders)):
            continue
        for name in MODULES:
            if name.partition(".")[0] == package:
                vars(_module(name)).update(MODULES[name])
        vars(sys.modules[package])["__path__"] = folders


def _module(name: str) -> Any:
    if name not in sys.modules:
        module = sys.modules[name] = module_from_spec(ModuleSpec(name, None, is_package=True))
        setattr(module, _MARK, True)
        parent, _, last = name.rpartition(".")
        if parent:
            setattr(_module(parent), last, module)
    return sys.modules[name]


def is_provided(name: str) -> bool:
    """Whether this process has stand-ins for the package of this module."""
    return hasattr(sys.modules.get(name.partition(".")[0]), _MARK)


def covers(name: str) -> bool:
    """Whether the stand-ins have this module, or this MODULE.ATTRIBUTE."""
    module, _, attribute = name.rpartition(".")
    if module in MODULES:
        return attribute == "*" or attribute in MODULES[module]
    return any(f"{one}.".startswith(f"{name}.") for one in MODULES)
