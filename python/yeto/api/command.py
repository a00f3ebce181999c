# SPDX-License-Identifier: Apache-2.0
"""Runs the executable, and turns its errors into exceptions."""

import codecs
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from yeto.api.arguments import arguments
from yeto.errors import YetoError
from yeto.executable import find_executable
from yeto.terminal import show_controls

Json = dict[str, Any]


def program() -> str:
    if (found := find_executable()) is None:
        raise YetoError("E_SETUP", "the yeto executable is missing", hint="install Yeto again")
    return str(found)


def environment() -> dict[str, str]:
    """A notebook's Python need not be the one on PATH."""
    return {"YETO_PYTHON": sys.executable, **os.environ}


@contextmanager
def explained() -> Iterator[None]:
    """Makes the traceback of a YetoError show its place and hint."""
    try:
        yield
    except YetoError as error:
        own = [f"{key}: {text}" for key in ("where", "hint") if (text := getattr(error, key))]
        error.__notes__ = list(dict.fromkeys([*own, *getattr(error, "__notes__", ())]))
        raise


@explained()
def call(command: str, flags: Mapping[str, object], *names: str) -> Any:
    """What the command prints with `-o json`. Its messages go to `sys.stderr`."""
    flags, env = dict(flags), environment()
    if command in ("launch", "shape") and (target := flags.pop("notify", None)) is not None:
        env["YETO_NOTIFY"] = str(target or "off")  # A webhook's URL is a secret.
    code, output = _run([program(), command, *names, "-o", "json", *arguments(command, flags)], env)
    if code == 0 and not output:
        raise YetoError("E_CONFIRM", f"yeto {command} was declined")
    try:
        answer = json.loads(output)
    except ValueError:
        what = f"yeto {command} exited with {code}"
        raise YetoError("E_IO", what, hint="see its messages above") from None
    if isinstance(answer, dict) and (errors := answer.get("errors") or answer.get("refusals")):
        raise error_of(errors, code)
    if code and command == "merge":  # It prints its report also if --check fails.
        what = f"the merged model does not behave like base model plus adapter: {answer['check']}"
        raise YetoError("E_MODEL", what, answer["folder"], "see the messages above")
    if code and command != "shape":  # That plan says that it misses the wanted tokens.
        raise YetoError("E_IO", f"yeto {command} exited with {code}: {answer}", exit_code=code)
    return answer


def error_of(errors: list[Json], exit_code: int) -> YetoError:
    """The first error of a yeto.error/1 report. A traceback shows the others too."""
    found = []
    for one in errors:
        what, why, where = one["what"], one["why"] or "", one.get("where") or {}
        place = f"{where['file']}:{where['line']}" if "file" in where else ""
        if one.get("why_is_place") and not place:
            place = why.removeprefix("at ")
        elif why:
            what += f": {why}"
        what, place, hint = map(show_controls, [what, place, "; ".join(one["hint"])])
        found.append(YetoError(one["code"], what, place, hint, exit_code))
    found[0].__notes__ = [other.text().rstrip() for other in found[1:]]
    return found[0]


def _run(words: list[str], env: dict[str, str]) -> tuple[int, bytes]:
    """The output goes through files. A broken pipe would end a launch that has rented a machine
    before it has started the run or given the machine back."""
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as messages:
        try:
            child = subprocess.Popen(words, stdout=output, stderr=messages, env=env)
        except (OSError, ValueError) as error:
            raise YetoError("E_USAGE", f"cannot run yeto {words[1]}: {error}") from None
        shown, decoder = 0, codecs.getincrementaldecoder("utf-8")("replace")

        def relay() -> None:
            nonlocal shown
            while child.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    child.wait(0.2)
                while new := os.pread(messages.fileno(), 1 << 16, shown):
                    shown += len(new)
                    print(decoder.decode(new), end="", file=sys.stderr, flush=True)

        try:
            relay()
        except KeyboardInterrupt:
            child.send_signal(signal.SIGINT)
            relay()
            raise
        output.seek(0)
        return child.returncode, output.read()
