# SPDX-License-Identifier: Apache-2.0
"""APPS, TACO and LiveCodeBench name the tested function only in the column `starter_code`."""

from typing import Any


def with_starter_code(content: str | list[Any], starter: Any) -> str | list[Any]:
    """The prompt, which ends with the starter code unless it has that already."""
    if not isinstance(starter, str):
        return content
    texts = [content] if isinstance(content, str) else [one.get("content") for one in content]
    wanted = "".join(starter.split())
    if not all(isinstance(one, str) for one in texts) or wanted in "".join("".join(texts).split()):
        return content
    text = f"{texts[-1]}\n\nUse this starter code:\n```python\n{starter.rstrip()}\n```"
    return text if isinstance(content, str) else [*content[:-1], content[-1] | {"content": text}]
