# SPDX-License-Identifier: Apache-2.0
"""Exporting and merging an adapter for the first 4 layers of the demo's model, and for all 30."""

import subprocess
import sys
from pathlib import Path

from bench.everyday.harness import Costs, Work, case
from bench.everyday.inputs import chats, first_layers

_LAYERS = (4, 30)


def _trained(work: Work, layers: int) -> tuple[Path, Path]:
    """The model, and the folder of a run that has trained it for two steps."""
    model, data = work.input(first_layers, layers), work.input(chats, 8, suffix=".jsonl")

    def trained(folder: Path, model: Path) -> None:
        job = f"--model={model}", f"--data={data}", "--max-steps=2", "--batch-examples=1"
        work.yeto("launch", "--gpu=local:1xcpu", "--wait", *job)
        (run,) = work.folder.glob("runs/*.*")
        run.rename(folder)

    return model, work.input(trained, model)


@case(*_LAYERS)
def export(work: Work, layers: int) -> Costs:
    _, run = _trained(work, layers)
    return work.yeto("export", f"--checkpoint={run}", "--out=adapter"), None


def merge_with_peft(model: Path, adapter: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    base = AutoModelForCausalLM.from_pretrained(model)
    PeftModel.from_pretrained(base, adapter).merge_and_unload().save_pretrained("plain")
    AutoTokenizer.from_pretrained(model).save_pretrained("plain")


@case(*_LAYERS)
def merge(work: Work, layers: int) -> Costs:
    model, run = _trained(work, layers)
    ours = work.yeto("merge", run / "artifacts", f"--base={model}", "--out=merged")
    return ours, work.python(merge_with_peft, model, run / "artifacts")


def merge_and_convert(model: Path, adapter: Path, llama_cpp: Path) -> None:
    merge_with_peft(model, adapter)
    converter = llama_cpp / "convert_hf_to_gguf.py"
    subprocess.run([sys.executable, converter, "plain", "--outtype=q8_0"], check=True)


@case(*_LAYERS)
def merge_gguf(work: Work, layers: int) -> Costs:
    from shared.serving.programs import llama_cpp_variables

    model, run = _trained(work, layers)
    work.environment |= llama_cpp_variables()
    ours = work.yeto("merge", run / "artifacts", f"--base={model}", "--out=merged", "--gguf=q8_0")
    llama_cpp = Path(work.environment["YETO_LLAMA_CPP"])
    return ours, work.python(merge_and_convert, model, run / "artifacts", llama_cpp)
