# SPDX-License-Identifier: Apache-2.0
"""Runs the checks of .clang-tidy on every C++ file that clang_tidy_exempt.txt does not list.

    python scripts/clang_tidy.py [FILE …]     only the groups of these files

The files of one folder are checked together, as they are compiled. A group that has passed is not
checked again until it, a header it includes, the checks or clang-tidy change.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import setup
import tidy

ROOT = setup.ROOT
BUILD = ROOT / "build" / "separate"
PASSED = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "yeto" / "clang-tidy"


def new_files() -> list[str]:
    exempt = set((ROOT / "scripts" / "clang_tidy_exempt.txt").read_text().splitlines())
    return [n for n in tidy.tracked(ROOT) if n.endswith((".cc", ".h")) and n not in exempt]


def groups_of(names: list[str]) -> dict[str, list[str]]:
    """Files that can share a translation unit, by the name of that unit."""
    groups = defaultdict(list)
    for name in names:
        group = str(Path(name).parent)
        if name.endswith(("_test.cc", "_testing.h")):
            group += "/tests"
        elif name.endswith("_fuzz.cc") or group == "bench":  # each is a program
            group = name
        groups[group].append(name)
    return groups


def compile_command(names: list[str], commands: dict[Path, str]) -> list[str]:
    """The compiler and flags of the first of these files, or of its nearest compiled neighbour."""
    first = ROOT / min(names, key=lambda name: ROOT / name not in commands)
    in_tests = first.name.endswith(("_test.cc", "_testing.h"))
    nearest = max(commands, key=lambda path: (
        path == first,
        len(Path(os.path.commonpath([path.parent, first.parent])).parts),
        path.name.endswith("_test.cc") == in_tests,
    ))  # fmt: skip
    words = shlex.split(commands[nearest])
    return [word for word in words[: words.index("-o")] if word != "-Werror"]


def findings(program: str, unit: Path, names: list[str], command: list[str]) -> str:
    """What clang-tidy says about the named files, which are included by `unit`."""
    unit.write_text("".join(f'#include "{ROOT / name}"\n' for name in names))
    # With comments, because NOLINT is one.
    text = subprocess.run([*command, "-E", "-C", "-P", unit], capture_output=True, check=False)
    version = subprocess.run([program, "--version"], capture_output=True, check=True).stdout
    config = ROOT / ".clang-tidy"
    source = text.stdout.replace(bytes(ROOT), b"")
    key = hashlib.sha256(version + config.read_bytes() + " ".join(names).encode() + source)
    stamp = PASSED / key.hexdigest()
    if text.returncode == 0 and stamp.exists():
        return ""
    only = f"--header-filter=/({'|'.join(map(re.escape, names))})$"
    done = subprocess.run(
        [program, "--quiet", f"--config-file={config}", only, unit, "--", *command[1:]],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    if done.returncode != 0:
        return done.stdout + done.stderr
    PASSED.mkdir(parents=True, exist_ok=True)
    stamp.touch()
    return ""


def find_program() -> str | None:
    """From version 21 on, it skips the system's headers, and so takes less than half the time."""
    names = [f"clang-tidy{version}" for version in ("-22", "-21", "-20", "-19", "")]
    return next(filter(shutil.which, names), None)


def main() -> int:
    program = find_program()
    if program is None:
        print("clang-tidy was not found; `scripts/setup check` installs it")
        return 1
    setup.run(["cmake", "--preset", "separate"], "configuring", setup.build_environment())
    entries = json.loads((BUILD / "compile_commands.json").read_text())
    commands = {Path(entry["file"]): entry["command"] for entry in entries}

    def check(group: str, names: list[str]) -> bool:
        unit = BUILD / f"tidy_{group.replace('/', '_')}.cc"
        said = findings(program, unit, names, compile_command(names, commands))
        print(f"{said}lint: clang-tidy {group}: {'FAILED' if said else 'ok'}", flush=True)
        return not said

    groups = groups_of(new_files())
    if chosen := set(sys.argv[1:]):
        groups = {group: names for group, names in groups.items() if chosen.intersection(names)}
    with ThreadPoolExecutor(max_workers=os.cpu_count()) as pool:
        return 0 if all(list(pool.map(check, groups, groups.values()))) else 1


if __name__ == "__main__":
    sys.exit(main())
