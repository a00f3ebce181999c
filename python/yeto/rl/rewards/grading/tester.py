# SPDX-License-Identifier: Apache-2.0
"""The tests' process. It holds the expected values, and makes every comparison with them.

What the answer returns arrives as a copy, or as a `_Remote` if it is no plain value. answer.py is
the other end.
"""

from __future__ import annotations

import builtins
import io
import json
import operator
import os
import sys
from collections import deque
from collections.abc import Callable, Iterator
from importlib import import_module
from importlib.util import find_spec
from types import GeneratorType, ModuleType

from yeto.rl.rewards.grading.program import Program, imported, lift_limits
from yeto.rl.rewards.grading.values import PLAIN_TYPES, Codec, plain_copy

TYPE_CHECKING = False  # Importing `typing` would slow down every start.
if TYPE_CHECKING:
    from typing import Any

_TESTS = "test_solution"
_WATCHED_MAX = 32
_PYTEST_FLAGS = """-x -q --assert=plain --capture=sys --tb=no --noconftest -c pytest.ini
    -p no:cacheprovider -p no:faulthandler -p no:logging""".split()


class _Remote:
    """An object that stays in the answer's process."""

    __slots__ = ("_yeto_bases", "_yeto_number", "_yeto_peer")
    __array_ufunc__ = None  # NumPy then leaves its operators to this class.

    def __init__(self, peer: _Tester, number: int, bases: list[str]) -> None:
        for slot, value in (("peer", peer), ("number", number), ("bases", bases)):
            object.__setattr__(self, f"_yeto_{slot}", value)

    @property  # type: ignore[misc]
    def __class__(self) -> type:  # For isinstance.
        return next(filter(None, map(_standard_class, self._yeto_bases)), _Remote)

    def __getattr__(self, name: str) -> Any:
        # Libraries look for protocols under such names, and the answer must not take part in them.
        if name.startswith(("__array", "_pytest", "pytestmark", "__test__", "__wrapped__")):
            raise AttributeError(name)
        return self._yeto_peer.attribute(self, name)

    def __call__(self, /, *arguments: Any, **keywords: Any) -> Any:
        try:
            return self._yeto_peer.ask("call", self, arguments, keywords)
        except StopIteration as error:  # It would quietly end a loop of the tests over map().
            raise RuntimeError("the answer raised StopIteration") from error

    def __instancecheck__(self, value: Any) -> bool:
        return type(value) is _Remote and bool(self._yeto_peer.ask("isinstance", value, self))

    def __contains__(self, value: Any) -> bool:
        plain = self._yeto_peer.ask("plain", self)
        return value in (iter(self) if type(plain) is _Remote else plain)

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> bool:
        is_handled = self._yeto_peer.ask("exit", self, error)
        return bool(is_handled) and not isinstance(error, AssertionError)


def _standard_class(name: str) -> type | None:
    """A plain type, or a class of the standard library that is imported. Never one that a test
    runner would take for a test."""
    module, _, own = name.rpartition(".")
    package = module.split(".")[0]
    if package not in sys.stdlib_module_names or package in ("builtins", "unittest"):
        return GeneratorType if name == "generator" else PLAIN_TYPES.get(name)
    known = getattr(sys.modules.get(module), "__dict__", {}).get(own)
    return known if isinstance(known, type) and not issubclass(known, type) else None


def _forwarded(operation: str) -> Callable[..., Any]:
    return lambda remote, *arguments: remote._yeto_peer.ask(operation, remote, *arguments)


def _binary(name: str, is_reflected: bool) -> Callable[[Any, Any], Any]:
    """The other operand may be an expected value, as in `abs(result - 0.5) < 1e-6`. So the answer
    computes this only if both operands are its own, or if it is scaled."""

    def method(remote: Any, other: Any) -> Any:
        ask = remote._yeto_peer.ask
        if type(other) is _Remote or name in ("__mul__", "__pow__"):
            return ask(name, *((other, remote) if is_reflected else (remote, other)))
        if type(plain := ask("plain", remote)) is _Remote:
            return NotImplemented
        return getattr(operator, name)(*((other, plain) if is_reflected else (plain, other)))

    return method


def _add_operators() -> None:
    for name in "abs bool float hash int iter len next repr reversed round str enter".split():
        setattr(_Remote, f"__{name}__", _forwarded(name))
    for name in "setattr delattr format".split():
        setattr(_Remote, f"__{name}__", _forwarded(name))
    for name in "getitem setitem delitem neg pos invert".split():
        setattr(_Remote, f"__{name}__", _forwarded(f"__{name}__"))
    for name in "eq ne lt le gt ge".split():
        setattr(_Remote, f"__{name}__", _binary(f"__{name}__", False))
    for name in "add sub mul matmul truediv floordiv mod pow and or xor".split():
        setattr(_Remote, f"__{name}__", _binary(f"__{name}__", False))
        setattr(_Remote, f"__r{name}__", _binary(f"__{name}__", True))


_add_operators()


