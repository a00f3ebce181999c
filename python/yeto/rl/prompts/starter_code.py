# SPDX-License-Identifier: Apache-2.0
"""APPS, TACO and LiveCodeBench name the tested function only in the column `starter_code`, MBPP
only in its tests, and KodCode in `test_info`."""

import re
from collections.abc import Mapping
from typing import Any

_WRAPPERS = ("set(", "sorted(", "list(", "tuple(", "abs(", "round(", "isclose(")


def with_starter_code(content: str | list[Any], starter: Any) -> str | list[Any]:
    """The prompt, which ends with the starter code unless it has that already."""
    if not isinstance(starter, str):
        return content
    return _with_code(content, "Use this starter code", starter, unless="".join(starter.split()))


def with_tested_function(content: str | list[Any], columns: Mapping[str, Any]) -> str | list[Any]:
    """The prompt, which shows how the tested function is called unless it does so already."""
    match columns:
        case {"test_list": [str(test), _, *_]} if names := re.findall(r"\w+\(", test):
            called = next((one for one in names if one not in _WRAPPERS), names[0])
            return _with_code(content, "Your code should pass this test", test, unless=called)
        case {"test_info": [{"function_name": str(name), "function_declaration": str(line)}, *_]}:
            return _with_code(content, "Use this signature", line, unless=name)
    return content


def _with_code(content: str | list[Any], title: str, code: str, unless: str) -> str | list[Any]:
    texts = [content] if isinstance(content, str) else [one.get("content") for one in content]
    if not all(isinstance(one, str) for one in texts) or unless in "".join("".join(texts).split()):
        return content
    text = f"{texts[-1]}\n\n{title}:\n```python\n{code.rstrip()}\n```"
    return text if isinstance(content, str) else [*content[:-1], content[-1] | {"content": text}]
