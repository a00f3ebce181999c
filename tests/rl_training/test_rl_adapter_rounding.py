# SPDX-License-Identifier: Apache-2.0
"""An engine that rounds much gets importance sampling, also at policy age 0."""

import json

import pytest
from shared.rl.rl_engine_fixtures import engine_options

from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.rl.algorithms import load_spec
from yeto.rl.rounds.adapter_rounding import correct_for_rounding

VLLM = "--device cuda --rollout-engine vllm"


@pytest.fixture
def correct(tmp_path, monkeypatch):
    def run(kind, flags, **more):
        warnings, config = [], {"model_type": kind, **more}
        monkeypatch.setattr(log, "warning", warnings.append)
        (tmp_path / "config.json").write_text(json.dumps(config))
        options = engine_options(tmp_path, "--rl-max-policy-age=0", *flags.split())
        base = BaseFolder(tmp_path, "local", "base", None, config, (), {})
        spec = correct_for_rounding(load_spec(options), options, base)
        assert spec.sha256 == load_spec(options).sha256  # A resume compares this.
        return spec.uses_importance_weights, "".join(warnings)

    return run


@pytest.mark.parametrize(
    ("kind", "flags", "cause"),
    [
        ("qwen3_5", "--device cuda", "but --rollout-engine vllm can"),
        ("qwen3_5", "--rl-rollout-fleet local:1xcpu,local:1xa100", "can"),
        ("llama", f"{VLLM} --lora-targets q_proj,v_proj", ""),
        ("llama", f"{VLLM} --lora-targets lm_head", "vllm cannot serve this adapter"),
        ("qwen3_5_moe", VLLM, "vllm cannot serve this adapter"),
        ("llama", "--dora --dtype bf16", "hf cannot serve this adapter"),
        ("llama", "--device cuda --rl-release-format full", "--rl-release-format full"),
        ("llama", "--rl-release-format delta", "--rl-release-format delta"),
        ("qwen3_5", VLLM, ""),
        ("qwen3_5", "--device cuda --dtype fp32", ""),
        ("llama", "--device cuda", ""),
        ("llama", "--dora", ""),
        ("llama", "--rl-release-format full", ""),
    ],
)
def test_only_a_rounded_adapter_is_corrected(correct, kind, flags, cause):
    corrected, warning = correct(kind, flags)
    assert corrected == bool(warning) == bool(cause)
    assert warning.endswith(cause)


@pytest.mark.parametrize(
    ("flags", "corrected"),
    [
        (VLLM, True),
        ("--device cuda --tuning full", True),
        (f"{VLLM} --dtype fp32", False),
    ],
)
def test_experts_in_16_bits_are_corrected_without_a_warning(correct, flags, corrected):
    assert correct("qwen3_moe", flags, num_experts=8) == (corrected, "")


@pytest.mark.parametrize(
    ("flags", "config"),
    [
        ("--rl-rollout-fleet local:1xa100", {}),
        (f"{VLLM} --rollout-engine-arg=--kv-cache-dtype=fp8", {}),
        (VLLM, {"quantization_config": {"quant_method": "fp8"}}),
    ],
)
def test_an_engine_of_another_precision_is_corrected(correct, flags, config):
    assert correct("llama", flags, **config) == (True, "")


def test_the_user_can_turn_the_correction_off(correct, tmp_path):
    (spec := tmp_path / "spec.toml").write_text('importance_sampling = "off"')
    corrected, warning = correct("qwen3_5", f"--device cuda --rl-algorithm-spec {spec}")
    assert not corrected and "nothing corrects" in warning
