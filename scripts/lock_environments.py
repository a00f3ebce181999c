# SPDX-License-Identifier: Apache-2.0
"""Writes the lock files of the RL environments from the NAME.in files beside them.

    python scripts/lock_environments.py [--upgrade] [NAME...]

Needs uv (pip install uv), which reads only metadata. Without --upgrade, a package keeps its version
if that still fits.
"""

import argparse
import subprocess
import tempfile
import tomllib
from pathlib import Path
from typing import Any

LOCKS = Path(__file__).resolve().parent.parent / "python/yeto/environments/locks"
PLATFORM = "x86_64-manylinux_2_35"  # Ubuntu 22.04 and newer.
# verl, and the Outlines that SGLang pins, have no build for a later Python. The argument parser of
# Miles' Megatron fails on 3.14.
PYTHONS = {"miles": "3.12", "verl": "3.12", "sglang": "3.12", "vllm": "3.14"}
NO_WHEEL = "antlr4-python3-runtime"  # It is pure Python, so it needs no compiler.


def resolve(name: str, python: str, preferred: Path) -> list[dict[str, Any]]:
    """The packages of a pylock.toml (PEP 751). `preferred` has the old pins, then the new."""
    command = ["uv", "pip", "compile", f"{name}.in", "--quiet", f"--python-version={python}"]
    command += [f"--python-platform={PLATFORM}", "--only-binary=:all:", f"--no-binary={NO_WHEEL}"]
    if "-r trainer.in" in (LOCKS / f"{name}.in").read_text():
        command += ["--override=trainer-overrides.in"]
    subprocess.run([*command, f"-o{preferred}"], cwd=LOCKS, check=True)
    # Unlike the first format, this one has only the files for this platform.
    command += [f"--constraint={preferred}", "--format=pylock.toml"]
    lock = preferred.with_name("pylock.toml")
    subprocess.run([*command, f"-o{lock}"], cwd=LOCKS, check=True)
    return list(tomllib.loads(lock.read_text())["packages"])


def write_lock(name: str, upgrade: bool) -> None:
    path = LOCKS / f"{name}.txt"
    with tempfile.TemporaryDirectory() as folder:
        preferred = Path(folder) / "preferred.txt"
        if path.exists() and not upgrade:
            preferred.write_text(path.read_text())
        packages = resolve(name, PYTHONS[name], preferred)
    files = {
        f"{one['name']}=={one['version']}": one.get("wheels") or [one["sdist"]] for one in packages
    }
    size = sum(min(file.get("size", 0) for file in choices) for choices in files.values())
    lines = [
        "# SPDX-License-Identifier: Apache-2.0",
        f"# Written by scripts/lock_environments.py from {name}.in, for {PLATFORM}.",
        f"# python: {PYTHONS[name]}",
        f"# download-bytes: {size}",
    ]
    for pin, choices in files.items():
        options = sorted({f"--hash=sha256:{file['hashes']['sha256']}" for file in choices})
        lines.append(" \\\n    ".join([pin, *options]))
    path.write_text("\n".join(lines) + "\n")
    print(f"{path.name}: {len(files)} pins, {size / 1e9:.1f} GB to download")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Writes the lock files of the RL environments.")
    parser.add_argument("names", nargs="*", metavar="NAME", default=list(PYTHONS))
    parser.add_argument("--upgrade", action="store_true", help="take the newest versions that fit")
    arguments = parser.parse_args()
    for one in arguments.names:
        write_lock(one, arguments.upgrade)
