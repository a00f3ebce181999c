# SPDX-License-Identifier: Apache-2.0
"""Installs and starts each program, with only loopback, and asks it for greedy answers."""

import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from shared.engine_envs import (
    LISTS,
    LOOPBACK_ONLY,
    conda_programs,
    engine_python,
    install,
    llama_cpp_converter,
)
from shared.serving import ask_server, ask_transformers
from shared.warm_start import python_path

Questions = Sequence[list[dict]]
Tools = list[dict] | None


@dataclass(frozen=True)
class Reply:
    text: str
    prompt_tokens: int
    stopped: bool
    calls: list = field(default_factory=list)  # The name and the arguments of each.


def isolated(*command: object, code: int = 0, **variables: object) -> str:
    """The command's stdout."""
    env = os.environ | {"HF_HUB_OFFLINE": "1"} | {key: str(one) for key, one in variables.items()}
    env.pop("TRITON_INTERPRET", None)
    words = [*LOOPBACK_ONLY, *map(str, command)]
    done = subprocess.run(words, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, f"{command}\n{done.stdout[-6000:]}\n{done.stderr[-6000:]}"
    return done.stdout


def train(base: Path, data: Path, out: Path, *flags: str) -> Path:
    job = [f"--model={base}", f"--data={data}", f"--output={out}", f"--name={out.name}", *flags]
    command = [os.environ["YETO_BIN"], "launch", "--gpu=local:1xcpu", "--wait", *job]
    isolated(*command, YETO_HOME=out.parent / "home")
    return out


def llama_cpp_variables() -> dict[str, str]:
    """Of a user who has conda's programs on PATH, and a checkout for the converter."""
    path = f"{os.environ['PATH']}:{conda_programs('llama.cpp')}"
    return {"PATH": path, "YETO_LLAMA_CPP": str(llama_cpp_converter())}


def path_with_server_flags(folder, flags):
    """A PATH whose llama-server gets more flags."""
    server = folder / "llama-server"
    real = conda_programs("llama.cpp") / server.name
    server.write_text(f'#!/bin/sh\nexec {real} "$@" {flags}\n')
    server.chmod(0o755)
    return f"{folder}:{llama_cpp_variables()['PATH']}"


def merge(source: Path, out: Path, *flags: str, code: int = 0, **variables: object) -> dict:
    """The report, or with `code` the error."""
    command = [os.environ["YETO_BIN"], "merge", source, f"--out={out}", *flags, "-o", "json"]
    report = json.loads(isolated(*command, code=code, **llama_cpp_variables() | variables))
    return report["errors"][0] if code else report


@dataclass(frozen=True)
class Served:
    """A merged model with the `gguf` part of its report, or a base model with an adapter."""

    model: Path
    gguf: dict | None = None
    adapter: Path | None = None

    @cached_property
    def converted(self) -> dict:
        """Yeto writes no GGUF adapters, but llama.cpp's own script must be able to."""
        if self.gguf:
            return self.gguf
        folder = Path(tempfile.mkdtemp(dir=self.adapter.parent))
        gguf = merge(self.model, folder / "base", "--gguf=f16", "--gguf-check=0")["gguf"]
        lora = folder / "adapter.gguf"
        script = llama_cpp_converter() / "convert_lora_to_gguf.py"
        isolated(sys.executable, script, self.adapter, f"--base={self.model}", f"--outfile={lora}")
        gguf["server_command"] += ["--lora", lora]
        with open(gguf["modelfile"], "a") as modelfile:
            modelfile.write(f"ADAPTER {lora}\n")
        return gguf


def _run_job(python: str, script: str, job: dict, **variables: object) -> list:
    with tempfile.TemporaryDirectory() as home:
        files = Path(home, "job.json"), Path(home, "replies.json")
        files[0].write_text(json.dumps(job, default=str))
        isolated(python, script, *files, HOME=home, **variables)
        return json.loads(files[1].read_text())


def _max_tokens(tools: Tools) -> int:
    return 96 if tools else 12


def _requests(model: str, questions: Questions, tools: Tools) -> list[dict]:
    greedy = {"model": model, "temperature": 0, "max_tokens": _max_tokens(tools)}
    if tools:
        greedy["tools"] = tools
    return [greedy | {"messages": messages} for messages in questions]


def _replies(responses: list[dict]) -> list[Reply]:
    replies = []
    for response in responses:
        (choice,) = response["choices"]
        stopped = choice["finish_reason"] in ("stop", "tool_calls")
        text = choice["message"]["content"] or ""
        functions = [call["function"] for call in choice["message"].get("tool_calls") or ()]
        calls = [(one["name"], json.loads(one["arguments"])) for one in functions]
        replies.append(Reply(text, response["usage"]["prompt_tokens"], stopped, calls))
    return replies


def _serve(
    command: list,
    requests: list[dict],
    setup: Sequence = (),
    front: Sequence = (),
    **variables: object,
) -> list:
    job = {"command": command, "setup": setup, "front": front, "requests": requests}
    return _run_job(sys.executable, ask_server.__file__, job, **variables)


def run_with_server(server: list[str], client: str, folder: Path, **variables: object) -> str:
    """The output of the shell command `client`. Both run in `folder`."""
    inside = ["env", "-C", folder]
    _serve([*inside, *server], [], [[*inside, "sh", "-c", f"{client} > client.txt"]], **variables)
    return (folder / "client.txt").read_text()


def _transformers_job(served: Served, questions: Questions, tools: Tools) -> dict:
    job = dict(model=served.model, adapter=served.adapter, questions=questions, tools=tools)
    return job | dict(max_tokens=_max_tokens(tools))


def card_command(folder: Path, start: str) -> list[str]:
    """The command in a whole model's card that begins with `start`."""
    (line,) = re.findall(f"^{start} .*", (folder / "MODEL_CARD.md").read_text(), re.MULTILINE)
    return [str(folder) if word == "." else word for word in shlex.split(line)]


def transformers5(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    return [
        Reply(*one) for one in ask_transformers.main(_transformers_job(served, questions, tools))
    ]


def transformers4(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    job = _transformers_job(served, questions, tools)
    replies = _run_job(engine_python("transformers4"), ask_transformers.__file__, job)
    return [Reply(*one) for one in replies]


def vllm(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    if not served.adapter:
        command = card_command(served.model, "vllm serve")
        return ask_vllm(command, str(served.model), questions, tools)
    command = ["vllm", "serve", served.model]
    command += ["--enable-lora", f"--lora-modules=tuned={served.adapter}"]
    command += [f"--tokenizer={served.adapter}", f"--generation-config={served.adapter}"]
    return ask_vllm(command, "tuned", questions, tools)


def ask_vllm(command: list, name: str, questions: Questions, tools: Tools = None) -> list[Reply]:
    """Runs a `vllm serve` command with the flags for a small machine without a GPU."""
    command = [engine_python("vllm"), "-m", "vllm.entrypoints.cli.main", *command[1:]]
    command += ["--enforce-eager", "--max-model-len=1024", "--max-num-seqs=1"]
    command += [f"--kv-cache-memory-bytes={1 << 28}", "--gpu-memory-utilization=0.1"]
    command += ["--max-num-batched-tokens=1024", f"--port={ask_server.PORT}"]
    variables = dict(
        VLLM_NO_USAGE_STATS=1,
        VLLM_HOST_IP="127.0.0.1",
        VLLM_CPU_OMP_THREADS_BIND="nobind",
        VLLM_ENABLE_V1_MULTIPROCESSING=0,
    )
    if ask_transformers.has_images(questions):
        variables["PYTHONPATH"] = f"{python_path()}:{LISTS / 'vision_shims'}:{install('vision')}"
    return _replies(_serve(command, _requests(name, questions, tools), **variables))


def sglang(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    if not served.adapter:
        return ask_sglang(card_command(served.model, "python -m"), "model", questions, tools)
    command = ["python", "-m", "sglang.launch_server", f"--model-path={served.model}"]
    command += [f"--lora-paths=tuned={served.adapter}", f"--tokenizer-path={served.adapter}"]
    return ask_sglang(command, "model:tuned", questions, tools)


def ask_sglang(command: list, name: str, questions: Questions, tools: Tools = None) -> list[Reply]:
    """Runs SGLang's command with the flags for a small machine without a GPU."""
    command = [engine_python("sglang"), *command[1:], f"--port={ask_server.PORT}"]
    command += ["--device=cpu", "--attention-backend=torch_native", "--disable-overlap-schedule"]
    command += ["--max-total-tokens=4096", "--grammar-backend=none", "--skip-server-warmup"]
    command += ["--sleep-on-idle", "--max-running-requests=4", "--lora-backend=torch_native"]
    if ask_transformers.has_images(questions):
        command.append("--enable-multimodal")
    return _replies(_serve(command, _requests(name, questions, tools), SGLANG_USE_CPU_ENGINE=1))


def llama_cpp(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    command = [*served.converted["server_command"], "--port", str(ask_server.PORT), "-t", "1"]
    return _replies(_serve(command, _requests("model", questions, tools)))


def ollama_responses(modelfiles: dict[str, Path], requests: list[dict]) -> list[dict]:
    program = conda_programs("ollama") / "ollama"
    setup = []
    for name, file in modelfiles.items():
        copy = Path(f"{file}.test")  # Several threads would spin while other tests hold the cores.
        copy.write_text(Path(file).read_text() + "PARAMETER num_thread 1\n")
        setup.append([program, "create", name, "-f", copy])
    host = f"127.0.0.1:{ask_server.PORT}"
    return _serve([program, "serve"], requests, setup, OLLAMA_HOST=host, OLLAMA_MODELS="")


def ollama(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    modelfiles = {"tuned": served.converted["modelfile"]}
    return _replies(ollama_responses(modelfiles, _requests("tuned", questions, tools)))


def ollama_import(served: Served, questions: Questions, tools: Tools = None) -> list[Reply]:
    """Ollama converts the merged folder itself, and picks a template from its own list."""
    modelfile = served.model.with_suffix(".Modelfile")
    modelfile.write_text(f"FROM {served.model}\n")
    return _replies(ollama_responses({"tuned": modelfile}, _requests("tuned", questions, tools)))


def parsed_calls(engine: str, cases: list[dict], tools: Tools) -> list[list[tuple[str, dict]]]:
    """What the parsers of vLLM or SGLang find in generated texts. See ask_parsers.py."""
    job = {"engine": engine, "cases": cases, "tools": tools}
    script = str(Path(__file__).with_name("ask_parsers.py"))
    variables = dict(SGLANG_USE_CPU_ENGINE=1, PYTHONPATH=f"{python_path()}:{install('parsers')}")
    replies = _run_job(engine_python(engine), script, job, **variables)
    return [[(name, json.loads(arguments)) for name, arguments in calls] for calls in replies]


SERVERS = (vllm, sglang, llama_cpp, ollama)
PROGRAMS = (transformers5, transformers4, *SERVERS)
