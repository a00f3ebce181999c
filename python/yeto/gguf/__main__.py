# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.gguf CALL` answers one JSON-RPC call of src/yeto/adapter/gguf.cc.

`plan` comes before the merge, `write` fills a draft folder, and `check` runs once that is in place.
Each returns the parameters of the next.
"""

import json
import signal
import sys
import warnings
from dataclasses import asdict
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from yeto.bridge import rpc
from yeto.errors import YetoError, install_hint
from yeto.gguf import convert
from yeto.gguf.report import Report
from yeto.gguf.request import Request
from yeto.gguf.tools import ToolError, Tools, find_tools

Json = dict[str, Any]


def plan(request: Json) -> Json:
    job = Request(**request | {"type": request["type"].lower()})
    packages = ["tokenizers", "jinja2", "numpy"]
    if job.prompts:
        packages += ["torch", "transformers", "peft"]
    if missing := [name for name in packages if not find_spec(name)]:
        what = f"--gguf needs these packages: {', '.join(missing)}"
        raise YetoError("E_SETUP", what, hint=install_hint("gguf"))
    tools = find_tools(job.llama_cpp)
    convert.check_type(job.type, tools)
    report = Report(job.type, str(job.model), str(job.modelfile), tools.converter)
    parameters = {"request": asdict(job), "tools": asdict(tools), "report": asdict(report)}
    return {"plan": parameters, "bytes": convert.peak_bytes(job), **_reply(report)}


def write(request: Json, tools: Json, report: Json, draft: str) -> Json:
    written = Report(**report)
    print(f"converting to GGUF with {written.converter}", file=sys.stderr)
    _write_files(Request(**request), Tools(**tools), written, Path(draft))
    return {"request": request, "report": asdict(written)}


def check(request: Json, report: Json) -> Json:
    from yeto.gguf.check import check_model

    job = Request(**request)
    checked = Report(**report)
    if job.prompts:
        print("comparing the GGUF file with the trained model", file=sys.stderr)
        checked.check = check_model(job, checked)
    return _reply(checked)


def _write_files(request: Request, tools: Tools, report: Report, draft: Path) -> None:
    # These need the packages that `plan` looks for.
    from yeto.gguf import images
    from yeto.gguf.chat import template_kwargs
    from yeto.gguf.modelfile import modelfile
    from yeto.rl.prompts.chat import ChatTokenizer
    from yeto.text.tokenizer import optional_json

    file = draft / request.model.name
    try:
        convert.write_model(request, tools, file)
        bos = convert.added_bos(tools, file)
    except ToolError as error:
        raise convert.conversion_error(request, tools, error) from None
    report.bytes = file.stat().st_size
    report.server_command = [tools.server, "-m", report.file, "--jinja"]

    chat = ChatTokenizer(request.merged)
    generation = optional_json(Path(request.merged, "generation_config.json"))
    seq_len = int(request.recipe.get("seq_len", 0))
    bos_text = chat.decode(bos, special=True)
    text, report.notes = modelfile(file.name, chat, bos_text, generation, seq_len)
    (draft / request.modelfile.name).write_text(text, encoding="utf-8")
    if kwargs := template_kwargs(chat):
        report.server_command += ["--chat-template-kwargs", json.dumps(kwargs)]

    if optional_json(Path(request.merged, "config.json")).get("vision_config"):
        projector = draft / request.projector.name
        merged = Path(request.merged).absolute()
        with images.projector_source(merged) as source:
            report.notes.append(convert.write_projector(source, tools, projector))
        if projector.exists():
            report.projector = str(request.projector)
            report.server_command += ["--mmproj", report.projector, *images.server_flags(merged)]


def _reply(report: Report) -> Json:
    return {"report": asdict(report), "text": report.text()}


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # The executable reports an interruption.
    warnings.simplefilter("ignore", FutureWarning)  # Those between PEFT and Transformers.
    methods: dict[str, rpc.Method] = {"plan": plan, "write": write, "check": check}
    with rpc.take_stdout() as replies:
        replies.write(json.dumps(rpc.answer(lambda: methods, sys.argv[1].encode())).encode())
