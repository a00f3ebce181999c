# SPDX-License-Identifier: Apache-2.0
"""The real Axolotl, LLaMA-Factory and TRL train a config on the CPU, and Yeto trains the same."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.data.trainer_project import CONFIGS, write_datasets
from shared.engine_envs import LOOPBACK_ONLY, engine_python
from shared.models.chat_fixtures import make_model
from shared.models.family_fixtures import make_published
from shared.runs.islands import RunOf, islands
from transformers import get_cosine_schedule_with_warmup

from yeto._core.data import TokenCache

__all__ = ["islands"]  # a fixture
slow = pytest.mark.slow(reason="installs and runs the other trainer")


def prepare(islands, name):
    shutil.rmtree(islands.model)
    make_model(islands.model, "qwen3", max_position_embeddings=4096)
    write_datasets(islands.folder)
    shutil.copy(CONFIGS / f"{name}.yaml", islands.folder / "run.yaml")
    islands.use_torch()


def train_there(folder, name):
    tool, kind = name.split("-")
    script = Path(__file__).with_name("record_trainer.py")
    command = [*LOOPBACK_ONLY, engine_python(tool), script, tool, "dpo" if kind == "dpo" else "sft"]
    env = os.environ | {
        "AXOLOTL_DO_NOT_TRACK": "1",
        "HF_HOME": "hf",  # Relative, so that one fork server can serve all folders.
    }
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return json.loads((folder / "recorded.json").read_text())


def train_here(islands, *flags, gpu="local:1xcpu", name="ours"):
    flags += ("--gpu", gpu, "--output", name, "--name", name, "--log-every=1", "--wait")
    done = islands("launch", "--config", "run.yaml", *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "has no effect" not in done.stderr
    run = RunOf(islands, name, islands.folder / name)
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    return run, [line for line in lines if "event" not in line]


def cached_examples(islands, length):
    done = islands("data", "stats", "--config", "run.yaml", "-o", "json")
    cache = TokenCache(json.loads(done.stdout)["cache"])
    for ids, spans in map(cache.row, range(cache.rows)):
        trained = [place for begin, end, _ in spans for place in range(begin, end)]
        yield [ids[:length].tolist(), [place for place in trained if 0 < place < length]]


def weights(folder):
    (file,) = folder.glob("*.safetensors")
    return load_file(file)


def assert_same_update(ours, theirs, start, tolerance):
    for name, value in ours.items():
        update = theirs[name] - start.get(name, 0)
        assert (value - theirs[name]).norm() < tolerance * update.norm(), name


@slow
@pytest.mark.parametrize("name", sorted(path.stem for path in CONFIGS.glob("*.yaml")))
def test_tokens_steps_rates_and_tensors_are_those_of_the_real_tool(islands, name):
    prepare(islands, name)
    theirs = train_there(islands.folder, name)
    run, steps = train_here(islands)

    assert [step["lr"] for step in steps] == pytest.approx(list(theirs["rates"].values()))
    examples = list(cached_examples(islands, max(len(ids) for ids, _ in theirs["examples"])))
    assert [one for one in theirs["examples"] if one not in examples] == []
    assert steps[-1]["tokens"] == sum(len(ids) for ids, _ in theirs["examples"])
    ours = weights(run.output)
    shapes = {key.replace(".modules_to_save", ""): one for key, one in theirs["tensors"].items()}
    assert {key: list(value.shape) for key, value in ours.items()} == shapes
    if name.endswith("full"):  # Each step has all rows, so their order does not matter.
        assert_same_update(ours, weights(islands.folder / "theirs"), weights(islands.model), 1e-2)
    else:
        a, b = (
            json.loads((islands.folder / side / "adapter_config.json").read_text())
            for side in ("ours", "theirs")
        )
        assert (a["r"], a["lora_alpha"]) == (b["r"], b["lora_alpha"])


EXPERTS = """
model_name_or_path: model
dataset_name: rows
use_peft: true
lora_target_modules: all-linear
lora_dropout: 0.0
per_device_train_batch_size: 64
max_steps: 1
adam_epsilon: 1.0e-3
router_aux_loss_coef: 0.0
bf16: false
use_cpu: true
output_dir: theirs
"""


@slow
def test_experts_and_routers_get_the_tensors_and_the_first_update_of_trl(islands):
    prepare(islands, "trl-lora")
    shutil.rmtree(islands.model)
    make_published(islands.model, "qwen3_moe", moe_intermediate_size=24)
    dataset = "datasets: [{path: json, data_files: data/completions.jsonl}]"
    (islands.folder / "run.yaml").write_text(EXPERTS.replace("dataset_name: rows", dataset))
    run, _ = train_here(islands)
    ours = weights(run.output)
    # B begins as zero, so the first step leaves A as it was drawn. TRL starts from the same A.
    start = {name: value * (".lora_A." in name) for name, value in ours.items()}
    save_file(start, islands.folder / "start.safetensors")
    recorded = train_there(islands.folder, "trl-lora")

    assert {name: list(value.shape) for name, value in ours.items()} == recorded["tensors"]
    assert any(".experts." in name for name in ours) and any(".gate." in name for name in ours)
    theirs = weights(islands.folder / "theirs")
    assert_same_update({n: v for n, v in ours.items() if ".lora_B." in n}, theirs, {}, 1e-2)
    assert all(theirs[name].equal(ours[name]) for name in ours if ".lora_A." in name)


def test_each_epoch_ends_with_a_smaller_step_and_the_rates_are_those_of_transformers(islands):
    prepare(islands, "llamafactory-lora")
    _, steps = train_here(islands)
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=1)
    (share,) = get_cosine_schedule_with_warmup(optimizer, 2, 18).lr_lambdas  # 3 epochs of 42 rows
    assert [step["lr"] for step in steps] == pytest.approx([5e-5 * share(n) for n in range(18)])
    assert steps[17]["tokens"] == 3 * steps[5]["tokens"]


@pytest.mark.slow(reason="three islands with PyTorch")
def test_a_fleet_trains_a_config_as_one_island_does(islands):
    prepare(islands, "llamafactory-lora")
    flags = ("--batch-examples=8", "--adam-epsilon=1e-3")
    alone, _ = train_here(islands, *flags, name="alone")
    flags += ("--wire-dtype=f32", "--max-lag=0")  # No compression, and no stale gradients.
    fleet, _ = train_here(islands, *flags, gpu="2*local:1xcpu", name="fleet")
    assert fleet.step() == 18
    assert_same_update(weights(fleet.output), weights(alone.output), {}, 1e-3)
