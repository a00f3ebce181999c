# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto …` is the native `yeto` command: it replaces this process by it."""

import os
import shutil
import sys
import sysconfig
from pathlib import Path


def find_executable() -> Path | None:
    """The native executable: next to this interpreter, in the user's scheme, or on PATH."""
    schemes = [sysconfig.get_path("scripts")]
    user_scheme = sysconfig.get_preferred_scheme("user")
    schemes.append(sysconfig.get_path("scripts", scheme=user_scheme))
    # `pip install --target DIR` puts scripts into DIR/bin, beside the package itself.
    schemes.append(str(Path(__file__).resolve().parent.parent / "bin"))
    for folder in schemes:
        candidate = Path(folder) / "yeto"
        if candidate.is_file() and os.access(candidate, os.X_OK):
            return candidate
    found = shutil.which("yeto")
    return Path(found) if found else None


def run(name: str) -> int:
    """Replaces this process by the native program, called by that name."""
    executable = find_executable()
    if executable is None:
        sys.stderr.write(
            "error[E_NOT_FOUND]: the native yeto executable was not found\n"
            "  where: the scripts folder of this Python and PATH\n"
            "  hint: install the wheel, or put the folder of a CMake build on PATH\n"
        )
        return 66
    os.execv(executable, [name or str(executable), *sys.argv[1:]])


def main() -> int:
    return run("")


def export() -> int:
    return run("yeto-export")


def rl_export() -> int:
    return run("yeto-rl-export")


def diffusion_export() -> int:
    return run("yeto-diffusion-export")


def diffusion_sample() -> int:
    return run("yeto-diffusion-sample")


def rl_ssh() -> int:
    return run("yeto-rl-ssh")


def stage1() -> int:
    return run("yeto-stage1")


def codex_traces() -> int:
    return run("yeto-codex-traces")


if __name__ == "__main__":
    sys.exit(main())
