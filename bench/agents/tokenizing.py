# SPDX-License-Identifier: Apache-2.0
"""The CPU time in which whole agent sessions become tokens and loss masks.

Three generated sessions of 200 calls and one of 2,000 are converted with default flags. They are
encoded as in a default run, by a new encoder that has seen no row. The chat templates are the
published ones of Qwen 3.5, Llama 3.1 and GLM 4.5, from TRL's copies. Each gets SmolLM2's tokenizer,
with the template's markers added. Each figure is that of the worst template.
"""

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from huggingface_hub import snapshot_download
from tokenizers import Tokenizer

from bench.agents.sessions import write_sessions
from bench.figures import Figure, print_figure
from bench.rivals import TRL, python_with
from yeto._core import data
from yeto.text.chat_model import ChatModel
from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import open_tokenizer

TOKENIZE = Figure("agents/tokenize", "x rendering and encoding once", limit=3)
GROWTH = Figure("agents/tokenize_growth", "x time per token at 200 calls", limit=1.3)
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# The templates, and the tokens at which their models stop.
TEMPLATES = {
    "qwen3_5_think": ["<|im_end|>"],
    "llama3_1": ["<|eot_id|>"],
    "glm4moe": ["<|endoftext|>", "<|user|>", "<|observation|>"],
}
OPTIONS = TextOptions(template_fit=("plain", "keep"))  # As for sessions without reasoning.
YETO = os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))

Row = dict[str, Any]


def converted_sessions(folder: Path, count: int, calls: int) -> list[Row]:
    """The rows as the tokenizer worker gets them."""
    write_sessions(folder / "logs", count, calls=calls)
    file = folder / "rows.jsonl"
    command = [YETO, "codex-traces", str(folder / "logs"), f"--out={file}"]
    subprocess.run(command, check=True, capture_output=True)
    rows: list[Row] = []
    recipe, model = {"data": [str(file)]}, ChatModel()
    data.visit_rows(recipe, False, model, lambda _, row, *__: rows.append(json.loads(row)))
    if len(rows) != count:
        raise SystemExit(f"{count} sessions gave {len(rows)} rows")
    return rows


def write_tokenizer(folder: Path, name: str, stops: list[str]) -> Path:
    environment = python_with("trl", [TRL]).parent.parent
    (file,) = environment.glob(f"lib/*/site-packages/trl/chat_templates/{name}.jinja")
    template = file.read_text()
    published = Path(snapshot_download(MODEL, allow_patterns=["tokenizer.json"]))
    backend = Tokenizer.from_file(str(published / "tokenizer.json"))
    backend.add_special_tokens(sorted({*re.findall(r"<\|\w+\|>", template), *stops}))
    folder.mkdir()
    backend.save(str(folder / "tokenizer.json"))
    config = {"chat_template": template, "bos_token": "<|endoftext|>", "eos_token": stops[0]}
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    generation = {"eos_token_id": [backend.token_to_id(stop) for stop in stops]}
    (folder / "generation_config.json").write_text(json.dumps(generation))
    return folder


def seconds_with_masks(model: Path, rows: list[Row]) -> tuple[float, int]:
    """And the number of tokens."""
    encoder = Encoder(open_tokenizer(str(model)), OPTIONS)
    start = time.process_time()
    results = [encoder.encode([row])[0] for row in rows]
    seconds = time.process_time() - start
    if dropped := [result.dropped for result in results if result.dropped]:
        raise SystemExit(f"{model.name} dropped a session: {dropped[0]}")
    return seconds, sum(len(result.samples[0].ids) for result in results)


def seconds_without_masks(model: Path, rows: list[Row]) -> float:
    encoder = Encoder(open_tokenizer(str(model)), OPTIONS)
    seconds = 0.0
    for row in rows:
        template, _ = encoder.templates.of_row(row)
        messages, _ = template.turn_rewrite.apply(row["messages"], OPTIONS.train_on)
        start = time.process_time()
        text = template.render(messages, row.get("tools"))
        encoder.tokenizer.backend.encode(text, add_special_tokens=False)
        seconds += time.process_time() - start
    return seconds


def measure(folder: Path, runs: int) -> None:
    usual = converted_sessions(folder / "usual", count=3, calls=200)
    long = converted_sessions(folder / "long", count=1, calls=2000)
    models = [write_tokenizer(folder / name, name, stops) for name, stops in TEMPLATES.items()]
    ratios, growths = [], []
    for _ in range(runs):
        measured = []
        for model in models:
            once = seconds_without_masks(model, usual)
            seconds, tokens = seconds_with_masks(model, usual)
            long_seconds, long_tokens = seconds_with_masks(model, long)
            measured.append((seconds / once, long_seconds / long_tokens / (seconds / tokens)))
            print(
                f"{model.name}: {tokens:,} tokens in {seconds:.2f} s ({once:.2f} s without masks), "
                f"{long_tokens:,} tokens in {long_seconds:.2f} s",
                flush=True,
            )
        ratios.append(max(ratio for ratio, _ in measured))
        growths.append(max(growth for _, growth in measured))
    print_figure(TOKENIZE, ratios)
    print_figure(GROWTH, growths)
