# SPDX-License-Identifier: Apache-2.0
"""What `--print-config` makes of other trainers' files."""

import pytest
from shared.data.data_command import data, marked
from shared.data.trainer_project import CONFIGS
from shared.data.translation import AXOLOTL, FACTORY, LORA, TRL, flags_of, translate
from shared.models.chat_fixtures import talk

from yeto.inference.rows import _other_prompts

__all__ = ["data", "translate"]  # fixtures
CHAT = "{path: a/b, type: chat_template}"
GRPO = "--reward-function=math --rollout-batch-size=1"
OWN_TEMPLATE = "{path: a/c, type: chat_template, chat_template: %s}"


@pytest.mark.parametrize("path", sorted(CONFIGS.glob("*.yaml")), ids=lambda path: path.stem)
def test_the_printed_file_gives_the_same_flags(translate, path):
    done = translate(path.read_text())
    assert flags_of(translate(done.stdout)) == flags_of(done)
    assert "warning: --" not in done.stdout


@pytest.mark.parametrize(
    "text, line, expected",
    [
        (AXOLOTL, "", {"tuning": "full", "seq-len": 512, "epochs": 1, "overlong": "drop"}),
        (FACTORY, "", {"lora-r": 8, "lora-alpha": 16, "epochs": 3, "batch-examples": 8}),
        (
            FACTORY + "save_steps: 50\nsave_total_limit: 2",
            "",
            {"save-steps": 50, "save-total-limit": 2},
        ),
        (FACTORY + "save_steps: 50\nsave_total_limit: 1", "", {"save-steps": None}),
        (AXOLOTL + "saves_per_epoch: 4\nsave_total_limit: 1", "", {"save-epochs": None}),
        (
            FACTORY + "save_steps: 50\nsave_total_limit: 1",
            "--save-total-limit=2",
            {"save-steps": 50},
        ),
        (FACTORY + "save_steps: 50", "--save-epochs=1", {"save-steps": None}),
        (
            FACTORY + "val_size: 4\nload_best_model_at_end: true",
            "",
            {"load-best-model-at-end": True},
        ),
        (FACTORY + "load_best_model_at_end: true", "", {"load-best-model-at-end": None}),
        (
            FACTORY + "val_size: 4\nearly_stopping_steps: 2\nload_best_model_at_end: false",
            "",
            {"load-best-model-at-end": False},
        ),
        (TRL + "save_strategy: epoch\nsave_steps: 5", "", {"save-epochs": 1, "save-steps": None}),
        (TRL + "save_strategy: steps", "", {"save-steps": 500}),
        (TRL + "save_strategy: no\nsave_steps: 5", "", {"save-steps": None}),
        (AXOLOTL + "saves_per_epoch: 4\nsave_steps:", "", {"save-epochs": 0.25}),
        (AXOLOTL + "save_steps: 0.1", "", {"save-steps": 0.1}),
        (FACTORY, "--lora-r=32", {"lora-alpha": 64}),
        (FACTORY, "--max-steps=5", {"epochs": None}),
        (FACTORY, "--gpu=2*aws:4xl4", {"batch-examples": 64, "exchange": "gradients"}),
        (FACTORY + "max_steps: 7\nnum_train_epochs: 2", "", {"local-steps": 7, "epochs": None}),
        (FACTORY + "lr_scheduler_type: constant\nwarmup_steps: 9", "", {"warmup-steps": 0}),
        (FACTORY + "trust_remote_code: true", "", {"trust-remote-code": None}),
        (TRL, "", {"tuning": "full", "seq-len": 1024, "train-on": "all", "overlong": "right"}),
        (TRL + "use_peft: true", "--training-mode=dpo", {"beta": 0.1, "lora-dropout": None}),
        (TRL + "num_processes: 8", "--gpu=aws:1xl4", {"batch-examples": 64}),
        (TRL, "--gpu=2*aws:4xl4", {"exchange": None}),
        (FACTORY + "adapter_name_or_path: a", "", {"freeze-stop-tokens": True, "lora-r": None}),
        (TRL + "eval_strategy: steps", "--val-rows=3", {"val-data": None}),
        (TRL + "push_to_hub: true\nhub_model_id: a/b", "", {"output": None}),
        (AXOLOTL + "sample_packing: true\nmicro_batch_size: 3", "", {"global-batch-size": 3}),
        (AXOLOTL + "context_parallel_size: 4", "--gpu=aws:8xh100", {"batch-examples": 2}),
        (AXOLOTL + "sequence_parallel_degree: 4", "--gpu=aws:8xh100", {"context-parallel": 4}),
        (AXOLOTL + "tiled_mlp: true", "", {"tiled-mlp": "on", "activation-offload": None}),
        (AXOLOTL + "tiled_mlp: true", "--island-backend=megatron", {"tiled-mlp": None}),
        (AXOLOTL + "gradient_checkpointing: offload", "", {"activation-offload": "on"}),
        (AXOLOTL + "gradient_checkpointing: true", "", {"activation-offload": None}),
        (TRL + "activation_offloading: true", "", {"activation-offload": "on"}),
        (FACTORY + "use_unsloth_gc: true", "", {"activation-offload": "on"}),
        (AXOLOTL + "sequence_len: 32_768", "", {"seq-len": 32768}),
        (AXOLOTL + "optimizer: adamw_bnb_8bit", "--gpu=aws:1xl4", {"optimizer": "adamw-8bit"}),
        (AXOLOTL + "optimizer: adamw_bnb_8bit", "--gpu=local:1xcpu", {"optimizer": "adamw"}),
        (LORA + "lora_target_modules: .*q_proj", "", {"lora-targets": "re:.*q_proj"}),
        (AXOLOTL + f"datasets: [{CHAT}]\nrl: grpo\nrl_beta: 0.04", GRPO, {"rl-kl-coef": 0.04}),
        (
            AXOLOTL + f"datasets: [{CHAT}]\nrl: grpo\nrl_beta: 0.04\ntrl: {{beta: 0}}",
            GRPO,
            {"rl-kl-coef": 0},
        ),
        (
            AXOLOTL + f"chat_template: llama3\ndatasets: [{OWN_TEMPLATE % 'chatml'}]",
            "",
            {"chat-template": "chatml"},
        ),
        (
            AXOLOTL
            + f"chat_template: llama3\ndatasets: [{CHAT}, {OWN_TEMPLATE % 'tokenizer_default'}]",
            "",
            {"chat-template": "llama3"},
        ),
        (
            AXOLOTL + "datasets: [{path: a/b, name: [en, de]}]\ntest_datasets: [{path: a/b}]",
            "",
            {
                "data": ["a/b#format=tokens,config=en", "a/b#format=tokens,config=de"],
                "val-data": ["a/b#format=tokens,split=test"],
            },
        ),
        (FACTORY + "create_new_adapter: true", "", {"lora-r": 8}),
        (TRL + "use_peft: true\nlora_target_modules: [.*up]", "", {"lora-targets": "re:.*up"}),
        (TRL + "callbacks: []", "", {"tuning": "full"}),
        ("base_model: {model: m}", "", {"model": "m", "conventions": None}),
    ],
)
def test_a_file_gets_the_defaults_of_its_trainer(translate, text, line, expected):
    flags = flags_of(translate(text, *line.split()))
    assert {name: flags.get(name) for name in expected} == expected


