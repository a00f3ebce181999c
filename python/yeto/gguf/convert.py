# SPDX-License-Identifier: Apache-2.0
"""Runs llama.cpp's converter and quantizer."""

import json
import re
import shlex
from pathlib import Path

from yeto.errors import YetoError
from yeto.gguf.request import Request
from yeto.gguf.tools import ToolError, Tools, run

_CONVERTER_BITS = {"f32": 32, "f16": 16, "bf16": 16, "q8_0": 9}  # It writes these types itself.
_NEEDS_IMATRIX = ("iq1_", "iq2_", "iq3_x", "q2_k_s")


def check_type(name: str, tools: Tools) -> None:
    """The user's quantizer says which types there are."""
    try:
        usage = run(tools.quantize, "--help")
    except ToolError as error:  # It exits with 1 after its help.
        usage = error.output
    types = re.findall(r"^ *\d+ +or +(\w+) *:", usage.lower(), re.MULTILINE)
    if not types:
        what = f"llama-quantize does not start: {ToolError(usage)}"
        raise YetoError("E_SETUP", what, tools.quantize, "install or build llama.cpp again")
    if name not in types:
        usable = sorted(one for one in types if not one.startswith(_NEEDS_IMATRIX))
        hint = f"use one of {', '.join(usable)}"
        raise YetoError("E_TYPE", f"llama.cpp has no type {name!r}", "--gguf", hint)
    if name.startswith(_NEEDS_IMATRIX):
        hint = "use --gguf bf16, and then run llama-imatrix and llama-quantize --imatrix"
        raise YetoError("E_TYPE", f"{name} needs an importance matrix", "--gguf", hint)


def is_low_bit(name: str) -> bool:
    return name not in _CONVERTER_BITS


def peak_bytes(request: Request) -> int:
    """An estimate. The quantizer reads an unquantized file, and keeps some tensors at 8 bits."""
    if is_low_bit(request.type):
        return request.merged_bytes + request.parameters
    return request.parameters * _CONVERTER_BITS[request.type] // 8


def write_model(request: Request, tools: Tools, file: Path) -> None:
    """Raises ToolError."""
    if not is_low_bit(request.type):
        _convert(Path(request.merged), tools, file, request.type)
        return
    unquantized = file.with_name("unquantized.gguf")
    _convert(Path(request.merged), tools, unquantized, request.merged_dtype.replace("fp", "f"))
    run(tools.quantize, unquantized, file, request.type)
    unquantized.unlink()


def write_projector(source: Path, tools: Tools, file: Path) -> str:
    """Converts the vision tower if llama.cpp can. Returns a note for the user."""
    try:
        _convert(source, tools, file, "f16", "--mmproj")
    except ToolError as error:
        file.unlink(missing_ok=True)
        return f"the GGUF model takes only text: llama.cpp cannot convert its vision part ({error})"
    return "llama-server takes images with --mmproj; the Modelfile covers only text"


def _convert(source: Path, tools: Tools, file: Path, outtype: str, *flags: str) -> None:
    output = [f"--outfile={file}", f"--outtype={outtype}"]
    run(tools.python, tools.converter, source.absolute(), *output, *flags)


def added_bos(tools: Tools, file: Path) -> list[int]:
    """The IDs that llama.cpp and Ollama put before every prompt. Raises ToolError."""
    return list(json.loads(run(tools.tokenize, "-m", file, "--ids", "-p", "")))


def conversion_error(request: Request, tools: Tools, error: ToolError) -> YetoError:
    if unsupported := re.search(r"Model (\w+) is not supported", error.output):
        what = f"this llama.cpp does not support the architecture {unsupported[1]}"
    elif "pre-tokenizer was not recognized" in str(error):
        what = "this llama.cpp does not support the model's tokenizer"
    else:
        what = f"llama.cpp could not convert the model: {error}"
    retry = ["yeto", "merge", request.merged, "--out", "NEW", "--gguf", request.type]
    hint = (
        f"the merged model in {request.merged} is complete: serve it with another program, "
        f"or update llama.cpp and run {shlex.join(retry)}"
    )
    return YetoError("E_MODEL", what, tools.converter, hint)
