# SPDX-License-Identifier: Apache-2.0
"""Runs a generated Python program in a sandbox, for the reward `code` and for users' rewards."""

from dataclasses import dataclass
from pathlib import Path

from yeto.rl.rewards.isolation import process, run_program, service
from yeto.rl.rewards.isolation.process import observed as observed
from yeto.rl.rewards.isolation.process import observers as observers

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
    core. Raises YetoError if the sandbox or the service of --sandbox-url fails, and never for what
    the program does.
    """
    if not 0 < seconds <= SECONDS_MAX:
        raise ValueError(f"seconds must be above 0 and at most {SECONDS_MAX}, not {seconds}")
    if memory_bytes < _MEMORY_BYTES_MIN:
        raise ValueError(f"memory_bytes must be at least {_MEMORY_BYTES_MIN}, not {memory_bytes}")
    sources = tuple(one.encode(errors="replace").decode() for one in (program, tests))
    script = f"{Path(run_program.__file__).read_text()}\nrun{sources!a}\n"
    run = service.run if service.is_configured() else process.run
    status, has_finished, stdout, stderr = run(script, stdin, seconds, int(memory_bytes))
    ended_early = status == "passed" and tests and not has_finished
    return Result("failed" if ended_early else status, stdout, stderr)


def check_sandbox() -> None:
    """Raises YetoError if this machine cannot run programs, itself or in the service."""
    result = run_python("import math", tests="assert math.isqrt(4) == 2")
    if not result.passed:
        raise (service if service.is_configured() else process).unavailable(
            f"a correct program did not pass: {result.stderr[-300:] or result.status}"
        )