@pytest.mark.parametrize(
    "start, key, obstacle",
    [
        (AXOLOTL, "plugins: [mine.Plugin]", "runs no plugins"),
        (AXOLOTL, "datasets: [{path: a, type: mine.load}]", "runs no code"),
        (AXOLOTL, "datasets: [{path: a, type: chat_template, train_on_eos: none}]", "end tokens"),
        (AXOLOTL, "datasets: [{path: a, type: chat_template, roles_to_train: []}]", "other roles"),
        (AXOLOTL, "datasets: [{path: a.txt, type: completion, ds_type: json}]", "rename the file"),
        (FACTORY, "do_eval: true", "only evaluates"),
        (TRL, "tokenizer_name_or_path: other", "another tokenizer"),
        (TRL, "lerning_rate: 1", "skip it with --ignore-key lerning_rate"),
        (AXOLOTL, "lerning_rate: 1", "skip it with --ignore-key lerning_rate"),
        (AXOLOTL, "special_tokens: {eos_tokn: a}", "--ignore-key special_tokens.eos_tokn"),
        (FACTORY, "lerning_rate: 1", "skip it with --ignore-key lerning_rate"),
        (FACTORY, "do_train: false", "jobs without training"),
        (AXOLOTL + "datasets:\n", "pretraining_dataset: a/huge", "downloads a dataset as a whole"),
        (AXOLOTL, "max_cost: 20", "pass Yeto's flags on the command line"),
        (AXOLOTL, "model_config: {rope_theta: 5}", "--ignore-key model_config.rope_theta"),
        (AXOLOTL, "optimizer: lion_8bit", '"lion_8bit" is not supported'),
        (TRL, "unused: &unused 5", "this key has no translation"),
        (AXOLOTL, "micro_batch_size: [1]", "a number is expected"),
        (AXOLOTL, "deepspeed: {scheduler: {type: OneCycle}}", "own optimizer or scheduler"),
        (LORA, "peft_layers_to_transform: [0]", "layers by number"),
        (FACTORY, "finetuning_type: oft", '"oft" is not supported'),
        (FACTORY, "dataset: other", 'has no dataset "other"'),
        (FACTORY, "template: unheard_of", 'no template "unheard_of"'),
        (LORA, "lora_target_modules: [embed_tokens]", "no LoRA for embed_tokens"),
        (TRL, "chat_template_path: org/model", "another model's template"),
        (TRL + "use_vllm: true\n", "adam_epsilon: 0.1", "RL has no --adam-epsilon"),
        (TRL, "reward_funcs: [mine.score]", "runs only if you ask"),
    ],
)
def test_what_would_change_the_result_is_refused_by_name(translate, start, key, obstacle):
    done = translate(start + key)
    assert done.returncode != 0 and done.stderr.count("error[") == 1, done.stderr
    assert obstacle in done.stderr and f"run.yaml:{len(start.splitlines()) + 1}:" in done.stderr


