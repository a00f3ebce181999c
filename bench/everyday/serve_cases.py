# SPDX-License-Identifier: Apache-2.0
"""`yeto serve` with the demo's model, asked for the same list with and without a JSON schema."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

from bench.everyday.harness import Cost, Costs, Work, case
from bench.everyday.inputs import first_layers

_LAYERS = 30
_NEW_TOKENS = 64
_ROUNDS = 5
_CUSTOMER = {
    "name": {"type": "string"},
    "age": {"type": "integer", "minimum": 0},
    "plan": {"enum": ["free", "paid"]},
    "note": {"type": "string"},
}
_ITEM = {"type": "object", "properties": _CUSTOMER, "required": list(_CUSTOMER)}
_SCHEMA = {"type": "array", "items": _ITEM, "minItems": 20}


def _seconds_per_token(client: Any, count: int, **settings: Any) -> float:
    def ask(number: int) -> int:
        text = f"Write a JSON list of {20 + number} customers with a name, age, plan and note."
        messages = [{"role": "user", "content": text}]
        reply = client.chat.completions.create(
            model="any", messages=messages, max_tokens=_NEW_TOKENS, **settings
        )
        return int(reply.usage.completion_tokens)

    start = time.perf_counter()
    with ThreadPoolExecutor(count) as pool:
        tokens = sum(pool.map(ask, range(count)))
    return (time.perf_counter() - start) / tokens


def time_replies(model: Path, count: int, out: Path) -> None:
    """Writes the median seconds per token with and without the schema. The two take turns, and
    their first round is not counted."""
    from openai import OpenAI
    from shared.serving.own_server import serving

    form = {"type": "json_schema", "json_schema": {"name": "customers", "schema": _SCHEMA}}
    with serving(model) as about:
        client = OpenAI(base_url=about["url"], api_key="unused")
        rounds = [
            (
                _seconds_per_token(client, count, response_format=form),
                _seconds_per_token(client, count),
            )
            for _ in range(1 + _ROUNDS)
        ]
    out.write_text(json.dumps([median(times) for times in zip(*rounds[1:], strict=True)]))


@case(1, 16, limit=1.15, unit="x the time per token without a schema")
def schema(work: Work, count: int) -> Costs:
    """The seconds are those on the clock for 1,000 tokens, with `count` requests at once."""
    out = work.folder / "seconds.json"
    peak = work.python(time_replies, work.input(first_layers, _LAYERS), count, out).peak_bytes
    bound, free = json.loads(out.read_text())
    return Cost(1000 * bound, peak), Cost(1000 * free, peak)
