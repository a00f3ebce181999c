# SPDX-License-Identifier: Apache-2.0
"""What `--print-config` makes of the GRPO files of TRL, open-r1 and Axolotl."""

import json
import os
import subprocess

import pytest
import yaml

TRL = "model_name_or_path: m\ndataset_name: org/rows\nuse_vllm: true\n"
OPEN_R1 = TRL + "reward_funcs: [accuracy, format]\n"
AXOLOTL = "base_model: m\nlearning_rate: 1\ndatasets: [{path: a/b}]\nrl: grpo\n"
THREE = TRL + "reward_funcs: [accuracy_reward, mine.short, mine.kind]\nreward_weights: [1, 2, 3]\n"
BOTH = "--reward-function=mine.py:kind --reward-function=mine:short"


@pytest.fixture
def launch(tmp_path):
    def run(text, line=""):
        (tmp_path / "run.yaml").write_text(text)
        command = [os.environ["YETO_BIN"], "launch", "--config=run.yaml", "--print-config"]
        return subprocess.run(command + line.split(), cwd=tmp_path, capture_output=True, text=True)

    return run


@pytest.mark.parametrize("file", ["src/open_r1/rewards.py", "open_r1/rewards.py"])
def test_a_fork_must_choose_between_its_rewards_and_ours(launch, tmp_path, file):
    (tmp_path / file).parent.mkdir(parents=True)
    (tmp_path / file).write_text("def format_reward(completions, **_): ...")
    ours, own = "open-r1:accuracy", f"{file}:format_reward"
    refused = launch(OPEN_R1, f"--reward-function={ours}")
    assert refused.returncode == 65
    assert f"--reward-function {own}" in refused.stderr and "accuracy" not in refused.stderr
    chosen = launch(OPEN_R1, f"--reward-function={own} --reward-function={ours}")
    assert settings_of(chosen)["reward-function"] == [ours, own]


def settings_of(done):
    """The flags, and the members of the algorithm spec."""
    assert done.returncode == 0, done.stderr
    flags = yaml.safe_load(done.stdout)
    return flags | json.loads(flags["rl-algorithm-spec"])


@pytest.mark.parametrize(
    "text, line, functions, weights",
    [
        (THREE, BOTH, "trl:accuracy_reward mine:short mine.py:kind", "1,2,3"),
        (
            THREE,
            f"{BOTH} --reward-weights=7,8",
            "trl:accuracy_reward mine:short mine.py:kind",
            "1,8,7",
        ),
        (
            THREE,
            f"--reward-function=regex:a {BOTH}",
            "trl:accuracy_reward mine:short mine.py:kind regex:a",
            "1,2,3,1",
        ),
        (OPEN_R1, "--reward-function=own.py:format", "open-r1:accuracy own.py:format", None),
        (OPEN_R1, "--reward-weights=4,5", "open-r1:accuracy open-r1:format", "4,5"),
        (TRL + "reward_funcs: [code]", "--reward-function=code:2", "code:2", None),
        (TRL + "system_prompt: S", "", "open-r1:accuracy open-r1:format open-r1:tag_count", None),
        (
            TRL + "reward_funcs: [cosine]\ncosine_max_len: 50\nrepetition_n_grams: 2",
            "",
            "open-r1:cosine:cosine_max_len=50",
            None,
        ),
        (
            AXOLOTL + "trl: {reward_funcs: [a.score, b.score], reward_weights: [1, 2]}",
            "--reward-function=lib/b.py:score --reward-function=a:score",
            "a:score lib/b.py:score",
            "1,2",
        ),
    ],
)
def test_rewards_and_weights_are_matched_by_name(launch, text, line, functions, weights):
    flags = settings_of(launch(text, line))
    assert (flags["reward-function"], flags.get("reward-weights")) == (functions.split(), weights)


