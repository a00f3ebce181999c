# SPDX-License-Identifier: Apache-2.0
"""Finds and runs the programs of llama.cpp."""

import ctypes
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from yeto.errors import YetoError, install_hint

_CONVERTER = "convert_hf_to_gguf.py"
_CLONE = "git clone --depth 1 https://github.com/ggml-org/llama.cpp ~/llama.cpp"
_INSTALL = "brew install llama.cpp, or conda install -c conda-forge llama.cpp, or build the clone"
_LAYOUTS = ("", "bin", "build/bin", "libexec")
_CAUSE = re.compile(r"error loading|failed to quantize:|GGML_ASSERT|what\(\):")
_PR_SET_PDEATHSIG = 1


@dataclass(frozen=True)
class Tools:
    """Paths. The converter may come from a checkout, and the programs from a package."""

    python: str
    converter: str
    quantize: str
    tokenize: str
    server: str


def find_tools(given: str) -> Tools:
    """`given` is the value of --llama-cpp. Raises E_SETUP with the way to get what is missing."""
    names = (_CONVERTER, "llama-quantize", "llama-tokenize", "llama-server")
    folders = _on_path() + _inside(Path.home() / "llama.cpp")
    if named := given or os.environ.get("YETO_LLAMA_CPP"):
        own = _inside(Path(named).expanduser().absolute())
        if not any(_find(name, own) for name in names):
            where = "--llama-cpp" if given else "YETO_LLAMA_CPP"
            hint = f"name the directory that has {_CONVERTER}, or bin/llama-server"
            raise YetoError("E_SETUP", f"there is no llama.cpp in {named}", where, hint)
        folders = own + folders
    found = {name: _find(name, folders) for name in names}
    converter, *programs = found.values()
    if missing := [name for name in names if not found[name]]:
        hints = []
        if not converter:
            hints.append(f"get the converter with: {_CLONE}")
        if not all(programs):
            hints.append(f"get the programs with: {_INSTALL}")
        hints.append("if you have them, put the programs on PATH and pass the clone as --llama-cpp")
        what = f"--gguf needs llama.cpp, but cannot find {', '.join(missing)}"
        raise YetoError("E_SETUP", what, hint="; ".join(hints))
    return Tools(_python_for(Path(converter)), converter, *programs)


def _inside(root: Path) -> list[Path]:
    return [root / layout for layout in _LAYOUTS]


def _on_path() -> list[Path]:
    """PATH, and the installation or checkout that its llama-server belongs to."""
    folders = [Path(name) for name in os.get_exec_path() if os.path.isabs(name)]
    if server := _find("llama-server", folders):
        for root in Path(server).resolve().parents[:3]:
            folders += _inside(root)
    return folders


def _find(name: str, folders: list[Path]) -> str:
    return next((str(folder / name) for folder in folders if os.path.isfile(folder / name)), "")


def _python_for(converter: Path) -> str:
    """The first Python in which the converter starts."""
    if named := os.environ.get("YETO_LLAMA_CPP_PYTHON"):
        candidates = [named]
    else:
        own = [str(converter.parent / name / "bin/python") for name in (".venv", "venv")]
        candidates = [*filter(shutil.which, own), sys.executable]
    for python in candidates:
        try:
            run(python, "-c", "import sentencepiece")  # The converter imports it only late.
            run(python, converter, "--help")
            return python
        except ToolError as error:
            reason = str(error)
    hint = (
        f"run {install_hint('gguf')}, or set YETO_LLAMA_CPP_PYTHON to a Python that has llama.cpp's"
        " requirements. If gguf or conversion is missing, name a whole checkout with --llama-cpp"
    )
    what = f"llama.cpp's converter does not start in {python}: {reason}"
    raise YetoError("E_SETUP", what, str(converter), hint)


class ToolError(Exception):
    """A program failed. The text is the line of its output that most likely says why."""

    def __init__(self, output: str) -> None:
        self.output = output
        lines = output.strip().splitlines() or ["it ended without a message"]
        causes = [one for one in lines if _CAUSE.search(one)]
        super().__init__(causes[0] if causes else lines[-1])


def start(*words: str | Path, output: int | IO[str], **variables: str) -> "subprocess.Popen[str]":
    """LLAMA_ARG_* variables are dropped, since they could name another model or template."""
    inherited = {key: text for key, text in os.environ.items() if not key.startswith("LLAMA_ARG_")}
    try:
        return subprocess.Popen(
            words,
            env=inherited | variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            text=True,
            errors="replace",
            preexec_fn=_end_with_parent,
        )
    except OSError as error:
        raise ToolError(str(error)) from None


def _end_with_parent() -> None:
    """An interrupted `yeto merge` kills this helper, which then cannot clean up."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def run(*words: str | Path) -> str:
    """The program's stdout. Raises ToolError."""
    with start(*words, output=subprocess.PIPE) as process:
        output, messages = process.communicate()
    if process.returncode == -signal.SIGKILL:
        raise ToolError("it was killed, probably because it ran out of memory")
    if process.returncode != 0:
        raise ToolError(output + messages)
    return output
