# SPDX-License-Identifier: Apache-2.0
"""What was trained on a model still takes it after `yeto merge` has rewritten its text files."""

import json
import shutil

import pytest
from safetensors.numpy import load_file, save_file
from shared.combinations import VARIANT
from shared.releases import stored_files
from shared.rl import known_policy
from shared.runs.islands import islands  # noqa: F401

from yeto.learner.base import open_base

MANIFEST = "yeto_manifest.json"
CONFLICT = 64
DAMAGED = 82


@pytest.fixture
def yeto(islands):  # noqa: F811
    def run(*words, code=0):
        done = islands(*map(str, words))
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.fixture
def old_model():
    return stored_files("cdee151") / "model"


@pytest.fixture
def old_adapter():
    (folder,) = stored_files("57f95b6").glob("runs/dpo.*/artifacts")
    return folder


def weights(folder):
    (file,) = folder.glob("*.safetensors")
    return file.read_bytes()


def change_a_weight(model):
    tensors = load_file(model / "model.safetensors")
    tensors["model.norm.weight"][0] += 1
    save_file(tensors, model / "model.safetensors", {"format": "pt"})


def test_an_old_adapter_takes_its_repaired_base(yeto, tmp_path, old_model, old_adapter):
    yeto("merge", old_adapter, "--base", old_model, "--out=wanted")
    yeto("merge", old_model, "--out=repaired")
    yeto("merge", "./repaired", "--out=sharded", "--max-shard=50kB")
    for base in ("repaired", "sharded"):
        yeto("merge", old_adapter, f"--base={base}", f"--out=on-{base}")
        assert weights(tmp_path / f"on-{base}") == weights(tmp_path / "wanted")
    assert "rewritten" in yeto("verify", old_adapter, "--base=repaired", "--deep")


def test_other_models_are_still_refused(yeto, tmp_path, old_model, old_adapter):
    yeto("merge", old_model, "--out=rounded", "--dtype=bf16")
    yeto("merge", old_adapter, "--base", old_model, "--out=trained")
    for name in ("changed", "untemplated"):
        yeto("merge", old_model, f"--out={name}")
    change_a_weight(tmp_path / "changed")
    (tmp_path / "untemplated/chat_template.jinja").unlink()
    for base in ("rounded", "trained", "changed", "untemplated"):
        yeto("merge", old_adapter, f"--base={base}", "--out=refused", code=DAMAGED)


def test_two_adapters_give_the_merged_model_between_them(yeto, tmp_path, old_model, old_adapter):
    yeto("merge", old_adapter, "--base", old_model, "--out=again", "--rounding=nearest")
    # Release 0.2.0 took the configuration from the base, and the other files from the adapter.
    between = shutil.copytree(old_model, tmp_path / "between")
    shutil.copy(tmp_path / "again/model.safetensors", between)
    for pattern in ("tokenizer*", "chat_template*", "generation_config.json"):
        for file in old_adapter.glob(pattern):
            shutil.copy(file, between)
    digest = open_base(str(between), fetch_weights=True).digest()
    assert digest != open_base(str(tmp_path / "again"), fetch_weights=True).digest()

    second = shutil.copytree(old_adapter, tmp_path / "second")
    manifest = json.loads((second / MANIFEST).read_text())
    manifest["base"]["tree_sha256"] = digest
    (second / MANIFEST).write_text(json.dumps(manifest))
    for base in ("between", "again"):
        yeto("merge", second, f"--base={base}", f"--out=on-{base}")
    assert weights(tmp_path / "on-again") == weights(tmp_path / "on-between")


@VARIANT
def test_a_run_resumes_and_branches_on_its_repaired_model(yeto, islands, tmp_path):  # noqa: F811
    job = "--gpu=local:1xcpu", "--data", islands.rows, *islands.backend
    job += "--schedule=constant", "--warmup=0"
    yeto("merge", islands.model, "--out=repaired")
    for name, steps in (("whole", 6), ("parts", 2)):
        yeto("launch", *job, "--model=./model", f"--name={name}", f"--max-steps={steps}", "--wait")
    for model, steps in (("repaired", 4), ("model", 6)):
        yeto("launch", "--resume-run=parts", f"--model=./{model}", f"--max-steps={steps}", "--wait")
    result = islands.home / "runs/whole/artifacts"
    assert weights(islands.home / "runs/parts/artifacts") == weights(result)

    branch = "launch", *job, "--branch-from", result, "--model=./repaired", "--dry-run"
    yeto(*branch)
    change_a_weight(tmp_path / "repaired")
    assert "the digest of --model" in yeto(*branch, code=CONFLICT)
    yeto("launch", "--resume-run=parts", "--model=./repaired", "--max-steps=8", code=CONFLICT)

    # A new manifest tells the weights from the text files.
    edited = shutil.copytree(islands.model, tmp_path / "edited")
    (edited / "chat_template.jinja").write_text("{{ messages }}")
    refusal = yeto("merge", result, "--base=edited", "--out=merged", code=DAMAGED)
    assert "only the configuration or the tokenizer differs" in refusal
    yeto("merge", edited, "--out=copy")
    yeto("merge", result, "--base=copy", "--out=merged")
    change_a_weight(islands.model)
    assert "only the weights differ" in yeto("merge", result, "--out=refused", code=DAMAGED)


@pytest.mark.slow(reason="a variant of the resume above, in which only a snapshot has the digests")
def test_rl_resumes_on_its_repaired_model(yeto, islands):  # noqa: F811
    islands.use_torch()
    known_policy.rows(islands.folder / "prompts.jsonl", 8)
    job = "--training-mode=rl --gpu=local:1xcpu --data=prompts.jsonl --reward-function=regex:[a-m]"
    job += " --rollout-max-response-len=8 --rollout-batch-size=2 --total-steps=2 --wait"
    yeto("merge", islands.model, "--out=repaired")
    yeto("launch", *job.split(), "--name=rl", "--model=./model")
    snapshot = max(islands.home.glob("runs/rl/islands/0/snapshots/step-*"))
    yeto("launch", *job.split(), "--name=child", "--model=./repaired", "--resume-from", snapshot)
    log = yeto("launch", "--resume-run=rl", "--model=./repaired", "--total-steps=3", "--wait")
    assert "resuming after round 2" in log


@pytest.mark.slow(reason="trains and evaluates with PyTorch")
def test_eval_compares_a_whole_model_with_its_repaired_base(yeto, islands, tmp_path):  # noqa: F811
    islands.use_torch()
    job = "--gpu=local:1xcpu --model=./model --data=rows.jsonl --tuning=full --max-steps=2"
    yeto("launch", *job.split(), "--name=whole", "--wait")
    yeto("merge", islands.model, "--out=repaired")
    shutil.rmtree(islands.model)
    (tmp_path / "repaired").rename(islands.model)
    assert "base" in yeto("eval", "whole", "--data=rows.jsonl", "--loss-only")
    change_a_weight(islands.model)
    refused = islands("eval", "whole", "--data=rows.jsonl", "--loss-only")
    assert "its files have changed" in refused.stdout + refused.stderr
