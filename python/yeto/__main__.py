# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto …` is the native `yeto` command: it replaces this process by it."""

import os
import sys

from yeto.executable import find_executable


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