def test_other_keys_are_listed_without_their_values(translate):
    printed = translate(LORA + "tf32: true\nhub_token: s3cret\nload_in_8bit: true\nqat:").stdout
    assert "beyond rounding: hub_token, tf32\n" in printed and "s3cret" not in printed
    assert "warning: run.yaml:9: load_in_8bit" in printed


@pytest.mark.parametrize(
    "keys",
    ["output_dir: Qwen-DPO", "output_dir: Qwen-Reward", "output_dir: Qwen-RLOO\nuse_vllm: true"],
)
def test_a_file_that_may_be_for_another_trainer_is_not_guessed(translate, keys):
    assert "pass --training-mode" in translate(TRL + keys).stderr


def test_a_dataset_that_llama_factory_names_twice_is_read_once(translate):
    assert flags_of(translate(FACTORY + "dataset: tasks,tasks")) == flags_of(translate(FACTORY))


@pytest.mark.parametrize("key", ["field_system", "field_tools", "chat_template_jinja"])
def test_a_key_that_axolotl_ignores_gets_a_warning(translate, key):
    entry = {"path": "a/b", "type": "chat_template", key: "other"}
    assert f"{key}: Yeto" in translate(AXOLOTL + f"datasets: [{entry}]").stdout


def test_the_mixtures_of_the_alignment_handbook_are_sources(translate):
    entry = "{id: a/b, split: s, weight: 0.5, columns: [messages]}"
    flags = flags_of(translate(f"model_name_or_path: m\ndataset_mixture:\n  datasets: [{entry}]"))
    assert flags["data"] == ["a/b#only=messages,slice=:50%,split=s"]
    flags = flags_of(translate("model_name_or_path: m\ndataset_mixer: {a/b: 1.0}"))
    assert flags["data"][0].endswith("split=train") and flags["val-data"][0].endswith("split=test")


def test_evaluation_in_another_prompt_format_is_noted():
    plain, chat = [{"prompt_format": "text"}], [{"prompt_format": "chat"}]
    assert "chat template" in _other_prompts("text", chat)[0]
    assert _other_prompts("text", plain) == _other_prompts("chat", chat) == []


def test_other_data_does_not_lose_the_format_silently(translate):
    assert "append #format=alpaca-text" in translate(AXOLOTL, "--data=mine.jsonl").stdout


def preview(data, source):
    return data.json("preview", "--model", data.model("qwen"), "--data", source, "--rows=99")[
        "rows"
    ]


@pytest.mark.parametrize(
    "options, rows",
    [
        ("slice=25%:35%", [2, 3]),
        ("slice=:17.5%", [0, 1]),
        ("slice=-3:,rows=2", [7, 8]),
        ("slice=8:50", [8, 9]),
    ],
)
def test_a_slice_has_the_rows_of_the_datasets_library(data, options, rows):
    data.rows(*({"prompt": "Say ", "completion": str(n)} for n in range(10)))
    assert [int(marked(row)[0]) for row in preview(data, f"rows.jsonl#{options}")] == rows


