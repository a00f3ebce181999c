# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.rl.environments NAME...` installs environments ahead of a run. It also works in a
source tree without the native module, as docker/Dockerfile needs."""

import argparse
import sys
from pathlib import Path

from yeto.environments import PACKAGES, build
from yeto.errors import YetoError
from yeto.terminal import show_controls


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m yeto.rl.environments",
        description="Installs environments from their lock files, and prints their interpreters.",
    )
    parser.add_argument("names", nargs="+", choices=PACKAGES)
    searched = f"islands look in $YETO_HOME/environments, the default, and in {build.IN_IMAGES}"
    parser.add_argument("--root", type=Path, default=build.own_root(), help=searched)
    arguments = parser.parse_args()
    try:
        for name in arguments.names:
            print(build.Lock(name, PACKAGES[name].flag).install(arguments.root.absolute()))
    except YetoError as error:
        sys.stderr.write(show_controls(error.text()))
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
