# SPDX-License-Identifier: Apache-2.0
"""What users' files have beyond the trainers' examples: older, unknown and skipped keys."""

import json
import shutil
import subprocess

import pytest
import torch
from shared.data.data_command import data, marked
from shared.data.translation import AXOLOTL, FACTORY, TRL, flags_of, translate
from shared.engine_envs import LOOPBACK_ONLY, engine_python
from shared.models.chat_fixtures import make_model, talk
from shared.runs.islands import RunOf, islands
from transformers import get_wsd_schedule

__all__ = ["data", "islands", "translate"]  # fixtures
HANDBOOK = "model_name_or_path: m\ndataset_mixer: {a/b: 1.0}\n"
OLD_PACKING = TRL + "max_seq_length: 256\npacking: true"
SPLIT_BATCHES = TRL + "accelerator_config: {split_batches: true}"
EVALUATED = AXOLOTL + "val_set_size: 0.1\nnum_epochs: 2\n"
WSD = "lr_scheduler_type: warmup_stable_decay\n"
MIXED = FACTORY + "dataset: a,b\ndataset_dir: mixed\n"


@pytest.mark.parametrize(
    "text, line, expected",
    [
        (OLD_PACKING, "", {"overlong": "split"}),
        (OLD_PACKING + "\npacking_strategy: ffd", "", {"overlong": "right"}),
        (TRL + "packing: true\nbenchmarks: [aime24]", "", {"overlong": "split"}),
        (TRL + "packing: true", "", {"overlong": "right"}),
        (TRL + "beta: 0.1\nmax_prompt_length: 64", "", {"overlong": "left"}),
        (TRL + "beta: 0.1", "", {"overlong": "right"}),
        (HANDBOOK, "", {"global-batch-size": 8, "overlong": "split"}),
        (TRL + "rpo_alpha: 0.5", "", {"loss-type": "sigmoid,sft", "loss-weights": "1,0.5"}),
        (TRL + "packing: false\noutput_dir: before-dpo", "", {"training-mode": "sft"}),
        (SPLIT_BATCHES, "--gpu=aws:8xh100", {"batch-examples": 8}),
        (AXOLOTL + "batch_size: 16\nmicro_batch_size: 2", "", {"batch-examples": 16}),
        (EVALUATED + "evals_per_epoch: 4", "", {"eval-every": 12.5}),
        (EVALUATED + "eval_strategy: epoch", "", {"eval-every": 50}),
        (EVALUATED + "max_steps: 200\neval_steps: 20", "", {"eval-steps": 20}),
        (EVALUATED + "eval_steps: 0.1", "", {"eval-steps": 0.1}),
        (EVALUATED + "eval_steps: 20", "--eval-every=10", {"eval-steps": None}),
        (EVALUATED + "evals_per_epoch: 4", "--eval-steps=7", {"eval-every": None}),
        (EVALUATED + "eval_strategy: 'no'\neval_steps: 20", "", {"eval-every": 0}),
        (TRL + "eval_strategy: steps\nlogging_steps: 30", "", {"eval-steps": 30}),
        (TRL + "eval_strategy: epoch\nnum_train_epochs: 1", "", {"eval-every": "100%"}),
        (AXOLOTL + "evals_per_epoch: 4", "", {"eval-every": None}),
        (AXOLOTL + "optimizer: muon", "", {"optimizer": "muon", "betas": "0.95,0.95"}),
        (TRL + "do_train: false", "", {"tuning": "full"}),
        (AXOLOTL + "datasets: [{path: a/b, type: pretrain}]", "", {"data": ["a/b#format=tokens"]}),
        (AXOLOTL + "epochs: 5", "--ignore-key=epochs", {"epochs": 1}),
        (
            AXOLOTL + "datasets:\npretraining_dataset: [{path: json, data_files: a.jsonl}]",
            "",
            {"data": ["a.jsonl#text={text}"], "overlong": "split", "global-batch-size": 1},
        ),
        (TRL + "optim: sgd", "", {"optimizer": "sgd", "betas": "0,0.999"}),
        (
            TRL + WSD + "max_steps: 50\nlr_scheduler_kwargs: {num_decay_steps: 5}",
            "",
            {"schedule": "wsd", "decay-share": 10, "min-lr-ratio": 0},
        ),
        (FACTORY + WSD + "warmup_ratio: 0.1", "", {"decay-share": 60}),
        (AXOLOTL + "deepspeed: {scheduler: {type: WarmupDecayLR}}", "", {"schedule": "linear"}),
        (TRL + "common: &size 64\nmax_length: *size", "", {"seq-len": 64}),
        (TRL + "common: &all {max_length: 64}\n<<: *all", "", {"seq-len": 64}),
        (FACTORY + "template: qwen3_6", "", {"chat-template": "qwen3_5"}),
        (TRL + "seed: 7\nmine: 1", "--ignore-key=mine --ignore-key=seed", {"seed": 42}),
        (AXOLOTL + "model_config: {a: 1}", "--ignore-key=model_config.a", {"tuning": "full"}),
        (AXOLOTL + "model_config: {a: 1}", "--ignore-key=a", {"tuning": "full"}),
    ],
)
def test_a_key_acts_as_in_its_trainer(translate, text, line, expected):
    flags = flags_of(translate(text, *line.split()))
    assert {name: flags.get(name) for name in expected} == expected


