# SPDX-License-Identifier: Apache-2.0
"""The command line, as apps/yeto/inference.cc passes it on."""

import json
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from yeto._core.flags import flags_of
from yeto.terminal import show_controls

_READERS: dict[str, Callable[[str], Any]] = {"int": int, "float": float, "bool": "true".__eq__}


@dataclass(frozen=True)
class Request:
    """The flags of src/yeto/config/flags/inference.def, which has their defaults."""

    command: str
    learner_flags: list[str]  # The given flags that training has too.
    result: str  # The first of `results`; empty with only --url.
    o: str
    device: str
    engine: str
    seq_len: int
    results: tuple[str, ...] = ()  # The folders that the executable has found.
    names: tuple[str, ...] = ()  # What the user typed for each, with the @VERSION of --version.
    base: str = ""
    compare: bool = False
    against: str = ""  # A folder too.
    against_name: str = ""
    nf4_base: bool = False
    system: str | None = None
    max_new_tokens: int | None = None
    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    seed: int | None = None
    data: str = ""  # One source on each line.
    data_kind: str = ""
    loss_only: bool = False
    samples: int = 1
    turns: int = 0
    examples: int = 0
    out: str = ""
    column: str = ""
    schema: str = ""  # A file.
    tasks: str = ""
    num_fewshot: int | None = None
    apply_chat_template: bool = False
    host: str = "127.0.0.1"
    port: int = 0
    url: str = ""
    api_key_env: str = ""
    served_model: str = ""
    request_timeout: float = 600  # Seconds.
    help: bool = False
    given: str = ""  # The names of the flags that the user set, separated by spaces.

    def print_json(self, value: object) -> None:
        print(json.dumps(value, indent=2 if self.o == "json" else None), flush=True)


def read_request(words: Sequence[str]) -> Request:
    command, *rest = words
    types = {name: flag["type"] for name, flag in flags_of(command).items()}
    types["request-timeout"] = "float"  # The executable has turned a duration into seconds.
    own = [word.split("=", 1) for word in rest if not word.startswith("--")]
    values: dict[str, Any] = {
        name.replace("-", "_"): _READERS.get(types.get(name, ""), str)(text)
        for name, text in own
        if name != "name"
    }
    values["results"] = tuple(text for name, text in own if name == "result")
    values["names"] = tuple(text for name, text in own if name == "name")
    values["result"] = next(iter(values["results"]), "")
    return Request(command, [word for word in rest if word.startswith("--")], **values)


def say(text: str) -> None:
    print(show_controls(text), file=sys.stderr, flush=True)
