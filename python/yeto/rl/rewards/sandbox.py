# SPDX-License-Identifier: Apache-2.0
"""Runs a generated Python program in a sandbox, for the reward `code` and for users' rewards."""

import os
from dataclasses import dataclass
from pathlib import Path

from yeto.rl.rewards._isolation import process, run_program
from yeto.rl.rewards._isolation.process import observed as observed
from yeto.rl.rewards._isolation.process import observers as observers

DEFAULT_SECONDS = 10.0
SECONDS_MAX = 3600
_MEMORY_BYTES_MIN = 32 << 20


@dataclass(frozen=True)
class Result:
    status: str  # "passed", "failed", or the exceeded limit: "time", "output", "files", "threads".
    stdout: str
    stderr: str

    @property
    def passed(self) -> bool:
        return self.status == "passed"


def run_python(
    program: str,
    *,
    tests: str = "",
    stdin: str = "",
    seconds: float = DEFAULT_SECONDS,
    memory_bytes: int = process.DEFAULT_MEMORY_BYTES,
) -> Result:
    """Runs the source `program`, and then the source `tests` in its namespace. It has passed if the
    tests ran to their end and the exit code is 0. Thread-safe.

    `seconds` counts the time in which it computes or sleeps, but not that in which it waits for a
    core. Raises YetoError (E_SETUP) if the sandbox fails, and never for what the program does.
    """
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(f"seconds must be above 0 and at most {SECONDS_MAX}, not {seconds}")
    if memory_bytes < _MEMORY_BYTES_MIN:
        raise ValueError(f"memory_bytes must be at least {_MEMORY_BYTES_MIN}, not {memory_bytes}")
    receipt = os.urandom(16).hex().encode()  # It comes back only after the last test.
    sources = tuple(one.encode(errors="replace").decode() for one in (program, tests))
    runner = Path(run_program.__file__).read_text()
    script = f"{runner}\nrun(*eval(receive()))\nsend({receipt!r})\n"
    with process.start(script, seconds=seconds, memory_bytes=memory_bytes) as child:
        child.reset_streams(stdin)
        try:
            has_finished = child.ask(repr(sources).encode(), seconds) == receipt
            status = child.wait()
        except process.Ended as ended:
            has_finished, status = False, ended.status
        stdout, stderr = child.output()
    ended_early = status == "passed" and tests and not has_finished
    return Result("failed" if ended_early else status, stdout, stderr)


def check_sandbox() -> None:
    """Raises YetoError (E_SETUP) if this machine cannot run programs in the sandbox."""
    result = run_python("import math", tests="assert math.isqrt(4) == 2")
    if not result.passed:
        raise process.unavailable(
            f"a correct program did not pass: {result.stderr[-300:] or result.status}"
        )
