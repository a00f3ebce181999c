# SPDX-License-Identifier: Apache-2.0
"""Runs the answer's program on inputs, inside the sandbox. Expected outputs never come here."""

from __future__ import annotations

import atexit
import builtins
import gc
import json
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from types import CodeType, ModuleType

TYPE_CHECKING = False  # Importing `typing` would slow down every start.
if TYPE_CHECKING:
    from typing import Any

_RECURSION_LIMIT = 600_000  # As in verl.


def lift_limits() -> None:
    sys.setrecursionlimit(_RECURSION_LIMIT)
    if hasattr(sys, "set_int_max_str_digits"):
        sys.set_int_max_str_digits(0)


def imported(names: dict[str, str]) -> dict[str, Any]:
    """The values of names, each given as MODULE or MODULE:NAME."""
    values = {}
    for name, origin in names.items():
        module, _, member = origin.partition(":")
        with suppress(AttributeError, ImportError):  # This Python may differ from the one outside.
            found = import_module(module)
            values[name] = getattr(found, member) if member else found
    return values


class Program:
    """Its implicit names become built-in ones, so its module holds only what it defines."""

    def __init__(self, source: str, implicit: dict[str, str]) -> None:
        self._code = _compiled(source)
        self._implicit = implicit
        self._module: ModuleType | None = None

    def load(self) -> ModuleType:
        """Imports it once, so an example under `if __name__ == "__main__"` does not run."""
        if self._module is None:
            self._module = self._new_module("solution")
            exec(self._code, vars(self._module))
        return self._module

    def call(self, name: str, arguments: list[Any]) -> bytes:
        """The result as JSON."""
        module = self.load()
        has_method = hasattr(getattr(module, "Solution", None), name)
        result = getattr(module.Solution() if has_method else module, name)(*arguments)
        return json.dumps(result, default=lambda one: one.tolist()).encode()

    def run(self) -> None:
        """Runs it as a script, and then does what Python does at its exit. Raises if it fails."""
        stdin = open(0, encoding="utf-8", closefd=False)
        stdout = open(1, "w", encoding="utf-8", closefd=False)
        vars(sys).update(stdin=stdin, __stdin__=stdin, stdout=stdout, __stdout__=stdout)
        module = self._new_module("__main__")
        gc.freeze()  # The collection below then visits only the program's objects.
        try:
            exec(self._code, vars(module))
        except SystemExit as end:
            if end.code not in (None, 0):
                raise
        _join_threads()
        atexit._run_exitfuncs()
        for stream in (sys.stdout, stdout):
            with suppress(ValueError, AttributeError, OSError):  # It may be closed.
                stream.flush()
        sys.stdin, sys.stdout = stdin, stdout
        _release(vars(module))

    def _new_module(self, name: str) -> ModuleType:
        lift_limits()
        vars(builtins).update(imported(self._implicit))
        module = ModuleType(name)
        module.__file__ = "solution.py"
        sys.modules[name] = sys.modules["__main__"] = module
        sys.argv = [module.__file__]
        return module


def _compiled(source: str) -> CodeType:
    """APPS and verl run a script as the body of a function, so it may use `return` and
    `nonlocal` at its top level."""
    try:
        return compile(source, "solution.py", "exec", dont_inherit=True)
    except SyntaxError:
        import ast

        body, module = ast.parse(source).body, ast.parse("def _script(): pass\n_script()")
        imports = [one for one in body if isinstance(one, ast.ImportFrom)]  # They may have a star.
        vars(module.body[0])["body"] = [one for one in body if one not in imports]
        module.body[:0] = imports
        return compile(module, "solution.py", "exec", dont_inherit=True)


def _release(names: dict[str, Any]) -> None:
    """Flushes the program's own files. They go first, because that may need its other names."""
    for name in [name for name, value in names.items() if hasattr(type(value), "__del__")]:
        del names[name]
    gc.collect()
    names.clear()
    gc.collect()


def _join_threads() -> None:
    if threading := sys.modules.get("threading"):
        own = threading.current_thread()
        while others := [one for one in threading.enumerate() if not (one.daemon or one is own)]:
            others[0].join()


def serve(
    receive: Callable[[], bytes], send: Callable[[bytes], None], reopen_streams: Callable[[], None]
) -> None:
    """Answers each request with one run. The first one also brings the program."""
    program = None
    while True:
        request = json.loads(receive())
        program = program or Program(*request["program"])
        reopen_streams()
        if request["call"]:
            send(program.call(*request["call"]))
        else:
            program.run()
            send(b"done")


def run_once(request_json: str) -> None:
    """For a sandbox service. The result of a call is the last line of the output."""
    request = json.loads(request_json)
    program = Program(*request["program"])
    if "fstat" in request["program"][0]:  # It asks for the size of its input, which is a pipe here.
        with open(".stdin", "w+b", buffering=0) as file:
            file.write(sys.stdin.buffer.read())
            file.seek(0)
            os.dup2(file.fileno(), 0)
    if not request["call"]:
        return program.run()
    result = program.call(*request["call"])
    sys.stdout.flush()
    os.write(1, b"\n" + result)
