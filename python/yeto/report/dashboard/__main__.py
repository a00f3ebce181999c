# SPDX-License-Identifier: Apache-2.0
"""`yeto dashboard serve` and `export`. The native program checks the command line, finds the run
folders, and starts this module."""

import argparse
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

from yeto.errors import YetoError, install_hint
from yeto.report._output_file import PAGE_MARK, check_output, write_output
from yeto.report.dashboard.export import export_page
from yeto.report.dashboard.native import Native
from yeto.report.dashboard.page import RUNS_MAX
from yeto.terminal import show_controls


def _export(native: Native, folders: Sequence[Path], out: Path) -> None:
    if out.suffix not in (".html", ".htm"):
        raise YetoError("E_USAGE", "--out must end in .html", str(out), "--out run.html")
    if len(folders) > RUNS_MAX:
        raise YetoError("E_USAGE", f"a page shows at most {RUNS_MAX} runs", "--compare")
    check_output(out, PAGE_MARK)
    write_output(out, export_page(native, folders).encode())
    print(show_controls(f"wrote {out}"))


def _serve(native: Native, folder: Path | None, port: int) -> None:
    if find_spec("aiohttp") is None:
        hint = f"{install_hint('dashboard')}; yeto dashboard export works without it"
        raise YetoError("E_SETUP", "the live dashboard needs aiohttp", hint=hint)
    import asyncio

    from yeto.report.dashboard.server import serve

    def announce(address: str) -> None:
        print(address, flush=True)
        if sys.stderr.isatty():
            print("Open this address in a browser. Ctrl-C stops only the page.", file=sys.stderr)

    asyncio.run(serve(native, folder, port, announce))


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m yeto.report.dashboard")
    parser.add_argument("--program", required=True)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument("folders", type=Path, nargs="*")
    arguments = parser.parse_args(argv)
    native = Native(arguments.program)
    try:
        if arguments.out is not None:
            _export(native, arguments.folders, arguments.out)
        else:
            _serve(native, next(iter(arguments.folders), None), arguments.port)
    except YetoError as error:
        sys.stderr.write(show_controls(error.text()))
        return error.exit_code
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
