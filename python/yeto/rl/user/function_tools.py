# SPDX-License-Identifier: Apache-2.0
"""Stands in for verl's tool schemas, and for its decorator that makes a tool of a function."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, Self

FUNCTION_TOOL_REGISTRY: dict[str, "FunctionTool"] = {}


class Schema(SimpleNamespace):
    """Like a model of Pydantic, except that it keeps unknown keys, such as `items`."""

    @classmethod
    def model_validate(cls, value: Any) -> Self:
        return cls(**value) if isinstance(value, Mapping) else value

    def __init__(self, **values: Any) -> None:
        for name in {"function", "parameters"} & values.keys():
            values[name] = Schema.model_validate(values[name])
        if properties := values.get("properties"):
            values["properties"] = {k: Schema.model_validate(v) for k, v in properties.items()}
        super().__init__(**values)

    def model_dump(self, **_: Any) -> dict[str, Any]:
        def plain(value: Any) -> Any:
            if isinstance(value, dict):
                return {name: plain(one) for name, one in value.items() if one is not None}
            return plain(vars(value)) if isinstance(value, Schema) else value

        return dict(plain(self))


@dataclass(frozen=True)
class FunctionTool:
    name: str
    fn: Callable[..., Any]
    given_schema: Any

    @property
    def tool_schema(self) -> Any:
        """An inferred schema has only the keys that verl keeps, so the prompt is that of verl."""
        from yeto.rl.agents.tool_schema import tool_schema

        if self.given_schema is not None:
            return Schema.model_validate(self.given_schema)
        inferred = tool_schema(self.fn)["function"]
        properties = {
            name: {key: one[key] for key in ("type", "description", "enum") if key in one}
            for name, one in inferred["parameters"]["properties"].items()
        }
        function = {
            "name": self.name,
            "description": inferred["description"],
            "parameters": inferred["parameters"] | {"properties": properties},
        }
        return Schema(type="function", function=function)


def function_tool(
    name: str | Callable[..., Any] | None = None, *, schema: Mapping[str, Any] | None = None
) -> Callable[..., Any]:
    def register(function: Callable[..., Any]) -> Callable[..., Any]:
        tool = FunctionTool(name if isinstance(name, str) else function.__name__, function, schema)
        if FUNCTION_TOOL_REGISTRY.setdefault(tool.name, tool).fn is not function:
            raise ValueError(f"two tools are called {tool.name}")
        return function

    return register(name) if callable(name) else register