@pytest.mark.parametrize(
    "text, line, error",
    [
        (THREE, "--reward-function=mine.py:short", "pass --reward-function mine:kind"),
        (THREE, f"{BOTH} --reward-weights=1,2,3", "3 numbers for 2"),
        (OPEN_R1 + "reward_weights: [1]", "", "1 weights for 2 rewards"),
        (OPEN_R1, "--reward-function=a:format --reward-function=b:format", "both a:format and"),
        (TRL + "reward_funcs: [a.f, b.f]", "--reward-function=c:f", "reward a.f runs only"),
        (TRL + "reward_funcs: [cf_code]", "", "Yeto has no reward cf_code"),
        (TRL + "loss_type: cispo\nepsilon_high: 0.28", "", "the largest ratio itself"),
        (TRL + "loss_type: sapo", "", '"sapo" is not supported'),
        (TRL + "sync_ref_model: true\nbeta: 0.1", "", "this variant of GRPO"),
    ],
)
def test_what_cannot_be_kept_is_refused(launch, text, line, error):
    done = launch(text, line)
    assert done.returncode != 0 and error in done.stderr, done.stderr


KL, TEMPERATURE, LENGTH = "rl-kl-coef", "rollout-temperature", "rollout-max-response-len"


@pytest.mark.parametrize(
    "text, line, expected",
    [
        (TRL, "", {KL: 0, LENGTH: 512, "aggregation": "token_mean", "kl_estimator": "k2"}),
        (TRL + "use_bias_correction_kl: false", "", {"kl_estimator": None, "kl_clamp": 0}),
        (
            TRL + "vllm_device: auto",
            "",
            {KL: 0.04, TEMPERATURE: 0.9, LENGTH: 256, "aggregation": "sequence_mean"},
        ),
        (TRL + "vllm_device: auto\nepsilon: 0.1", "", {KL: 0.04, "rollout-top-k": 50}),
        (TRL + "vllm_device: auto\nbeta: 0", "", {KL: 0}),
        (TRL + "max_prompt_length: 9", "", {KL: 0, LENGTH: 256, "overlong": "drop"}),
        (OPEN_R1, "", {KL: 0.04, TEMPERATURE: 1, "data-columns": ["ignore=messages"]}),
        (OPEN_R1 + "per_device_train_batch_size: 1", "", {"aggregation": "sequence_mean"}),
        (OPEN_R1 + "importance_sampling_level: sequence", "", {KL: 0, "loss": "gspo"}),
        (
            OPEN_R1 + 'dataset_prompt_column: q\nsystem_prompt: "a\\nb"',
            "--data-columns=ignore=x",
            {
                "data-columns": ["ignore=x", "prompt=q"],
                "system-prompt": "a\nb",
                "rl-prompt-format": "chat",
            },
        ),
        (AXOLOTL, "", {LENGTH: 256, "kl_estimator": None}),
        (TRL + "max_completion_length: null", "", {LENGTH: 4096}),
        (TRL + "top_k: -1", "", {"rollout-top-k": None}),
        (TRL + "loss_type: cispo", "", {"loss": "cispo", "clip_low": 1, "clip_high": 4}),
        (TRL + "num_generations: 3", "", {"rollout-batch-size": 3}),
        (
            TRL + "generation_batch_size: 32\nnum_iterations: 2\n"
            "max_steps: 80\nwarmup_steps: 16\nsave_steps: 24",
            "",
            {"rollout-batch-size": 4, "rl-mini-batches": 4, "rl-update-epochs": 2}
            | {"total-steps": 10, "warmup-steps": 2, "save-steps": 3},
        ),
        (
            TRL + "gradient_accumulation_steps: 4\nsteps_per_generation: 2",
            "",
            {"rollout-batch-size": 4, "rl-mini-batches": None},
        ),
        (TRL + "sync_ref_model: true\nsapo_temperature_pos: 2\ncache_implementation: a", "", {}),
    ],
)
def test_a_file_gets_the_settings_of_its_version(launch, text, line, expected):
    flags = settings_of(launch(text, line))
    assert {name: flags.get(name) for name in expected} == expected


@pytest.mark.parametrize(
    "keys, said",
    [
        ("vllm_device: auto", "vllm_device, so the file gets the defaults of TRL 0.15: beta 0.04"),
        ("max_prompt_length: 9", "set beta or pass --rl-kl-coef 0.04"),
        ("max_completion_length: null", "pass --max-completion-length"),
    ],
)
def test_the_plan_names_a_default_that_depends_on_the_version(launch, keys, said):
    assert said in launch(TRL + keys).stdout