@pytest.mark.parametrize(
    "text, line, said",
    [
        (OLD_PACKING, "", "max_seq_length dates the file to TRL 0.18 or older"),
        (TRL + "packing: true", "", "pass --overlong split"),
        (TRL + "mine: 1", "--ignore-key=mine", "run.yaml:3: mine is skipped"),
        (AXOLOTL + "eta_min: 1", "", "warning: run.yaml:4: eta_min: Axolotl's own examples"),
        (TRL + "system_prompt: Be brief.", "", "open-r1 does not train SFT with it"),
        (TRL + "dataset_configs: [all]", "", "the dataset's default config is trained"),
        (HANDBOOK + "beta: 0.1", "", "Yeto has no rmsprop"),
        (TRL + "fsdp: full_shard", "--budget=30", "the batch is that of one"),
        (TRL + WSD + "lr_scheduler_kwargs: {num_decay_steps: 5}", "", "pass --decay-share"),
        (FACTORY + "template: granite3", "", "the tokenizer's own template"),
    ],
)
def test_the_plan_says_what_was_decided(translate, text, line, said):
    done = translate(text, *line.split())
    assert said in done.stdout, done.stdout + done.stderr


def test_a_missing_accelerator_config_is_refused(translate):
    text = TRL + "accelerator_config: missing.json"
    done = translate(text)
    assert done.returncode != 0 and "may set the batch size" in done.stderr
    assert translate(text, "--ignore-key=accelerator_config").returncode == 0


@pytest.mark.parametrize("text", [TRL, "model: m"])
def test_a_key_to_skip_must_exist(translate, text):
    done = translate(text, "--ignore-key=mine")
    assert done.returncode != 0 and "--ignore-key mine: no config" in done.stderr


def test_the_handbooks_configs_follow_the_order_of_the_file(translate):
    mixer = "dataset_mixer: {z/z: 0.5, a/a: 1}\ndataset_configs: [de, en]\ndataset_splits: [train]"
    first, second = flags_of(translate(HANDBOOK + mixer))["data"]
    assert first.startswith("z/z#") and first.endswith("config=de,slice=:50%,split=train")
    assert second.startswith("a/a#") and second.endswith("config=en,split=train")


def test_interleaved_datasets_get_their_weights(translate, tmp_path):
    (tmp_path / "mixed").mkdir()
    info = {"a": {"hf_hub_url": "o/a", "num_samples": 9}, "b": {"hf_hub_url": "o/b"}}
    (tmp_path / "mixed/dataset_info.json").write_text(json.dumps(info))
    flags = flags_of(translate(MIXED + "mix_strategy: interleave_over\ninterleave_probs: 0.8,0.2"))
    assert "rows=9,weight=0.8" in flags["data"][0] and "weight=0.2" in flags["data"][1]


ROWS_TRL = "model_name_or_path: qwen\ndataset_name: rows.jsonl\n"
SOURCE = "[{path: rows.jsonl, type: chat_template}]"
ROWS_AXOLOTL = f"base_model: qwen\nlearning_rate: 1\ndatasets: {SOURCE}\n"
ROLES_TEMPLATE = "{% for m in messages %}[{{ m.role }}:{{ m.content }}]{% endfor %}{# system #}"


def write(data, config, *rows):
    data.model("qwen")
    data.rows(*rows).with_name("run.yaml").write_text(config)


