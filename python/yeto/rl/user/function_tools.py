# SPDX-License-Identifier: Apache-2.0
"""Stands in for `verl.tools.function_tool`, whose decorator makes a tool of a function."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

FUNCTION_TOOL_REGISTRY: dict[str, "FunctionTool"] = {}


@dataclass(frozen=True)
class FunctionTool:
    name: str
    fn: Callable[..., Any]
    given_schema: Any

    @property
    def tool_schema(self) -> Any:
        """An inferred schema has only the keys that verl keeps, so the prompt is that of verl."""
        from yeto.rl.agents.tool_schema import tool_schema
        from yeto.rl.user.stand_ins import Schema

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
