# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.text COMMAND …`: the processes that the native program starts for rows."""

import importlib
import sys

# Imported only when asked for: each needs packages that the others do not.
COMMANDS = {
    "columns": "yeto.text.columns",
    "tables": "yeto.text.tables",
    "worker": "yeto.text.worker",
}


def main(arguments: list[str]) -> int:
    if not arguments or arguments[0] not in COMMANDS:
        names = ", ".join(sorted(COMMANDS))
        sys.stderr.write(f"usage: python -m yeto.text COMMAND …, one of: {names}\n")
        return 64
    return importlib.import_module(COMMANDS[arguments[0]]).main(arguments[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
