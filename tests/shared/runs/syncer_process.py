# SPDX-License-Identifier: Apache-2.0
"""`yeto syncer` as a child process."""

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

WAIT_S = 300.0


def until(condition: Callable[[], Any], what: str) -> Any:
    limit = time.monotonic() + WAIT_S
    while time.monotonic() < limit:
        if value := condition():
            return value
        time.sleep(0.02)
    raise AssertionError(f"{what} did not happen within {WAIT_S} s")


class Syncer:
    """The executable in a folder of its own, with a token file."""

    def __init__(self, folder: Path) -> None:
        program = os.environ.get("YETO_BIN")
        assert program, "YETO_BIN must name the yeto executable (a build has it in apps/yeto/)"
        self.program = str(Path(program).resolve())
        self.folder = folder
        self.token = folder / "run.token"
        self.write_token("5a" * 32 + "\n")
        self.process: subprocess.Popen[str] | None = None

    def write_token(self, text: str, mode: int = 0o600) -> None:
        self.token.write_text(text)
        self.token.chmod(mode)

    def call(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.program, *arguments],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )

    def flags(self, **changes: str | None) -> list[str]:
        values: dict[str, str | None] = {
            "bind": "127.0.0.1:0",
            "run-id": "r1",
            "learners": "2",
            "token-file": "run.token",
            "checkpoint": "checkpoint",
            "endpoint": "endpoint.json",
            "status": "status.json",
            "tape": "tape.jsonl",
        }
        values.update({name.replace("_", "-"): value for name, value in changes.items()})
        return [f"--{name}={value}" for name, value in values.items() if value is not None]

    def refused(self, *extra: str, **changes: str | None) -> tuple[int, str]:
        done = self.call("syncer", *self.flags(**changes), *extra)
        assert done.stdout == ""
        return done.returncode, done.stderr

    def start(self, *extra: str, **changes: str | None) -> None:
        (self.folder / "endpoint.json").unlink(missing_ok=True)
        with (self.folder / "log").open("w") as log:
            self.process = subprocess.Popen(
                [self.program, "syncer", *self.flags(**changes), *extra],
                cwd=self.folder,
                stderr=log,
                text=True,
            )
        until((self.folder / "endpoint.json").exists, "listening")
        if "status" not in changes:  # it comes later, as do the first lines of the log
            status, pid = self.folder / "status.json", self.process.pid
            until(lambda: status.exists() and self.json(status.name)["pid"] == pid, "its status")

    def wait(self) -> int:
        assert self.process is not None
        return self.process.wait(timeout=WAIT_S)

    def finish(self, *extra: str) -> subprocess.CompletedProcess[str]:
        return self.call("_finish", "--endpoint=endpoint.json", "--token-file=run.token", *extra)

    def json(self, name: str) -> Any:
        return json.loads((self.folder / name).read_text())

    def tape(self) -> list[Any]:
        return [
            json.loads(line) for line in (self.folder / "tape.jsonl").read_text().split("\n")[:-1]
        ]

    def log(self) -> str:
        return (self.folder / "log").read_text()