def test_a_field_gets_the_first_format_whose_columns_are_filled(data):
    data.rows({"q": 'a"{b}', "hint": "h", "a": [1, 2]}, {"q": "c", "hint": "", "a": [3, 4]})
    rows = preview(data, "rows.jsonl#prompt={q}%2Ch{?hint}%0A,prompt={{{q}}},completion={a.1}!")
    texts = ["".join(piece["text"] for piece in row["pieces"]) for row in rows]
    assert texts == ['a"{b},h\n2!<|im_end|>', "{c}4!<|im_end|>"]


@pytest.mark.parametrize("options", ["slice=5", "slice=4:2", "text={a", "output=answer", "files=x"])
def test_a_wrong_source_option_is_refused(data, options):
    data.rows({"text": "a"})
    done = data("check", "--model", data.model("qwen"), "--data", f"rows.jsonl#{options}")
    assert done.returncode != 0 and options.partition("=")[0] in done.stderr


def test_a_validation_share_is_rounded_up_as_in_the_other_trainers(data):
    data.rows(*[{"text": "the same"}] * 30)
    flags = ("--data=rows.jsonl", "--val-fraction=0.11", "--conventions=llama-factory")
    assert data.json("stats", "--model", data.model("qwen"), *flags)["heldout_rows"] == 4


def test_short_rows_and_system_messages_can_be_left_out(data):
    data.rows(*({"system": "x" * 99, "question": "q", "answer": "a" * n} for n in (1, 2, 99)))
    source = "--data=rows.jsonl#min-tokens=99,drop=system"
    (rule,) = data.json("stats", "--model", data.model("qwen"), source)["rules"]
    assert (rule["rule"], rule["dropped"]) == ("too-short", 2)


TURN = {"role": "assistant", "content": "good"}
PAIRS = "base_model: qwen\nlearning_rate: 1\nrl: dpo\ndatasets: [{path: rows.jsonl, type: %s}]"


@pytest.mark.parametrize(
    "config, row, prompt",
    [
        (
            "model_name_or_path: qwen\ndataset_name: rows.jsonl",
            {"text": ">good", "instruction": "a", "output": "b"},
            ">",
        ),
        (
            "model_name_or_path: qwen\ndataset_name: rows.jsonl\ndataset_text_field: messages\n"
            "assistant_only_loss: true",
            {"messages": talk("Q", "good")},
            "user\nQ",
        ),
        (
            PAIRS % "chat_template.default",
            {"messages": "Q", "chosen": "good", "rejected": "bad"},
            "user\nQ",
        ),
        (
            PAIRS % "chat_template.default, field_messages: c",
            {"c": talk("Q"), "chosen": TURN, "rejected": TURN | {"content": "bad"}},
            "user\nQ",
        ),
        (
            PAIRS % "chat_template.argilla_chat",
            {"chosen": talk("Q", "good"), "rejected": talk("Q", "bad")},
            "user\nQ",
        ),
        (
            PAIRS % "chatml.ultra",
            {"prompt": "Q", "chosen": talk("", "good"), "rejected": talk("", "bad")},
            "user\nQ",
        ),
        (
            PAIRS % "{field_prompt: q, prompt_format: '{system}[{prompt}]'}",
            {"q": "Q", "chosen": "good", "rejected": "bad"},
            "[Q]",
        ),
    ],
)
def test_rows_are_read_as_their_trainer_reads_them(data, config, row, prompt):
    data.model("qwen")
    data.rows(row).with_name("run.yaml").write_text(config)
    first = data.json("preview", "--config=run.yaml")["rows"][0]
    assert prompt in first["pieces"][0]["text"] and "good<|im_end|>" in marked(first)


@pytest.mark.parametrize(
    ("path", "data"), [("json", "pairs.jsonl"), ("./json", "./json/pairs.jsonl")]
)
def test_the_name_of_a_loader_wins_over_a_folder(translate, tmp_path, path, data):
    (tmp_path / "json").mkdir()
    text = f"model_name_or_path: m\ndatasets: [{{path: {path}, data_files: pairs.jsonl}}]"
    assert flags_of(translate(text))["data"][0].partition("#")[0] == data
