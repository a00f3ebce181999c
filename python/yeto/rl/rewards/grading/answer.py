# SPDX-License-Identifier: Apache-2.0
"""The answer's process: it does for the tests what they ask. tester.py is the other end.

Nothing here is trusted, because the program can change all of it.
"""

from __future__ import annotations

import builtins
import io
import json
import operator
import sys
from collections.abc import Callable, Iterator
from contextlib import redirect_stderr, redirect_stdout, suppress
from types import GeneratorType

from yeto.rl.rewards.grading.program import Program
from yeto.rl.rewards.grading.values import PLAIN_TYPES, Codec, plain_copy

TYPE_CHECKING = False  # Importing `typing` would slow down every start.
if TYPE_CHECKING:
    from typing import Any

_PRINTED_CHARS_MAX = 1 << 20
# Values that the program has kept travel with every request, until they have cost this many bytes.
_KEPT_BYTES_MAX = 1 << 20
_OPERATIONS: dict[str, Callable[..., Any]] = {
    "call": lambda function, arguments, keywords: function(*arguments, **keywords),
    "plain": plain_copy,
    "enter": lambda manager: manager.__enter__(),
    "exit": lambda manager, error: manager.__exit__(error and type(error), error, None),
}


class _OfTests:
    """A function or an iterator that stays in the tests' process."""

    def __init__(self, answer: _Answer, number: int, name: str) -> None:
        self._answer, self.number, self.__name__ = answer, number, name

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._answer.ask("call", self.number, arguments, keywords)

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        return self._answer.ask("next", self.number, (), {})


class _Answer(Codec):
    def __init__(self, receive: Callable[[], bytes], send: Callable[[bytes], None]) -> None:
        super().__init__()
        self._receive, self._send = receive, send
        self._objects: dict[int, Any] = {}
        self._of_tests: dict[int, _OfTests] = {}
        self._kept: list[Any] = []
        self._kept_bytes = 0
        self._printed = io.StringIO(), io.StringIO()

    def load(self, setup: dict[str, Any]) -> None:
        """The tests' data classes replace the program's, as they would in one process."""
        shared: dict[str, Any] = {"__name__": "builtins"}
        for source in setup["class_sources"]:
            with suppress(Exception):  # It needs more of the tests; see `copied_class`.
                exec(source, shared)
        classes = {name: one for name, one in shared.items() if name in setup["classes"]}
        vars(builtins).update(classes)
        self._objects[0] = module = Program(*setup["program"]).load()
        vars(module).update(classes)
        for name in setup["classes"]:
            self.copied_class(name)

    def is_copied(self, kind: type) -> bool:
        return kind.__name__ in self.classes

    def copied_class(self, name: str) -> type:
        if name not in self.classes:
            known = getattr(self._objects[0], name, None) or getattr(builtins, name, None)
            self.classes[name] = known if isinstance(known, type) else type(name, (), {})
        return self.classes[name]

    def to_reference(self, value: Any) -> Any:
        if isinstance(value, _OfTests):
            return "tests", value.number
        number = 0 if value is self._objects[0] else id(value)
        self._objects[number] = value
        if isinstance(value, type) and issubclass(value, Exception):
            bases = tuple(one for one in value.__bases__ if issubclass(one, Exception))
            return "error class", number, value.__module__, value.__name__, bases
        if isinstance(value, GeneratorType):
            return "answer", number, "generator"
        plain = [name for name, kind in PLAIN_TYPES.items() if isinstance(value, kind)]
        classes = [f"{kind.__module__}.{kind.__name__}" for kind in type(value).__mro__[:-1]]
        return "answer", number, *plain, *classes

    def from_reference(self, reference: Any) -> Any:
        kind, *parts = reference
        if kind == "answer":
            return self._objects[parts[0]]
        if kind == "built in":
            return getattr(builtins, parts[0])
        if kind == "error":
            return parts[0](parts[1])
        if kind == "plain":
            return parts[0]
        return self._of_tests.setdefault(parts[0], _OfTests(self, *parts))

    def ask(self, *request: Any) -> Any:
        nodes: list[Any] = []
        self._send(b"?" + self.pack(request, nodes))
        has_raised, value = self.unpack(self.serve(), nodes)
        if has_raised:
            raise value
        return value

    def serve(self) -> bytes:
        """Until a message is no request, but the reply to `ask`."""
        while (message := self._receive()).startswith(b"?"):
            nodes, self._kept = self._kept, []
            has_kept = bool(nodes)
            reply = self.pack(self._run(*self.unpack(message[1:], nodes)), nodes)
            self._kept_bytes += len(reply) if has_kept else 0
            kept = _numbers_in_use(nodes) if self._kept_bytes < _KEPT_BYTES_MAX else []
            self._kept = [nodes[number] for number in kept]
            self._send(b"=%s %s" % (",".join(map(str, kept)).encode(), reply))
        return message[1:]

    def _run(self, name: str, *arguments: Any) -> tuple[Any, Any, tuple[str, ...]]:
        """Returns the result, the exception, and what was printed."""
        module = operator if name.startswith("__") else builtins
        operation = _OPERATIONS.get(name) or getattr(module, name)
        value = error = None
        try:
            with redirect_stdout(self._printed[0]), redirect_stderr(self._printed[1]):
                value = operation(*arguments)
        except Exception as raised:
            error = type(raised), raised.args, str(raised), vars(raised)
        return value, error, self._take_printed()

    def _take_printed(self) -> tuple[str, ...]:
        printed = tuple(one.getvalue()[:_PRINTED_CHARS_MAX] for one in self._printed)
        for stream in self._printed:
            stream.seek(0)
            stream.truncate()
        return printed


def _numbers_in_use(nodes: list[Any]) -> list[int]:
    """The nodes that the program still refers to. The others are released, which in turn releases
    their members."""
    probe: list[Any] = [[]]
    unused_count = sys.getrefcount(probe[0])
    for number in range(len(nodes)):
        if sys.getrefcount(nodes[number]) == unused_count:
            nodes[number] = None
    return [number for number, node in enumerate(nodes) if node is not None]


def serve(receive: Callable[[], bytes], send: Callable[[bytes], None]) -> None:
    answer = _Answer(receive, send)
    answer.load(json.loads(receive()))
    sys.stdout.flush()
    send(b"loaded")
    answer.serve()
