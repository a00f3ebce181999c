# SPDX-License-Identifier: Apache-2.0
"""`yeto codex-traces`, on logs whose tool calls each return 400 words."""

import json
import random
from collections.abc import Iterator
from pathlib import Path

from bench.everyday.harness import Costs, Work, case
from bench.everyday.inputs import Row, read_lines, sentence, write_lines


def _items(dice: random.Random, calls: int, pages: list[str]) -> Iterator[Row]:
    def message(role: str, kind: str) -> Row:
        content = [{"type": kind, "text": sentence(dice, 25)}]
        return {"type": "message", "role": role, "content": content}

    yield message("user", "input_text")
    for number in range(calls):
        call = {"call_id": f"call_{number}"}
        arguments = json.dumps({"cmd": f"cat /srv/notes/{number}.md"})
        yield call | {"type": "function_call", "name": "exec_command", "arguments": arguments}
        yield call | {"type": "function_call_output", "output": dice.choice(pages)}
    yield message("assistant", "output_text")


def codex_logs(folder: Path, logs: int, calls: int) -> None:
    folder.mkdir()
    dice = random.Random(0)
    pages = ["\n".join(sentence(dice, 10) for _ in range(40)) for _ in range(500)]
    for number in range(logs):
        head = {"type": "session_meta", "payload": {"id": str(number), "cwd": "/srv/notes"}}
        items = ({"type": "response_item", "payload": one} for one in _items(dice, calls, pages))
        write_lines(folder / f"{number}.jsonl", [head, *items])


def rewrite_with_json(folder: Path) -> None:
    rows = ({"messages": [one["payload"] for one in read_lines(log)]} for log in folder.iterdir())
    write_lines(Path("plain.jsonl"), rows)


def _convert(work: Work, logs: int, calls: int) -> Costs:
    folder = work.input(codex_logs, logs, calls)
    ours = work.yeto("codex-traces", folder, "--out=rows.jsonl")
    return ours, work.python(rewrite_with_json, folder)


@case(200, 2_000)
def trace_logs(work: Work, count: int) -> Costs:
    return _convert(work, count, 30)


@case(2_000, 20_000)
def trace_calls(work: Work, count: int) -> Costs:
    return _convert(work, 1, count)