@pytest.mark.parametrize(
    "config, row, trained",
    [
        (ROWS_TRL, {"messages": talk("Q", "good"), "text": "other"}, "good<|im_end|>"),
        (ROWS_TRL + "completion_only_loss: false", {"prompt": "> Q", "completion": "A"}, " QA"),
        (
            "model_name_or_path: qwen\ndataset_mixer: {rows.jsonl: 1}\ndataset_splits: [train]\n"
            f"chat_template: '{ROLES_TEMPLATE}'",
            {"messages": talk("Q", "A")},
            "system:][user:Q][assistant:A]",
        ),
        (ROWS_AXOLOTL + "tokens: ['<|im_start|>']", {"messages": talk("Q", "good")}, "good"),
    ],
)
def test_rows_are_trained_as_in_their_trainer(data, config, row, trained):
    write(data, config, row)
    (first,) = data.json("preview", "--config=run.yaml")["rows"]
    assert trained in "".join(marked(first))


def test_a_token_that_the_tokenizer_lacks_is_refused(data):
    write(data, ROWS_AXOLOTL + "tokens: ['<new>']", {"messages": talk("Q", "A")})
    done = data("check", "--config=run.yaml")
    assert done.returncode != 0 and "<new> is not a special or added token" in done.stderr


def test_a_validation_set_may_have_the_training_rows(data):
    rows = [{"messages": talk("Q", answer)} for answer in "AB"]
    write(data, ROWS_AXOLOTL + f"test_datasets: {SOURCE}", *rows)
    assert data.json("stats", "--config=run.yaml")["heldout_rows"] == 2
    own = data("check", "--model=qwen", "--data=rows.jsonl", "--val-data=rows.jsonl")
    assert "all are validation rows" in own.stdout + own.stderr


def test_an_answer_of_weight_zero_is_noted(data):
    messages = talk("Q", "bad", "again", "good")
    messages[1]["weight"] = 0
    write(data, ROWS_AXOLOTL, {"messages": messages})
    assert "the other trainer would train it" in data("check", "--config=run.yaml").stdout


AXOLOTL_KEYS = """
import json
from axolotl.utils.schemas.config import AxolotlInputConfig
from axolotl.utils.schemas.datasets import SFTDataset
print(json.dumps([
    [field.alias or name for name, field in schema.model_fields.items()]
    for schema in (AxolotlInputConfig, SFTDataset)
]))
"""


@pytest.mark.slow(reason="installs and imports Axolotl")
def test_no_key_of_axolotl_is_taken_for_a_misspelled_one(translate):
    command = [*LOOPBACK_ONLY, engine_python("axolotl"), "-c", AXOLOTL_KEYS]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    keys, dataset_keys = json.loads(printed.splitlines()[-1])
    entry = "datasets: [{path: a/b, type: chat_template, %s: 1}]"
    lines = [f"{key}: 1" for key in keys] + [entry % key for key in dataset_keys]
    assert len(lines) > 300
    assert [line for line in lines if "no translation" in translate(AXOLOTL + line).stderr] == []


@pytest.mark.slow(reason="trains with PyTorch")
def test_a_run_follows_the_stable_schedule_of_its_file(islands):
    shutil.rmtree(islands.model)
    make_model(islands.model, "qwen3")
    islands.use_torch()
    rows = [json.dumps({"messages": talk(f"Q{n}", "A")}) for n in range(20)]
    (islands.folder / "rows.jsonl").write_text("\n".join(rows))
    (islands.folder / "run.yaml").write_text(
        f"base_model: {islands.model}\nlearning_rate: 0.001\ndatasets: {SOURCE}\nmax_steps: 10\n"
        f"test_datasets: {SOURCE}\nwarmup_steps: 2\nlr_scheduler: warmup_stable_decay\n"
        "lr_scheduler_kwargs: {num_decay_steps: 4, decay_type: linear}\noptimizer: muon\n"
        "eval_steps: 5\nqat: {group_size: 32}"
    )
    flags = ("--gpu=local:1xcpu", "--output=out", "--name=run", "--log-every=1", "--wait")
    done = islands("launch", "--config=run.yaml", "--ignore-key=qat", *flags)
    assert done.returncode == 0 and "qat is skipped" in done.stderr, done.stdout + done.stderr
    run = RunOf(islands, "run", islands.folder / "out")
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    optimizer = torch.optim.SGD([torch.zeros(1)], 0.001)
    factor = get_wsd_schedule(optimizer, 2, 4, 10, decay_type="linear").lr_lambdas[0]
    rates = [line["lr"] for line in lines if "event" not in line]
    assert rates == pytest.approx([0.001 * factor(step) for step in range(10)])
