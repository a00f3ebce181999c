# SPDX-License-Identifier: Apache-2.0
"""The child processes of the benchmark: arms, and writers of models."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from bench.gpu.arm import Arm, Result, Signal

_ENDING_S = 15


class Child:
    """`python -m bench.gpu.MODULE ARGUMENTS` in a process group of its own."""

    def __init__(
        self, words: Sequence[object], log: Path, folder: Path, environment: Mapping[str, str]
    ) -> None:
        module, *arguments = map(str, words)
        with log.open("w") as file:
            self._process = subprocess.Popen(
                [sys.executable, "-m", f"bench.gpu.{module}", *arguments], cwd=folder,
                env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file,
                start_new_session=True,
            )  # fmt: skip
        self._is_stopped = False

    @property
    def exit_code(self) -> int | None:
        return self._process.poll()

    def ask_to_stop(self) -> None:
        self._process.terminate()

    def stop(self) -> None:
        """Also ends what it has left behind, such as compiler processes."""
        if self._is_stopped:
            return
        self.ask_to_stop()
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(_ENDING_S)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._is_stopped = True


class ArmProcess(Child):
    def __init__(self, arm: Arm, environment: Mapping[str, str]) -> None:
        self.arm = arm
        Path(arm.out).mkdir(parents=True, exist_ok=True)
        for old in Path(arm.out).glob(f"{arm.name}.*"):
            old.unlink()
        module = "yeto_arm" if arm.name == "yeto" else "rival_arm"
        super().__init__([module, arm.write()], arm.output("log"), Path(arm.work), environment)

    def has_reached(self, signal: Signal) -> bool:
        return self.arm.has(signal) or self.exit_code is not None

    def finish(self) -> Result:
        """Stops it if it still runs."""
        code = self.exit_code
        self.stop()
        result = Result.of(self.arm)
        if result.error == Result.error:
            result.error = "it ran out of time" if code is None else f"it ended with {code}"
            result.save(self.arm)
        shutil.rmtree(self.arm.work, ignore_errors=True)
        return result
