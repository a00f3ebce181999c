# SPDX-License-Identifier: Apache-2.0
"""How a step of the set-up runs, reports and is remembered.

Each step leaves a stamp: a digest of what it was made from. A step whose stamp still fits is not
done again, so a second start takes about a second.
"""

from __future__ import annotations

import hashlib
import re
import subprocess
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
PYTHON = VENV / "bin" / "python"
STAMPS = VENV / "yeto-stamps"
PROGRESS_SECONDS = 15


class SetupError(Exception):
    """A step failed in a way that the reader can mend; the text says how."""

    def __init__(self, text: str, output: str = "") -> None:
        super().__init__(text)
        self.output = output  # all that the failed command printed


class Reporter:
    """Prints one line per step. Quiet: only steps that do something."""

    def __init__(self, quiet: bool) -> None:
        self.quiet = quiet

    def ready(self, what: str) -> None:
        if not self.quiet:
            print(f"setup: {what}: ready", flush=True)

    def doing(self, what: str) -> None:
        print(f"setup: {what}", flush=True)


def progress_of(output: str) -> str:
    """How far a command is: the last count of pytest, ninja or ctest, or else its last line."""
    if shares := re.findall(r"\[ *(\d+%)\]$", output, re.MULTILINE):
        return f"{shares[-1]} of the tests"
    counts = re.findall(r"^\s*\[?(\d+)/(\d+)(?:\]| Test) ", output, re.MULTILINE)
    if counts:
        return f"{counts[-1][0]} of {counts[-1][1]} steps"
    lines = [line.strip() for line in output.splitlines() if line.strip() and "WARNING" not in line]
    return lines[-1][:80] if lines else ""


def run(command: list[str], what: str, env: dict[str, str] | None = None) -> None:
    """Runs a command and shows its progress. Its whole output is shown only if it fails."""
    begin = time.monotonic()
    with tempfile.NamedTemporaryFile() as log, subprocess.Popen(
        command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT
    ) as process:  # fmt: skip
        while process.poll() is None:
            try:
                process.wait(PROGRESS_SECONDS)
            except subprocess.TimeoutExpired:
                progress = progress_of(Path(log.name).read_text(errors="replace"))
                print(f"setup: {what}, {time.monotonic() - begin:.0f} s: {progress}", flush=True)
        output = Path(log.name).read_text(errors="replace")
    if process.returncode != 0:
        tail = "\n".join(output.splitlines()[-60:])
        text = f"{what} failed (exit {process.returncode}): {' '.join(command)}\n{tail}"
        raise SetupError(text, output)


def digest_of(parts: list[str]) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def digest_of_files(names: list[str]) -> str:
    """SHA-256 over the paths and contents of the files under the given names, tests left out."""
    total = hashlib.sha256()
    for name in names:
        top = ROOT / name
        files = [top] if top.is_file() else sorted(p for p in top.rglob("*") if p.is_file())
        for path in files:
            relative = path.relative_to(ROOT).as_posix()
            if "__pycache__" in relative or relative.endswith(("_test.cc", "_fuzz.cc")):
                continue
            if relative.endswith("README.md") and relative != "README.md":
                continue
            total.update(relative.encode() + b"\0" + hashlib.sha256(path.read_bytes()).digest())
    return total.hexdigest()


def stamp_fits(name: str, digest: str) -> bool:
    path = STAMPS / name
    return path.is_file() and path.read_text() == digest


def write_stamp(name: str, digest: str) -> None:
    STAMPS.mkdir(parents=True, exist_ok=True)
    temporary = STAMPS / f".{name}.new"
    temporary.write_text(digest)
    temporary.replace(STAMPS / name)