class _Tester(Codec):
    """A broken message ends the process, because the tests might catch an exception."""

    def __init__(self, receive: Callable[[], bytes], send: Callable[[bytes], None]) -> None:
        super().__init__()
        self._receive, self._send = receive, send
        self.solution = _Remote(self, 0, [])
        self.namespace: dict[str, Any] = {}
        self._remote: dict[int, Any] = {0: self.solution}
        self._lent: dict[int, Any] = {}
        self._kept: list[Any] = []  # The nodes that the program holds.
        self._watched: deque[list[Any]] = deque(maxlen=_WATCHED_MAX)

    def is_copied(self, kind: type) -> bool:
        is_own = kind.__module__ in (self.namespace["__name__"], __package__ + ".nodes")
        if is_own and kind.__bases__ == (object,):
            self.classes[kind.__name__] = kind
        return is_own and kind.__bases__ == (object,)

    def copied_class(self, name: str) -> type:
        kind = self.classes.get(name) or self.namespace[name]
        if not (type(kind) is type and self.is_copied(kind)):
            raise ValueError(f"{name} is no data class of the tests")
        return kind

    def to_reference(self, value: Any) -> Any:
        if type(value) is _Remote:
            return "answer", value._yeto_number
        if isinstance(value, type) and "_yeto_number" in vars(value):  # From `_error_class`.
            return "answer", vars(value)["_yeto_number"]
        name = str(getattr(value, "__name__", ""))
        if getattr(builtins, name, None) is value:
            return "built in", name
        if isinstance(value, BaseException):  # A failed assertion may show the expected value.
            kind = next(one for one in type(value).__mro__ if one.__module__ == "builtins")
            return "error", kind, "" if kind is AssertionError else str(value)
        if (plain := plain_copy(value)) is not value:
            return "plain", plain
        self._lent[id(value)] = value
        return "tests", id(value), name

    def from_reference(self, reference: Any) -> Any:
        kind, number, *parts = reference
        if kind == "tests":
            return self._lent[number]
        if number not in self._remote:
            if kind == "answer":
                self._remote[number] = _Remote(self, number, [*map(str.__str__, parts)])
            else:
                self._remote[number] = _error_class(number, *parts)
        return self._remote[number]

    def attribute(self, remote: _Remote, name: str) -> Any:
        """A container is a copy. If the tests change it, as in `node.children.append(leaf)`, it is
        written back before the next request, unless it travels with that request anyway."""
        value = self.ask("getattr", remote, name)
        if type(value) in (list, dict, set, deque) and id(value) not in map(id, self._kept):
            self._watched.append([remote, name, value, _members(value)])
        return value

    def ask(self, *request: Any) -> Any:
        for entry in list(self._watched):
            remote, name, value, before = entry
            now = _members(value)
            if len(now) != len(before) or any(map(operator.is_not, now, before)):
                entry[3] = now
                self.ask("setattr", remote, name, value)
                entry[3] = _members(value)  # The reply has filled it again.
        nodes, self._kept = self._kept, []
        message = b"?" + self.pack(request, nodes)
        try:
            self._send(message)
            while (message := self._receive()).startswith(b"?"):
                self._serve(message[1:])
            kept, _, reply = message[1:].partition(b" ")
            value, raised, (stdout, stderr) = self.unpack(reply, nodes)
            self._kept = [nodes[int(number)] for number in kept.split(b",") if number]
            error = raised and _error(*raised)
            sys.stdout.write(stdout)
            sys.stderr.write(stderr)
        except BaseException:
            os._exit(1)
        if raised:
            raise error
        return value

    def _serve(self, message: bytes) -> None:
        """The answer can only call a function, or advance an iterator, that it was given."""
        nodes: list[Any] = []
        operation, number, arguments, keywords = self.unpack(message, nodes)
        lent = self._lent[number]
        try:
            reply = False, next(lent) if operation == "next" else lent(*arguments, **keywords)
        except Exception as error:
            reply = True, error
        self._send(b"=" + self.pack(reply, nodes))


def _members(container: Any) -> list[Any]:
    return [*container, *(container.values() if isinstance(container, dict) else ())]


def _error_class(number: int, module: str, name: str, bases: tuple[type, ...]) -> type:
    """Never one that skips a test or ends the run."""
    known = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    if type(known) is type and issubclass(known, Exception):
        if not known.__module__.startswith(("unittest", "pytest", "_pytest")):
            return known
    if not all(type(base) is type and issubclass(base, Exception) for base in bases):
        raise ValueError("these are no exceptions")
    members = {"_yeto_number": number, "__str__": lambda error: error._yeto_text}
    return type(name, bases or (Exception,), members)


def _error(kind: Any, arguments: tuple[Any, ...], text: str, members: dict[str, Any]) -> Exception:
    if not (type(kind) is type and issubclass(kind, Exception)):
        raise ValueError("this is no exception")
    error: Exception = kind.__new__(kind)
    error.args = arguments
    vars(error).update(members, _yeto_text=text)
    return error


