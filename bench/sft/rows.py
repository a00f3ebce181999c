# SPDX-License-Identifier: Apache-2.0
"""Chat rows of real text that every machine has: what functions of the standard library do."""

from __future__ import annotations

import ast
import json
import random
from pathlib import Path
from typing import Any

from bench.convergence.corpus import modules

Row = dict[str, Any]
SEQ_LEN = 512
# The model's own format with marks around the answers: TRL needs them, Yeto finds them by itself.
MARKED_TEMPLATE = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\\n' }}{% if m.role == 'assistant' %}"
    "{% generation %}{{ m.content + '<|im_end|>' }}{% endgeneration %}"
    "{% else %}{{ m.content + '<|im_end|>' }}{% endif %}{{ '\\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)


def all_rows() -> list[Row]:
    """One row for each docstring of some length; always in the same order."""
    questions = {}
    for tree in modules():
        for node in ast.walk(tree):
            if isinstance(node, ast.FunctionDef) and (text := ast.get_docstring(node)):
                questions[text.strip()] = f"What does `{node.name}({ast.unparse(node.args)})` do?"
    rows = [
        {
            "messages": [
                {"role": "system", "content": "You explain Python's standard library."},
                {"role": "user", "content": question},
                {"role": "assistant", "content": answer},
            ]
        }
        for answer, question in questions.items()
        if len(answer) >= 80 and answer.replace("\n", "").isprintable()
    ]
    random.Random(0).shuffle(rows)
    return rows


def without_shared_prefix(rows: list[Row]) -> list[Row]:
    """The same text, but each row begins with its function's name. Without a system message, the
    model's template would add one that is the same for all."""
    changed = []
    for system, question, answer in (row["messages"] for row in rows):
        name = question["content"].partition("`")[2].partition("(")[0]
        first = system | {"content": f"{name}: {system['content']}"}
        changed.append({"messages": [first, question, answer]})
    return changed


def render(tokenizer: Any, row: Row) -> str:
    return str(tokenizer.apply_chat_template(row["messages"], tokenize=False))


def write(path: Path, rows: list[Row]) -> Path:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path
