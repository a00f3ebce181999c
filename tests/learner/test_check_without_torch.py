# SPDX-License-Identifier: Apache-2.0
"""A machine that only submits has no PyTorch. Its check reports and refuses the same, and names
what it leaves to the islands.

One process without PyTorch runs all cases. $YETO_SUBMITTER_PYTHON may name a Python that has only
the extra `launcher`; otherwise this one is used, with PyTorch hidden.
"""

import json
import os
import shutil
import subprocess
import sys

import pytest

from yeto.learner.cli import main

WITHOUT_TORCH = """
import contextlib, io, json, sys
sys.modules.update(torch=None, peft=None, accelerate=None)
from yeto.learner.cli import main
results = {}
for name, line in json.load(sys.stdin).items():
    out, err = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        results[name] = main(line), out.getvalue(), err.getvalue()
print(json.dumps(results))
"""
RL = "--training-mode=rl --data=prompts.jsonl --reward-function=reward.py:score "
RL += "--rollout-batch-size=4 --rollout-max-response-len=4"
REMOTE = "--device=cuda --trainer-remote --rollout-remote"
ACCEPTED = {
    "defaults": "",
    "mixed": "--model=qwen --val-rows=3 --seats=2 --epochs=3 --seq-len=64 --overlong=right",
    "full": "--tuning=full --packing=off",
    "rl": f"{RL} --device=cpu",
    "rl-miles": f"{RL} {REMOTE}",
    "rl-verl": f"{RL} {REMOTE} --rl-backend=verl --rollout-engine=vllm",
}
REFUSED = {
    "overlong": "--seq-len=8 --overlong=error",
    "encoder": "--model=encoder",
    "layout-without-megatron": "--ranks=2 --tensor-parallel=2",
    "unknown-type": "--model=unknown-type",
    "small-vocabulary": "--model=small-vocabulary",
    "rl-no-loss-function": f"{RL} --device=cpu --rl-loss-function=absent.py:loss",
}
LEFT_TO_ISLANDS = {
    "targets": "--lora-targets=q_proj,v_prj",
    "loss": f"{RL} --device=cpu --rl-loss-function=torch_loss.py:loss",
    "code": "--model=own-code --trust-remote-code",
}
MEGATRON = {
    "megatron": "--island-backend=megatron --ranks=2 --pipeline-parallel=2",
    "megatron-heads": "--island-backend=megatron --ranks=3 --tensor-parallel=3",
}
OWN_CONFIG = """import torch
from transformers import LlamaConfig
class OwnConfig(LlamaConfig):
    model_type = "own"
"""


def line_of(flags):
    defaults = [
        word
        for word in ("--model=llama", "--data=rows.jsonl", "--epochs=2")
        if word[:7] not in flags
    ]
    return ["--check", *defaults, *flags.split()]


@pytest.fixture(scope="module")
def folder(tmp_path_factory, llama_folder, qwen_folder, rows_file):
    folder = tmp_path_factory.mktemp("submitter")
    shutil.copytree(qwen_folder, folder / "qwen")
    shutil.copy(rows_file, folder / "rows.jsonl")
    own = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.Model"}
    for name, changes in {
        "llama": {},
        "encoder": {"model_type": "distilbert"},
        "unknown-type": {"model_type": "unheard-of"},
        "small-vocabulary": {"vocab_size": 100},
        "own-code": {"model_type": "own", "auto_map": own},
    }.items():
        config = shutil.copytree(llama_folder, folder / name) / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | changes))
    (folder / "own-code/own.py").write_text(OWN_CONFIG)
    prompts = (json.dumps({"prompt": f"{n} + 1 =", "answer": n}) + "\n" for n in range(9))
    (folder / "prompts.jsonl").write_text("".join(prompts))
    (folder / "reward.py").write_text("def score(sample): return 1.0\n")
    (folder / "torch_loss.py").write_text("import torch\ndef loss(tokens): return torch.zeros(1)\n")
    return folder


@pytest.fixture(scope="module")
def without_torch(folder):
    """Exit code, stdout and stderr by case. The token cache is not the other check's."""
    cases = ACCEPTED | REFUSED | LEFT_TO_ISLANDS | MEGATRON
    done = subprocess.run(
        [os.environ.get("YETO_SUBMITTER_PYTHON", sys.executable), "-c", WITHOUT_TORCH],
        input=json.dumps({name: line_of(flags) for name, flags in cases.items()}),
        env=os.environ | {"YETO_HOME": str(folder / "home"), "HF_HOME": str(folder / "hub")},
        cwd=folder,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.fixture
def with_torch(folder, capsys, monkeypatch):
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", list(sys.path))
    return lambda flags: (main(line_of(flags)), *capsys.readouterr())


@pytest.mark.parametrize("case", ACCEPTED)
def test_the_report_is_the_same(case, without_torch, with_torch):
    code, out, err = without_torch[case]
    assert code == 0, err
    report = json.loads(out)
    assert "-m pip install 'yeto[train]==" in report.pop("install_torch")
    assert report.pop("missing_framework") == "PyTorch"
    assert report["cache"] and report["steps"]
    assert report == json.loads(with_torch(ACCEPTED[case])[1])


def test_a_megatron_layout_is_checked_against_the_model(without_torch):
    code, out, err = without_torch["megatron"]
    assert code == 0, err
    assert json.loads(out)["missing_framework"] == "Megatron-Core"
    assert "yeto[megatron]" in json.loads(out)["install_torch"]
    code, _, err = without_torch["megatron-heads"]
    assert code == 64 and "--tensor-parallel 3" in err


@pytest.mark.parametrize("case", REFUSED)
def test_the_refusal_is_the_same(case, without_torch, with_torch):
    results = [without_torch[case], with_torch(REFUSED[case])]
    first, second = [(code, err.partition("error[")[2]) for code, _, err in results]
    assert first == second and first[0] != 0 and first[1]


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("targets", "the weights have no layer named v_prj"),
        ("loss", "--rl-loss-function is checked only when the islands start"),
        ("code", "configuration code is checked only when the islands start"),
    ],
)
def test_what_needs_pytorch_is_named(case, words, without_torch):
    code, out, err = without_torch[case]
    assert code == 0, err
    assert any(words in warning for warning in json.loads(out)["warnings"]), out