class _Names(dict):
    """The built-in names of the tests. Those of the answer are looked up when they are used."""

    def __init__(self, solution: _Remote, setup: dict[str, Any]) -> None:
        super().__init__(vars(builtins))
        self._solution, self._tested = solution, setup["tested"]
        self._defaults = imported(setup["defaults"])
        for name in self._tested:
            self.pop(name, None)

    def __missing__(self, name: str) -> Any:
        if name not in self._tested:
            raise KeyError(name)
        try:
            value = getattr(self._solution, name)
        except AttributeError:
            value = self._defaults[name]
        if callable(value):
            self[name] = value
        return value


def _module_apart(tester: _Tester, setup: dict[str, Any]) -> ModuleType:
    solution = sys.modules["solution"] = ModuleType("solution")

    def attribute(name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(tester.solution, name)

    vars(solution).update(__getattr__=attribute, __all__=[])
    module = ModuleType(_TESTS)
    tester.namespace = namespace = vars(module)
    namespace["__builtins__"] = _Names(tester.solution, setup)
    namespace.update(imported(setup["own"]))
    for name in setup["classes"]:
        if name in setup["own"]:
            tester.classes[name] = namespace[name]
    if setup["prompt"]:
        exec(compile(setup["prompt"], "prompt.py", "exec", dont_inherit=True), namespace)
        for name in setup["tested"]:
            namespace.pop(name, None)
    return module


def _passes(module: ModuleType, setup: dict[str, Any]) -> bool:
    module.__name__ = _TESTS if setup["runner"] else "__main__"
    sys.modules[module.__name__] = module
    try:
        exec(compile(setup["source"], "tests.py", "exec", dont_inherit=True), vars(module))
        if setup["runner"] == "pytest":
            return _passes_pytest(module)
        return all(_run_tests(module, setup["collected"]))
    except BaseException:
        return False


def _run_tests(module: ModuleType, names: list[str]) -> Iterator[bool]:
    for name in names:
        test = getattr(module, name)
        if isinstance(test, type):
            import unittest

            result = unittest.TestResult()
            result.failfast = True
            unittest.defaultTestLoader.loadTestsFromTestCase(test).run(result)
            yield result.wasSuccessful()
        else:
            test()


def _passes_pytest(module: ModuleType) -> bool:
    """pytest finds the module among the imported ones, so its file can be empty."""
    import pytest

    class Reports:
        has_passed = False  # If all tests are skipped, the exit code is also 0.

        def pytest_runtest_logreport(self, report: Any) -> None:
            self.has_passed |= report.when == "call" and report.passed

    module.__file__ = os.path.abspath(f"{_TESTS}.py")
    for path in (module.__file__, "pytest.ini"):
        open(path, "w").close()
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    reports = Reports()
    return pytest.main([*_PYTEST_FLAGS, module.__file__], [reports]) == 0 and reports.has_passed


def _readiness(setup: dict[str, Any]) -> bytes:
    """It is decided before the program runs, which so cannot turn its 0 into an error."""
    missing = [name for name in setup["packages"] if not find_spec(name)]
    return f"the tests need the package {missing[0]}".encode() if missing else b"ready"


def _verdict(setup: dict[str, Any], tester: _Tester) -> bool:
    lift_limits()
    sys.stdout, sys.stderr = (io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2))
    if setup["program"]:  # These tests need the answer's process.
        module = Program(*setup["program"]).load()
        vars(module).update({**imported(setup["own"]), **vars(module)})
        return _passes(module, setup)
    return _passes(_module_apart(tester, setup), setup)


def serve(receive: Callable[[], bytes], send: Callable[[bytes], None]) -> None:
    """The process outside passes on the messages, until one of them is the setup's receipt."""
    setup = json.loads(receive())
    receipt = setup.pop("receipt").encode()
    send(_readiness(setup))
    receive()
    send(receipt if _verdict(setup, _Tester(receive, send)) else b"failed")


def run_once() -> None:
    """For a sandbox service. The answer's process is forked before the tests are read."""
    requests, replies = os.pipe(), os.pipe()
    is_answer = (child := os.fork()) == 0
    own = (requests[0], replies[1]) if is_answer else (replies[0], requests[1])
    for descriptor in {*requests, *replies} - set(own):
        os.close(descriptor)
    reader, writer = open(own[0], "rb"), open(own[1], "wb")

    def receive() -> bytes:
        return reader.readline()[:-1] or os._exit(1)

    def send(message: bytes) -> None:
        writer.write(message + b"\n")
        writer.flush()

    if is_answer:
        try:
            for descriptor in range(3):
                os.dup2(os.open(os.devnull, os.O_RDWR), descriptor)
            import_module(__package__ + ".answer").serve(receive, send)
        finally:
            os._exit(1)
    try:
        setup, for_answer = json.load(sys.stdin)
        receipt = setup.pop("receipt").encode()
        os.write(1, (readiness := _readiness(setup)) + b"\n")
        if readiness == b"ready" and for_answer:
            send(json.dumps(for_answer).encode())
            receive()
        if readiness == b"ready" and _verdict(setup, _Tester(receive, send)):
            os.write(1, receipt)
    finally:
        os.kill(child, 9)
