# SPDX-License-Identifier: Apache-2.0
"""An adapter that is merged into 16-bit weights gets a warning."""

import json

import pytest
from shared.rl.rl_engine_fixtures import engine_options

from yeto.learner.base import BaseFolder
from yeto.learner.log import log
from yeto.rl.rounds.adapter_rounding import warn_of_rounding

VLLM = "--device cuda --rollout-engine vllm"


@pytest.fixture
def warning_of(tmp_path, monkeypatch):
    def run(kind, flags):
        warnings, config = [], {"model_type": kind}
        monkeypatch.setattr(log, "warning", warnings.append)
        (tmp_path / "config.json").write_text(json.dumps(config))
        options = engine_options(tmp_path, *flags.split())
        base = BaseFolder(tmp_path, "local", "base", None, config, (), {})
        warn_of_rounding(options, base)
        return "".join(warnings)

    return run


@pytest.mark.parametrize(
    ("kind", "flags", "cause"),
    [
        ("qwen3_5", "--device cuda", "but --rollout-engine vllm can"),
        ("qwen3_5", "--rl-rollout-fleet local:1xcpu,local:1xa100", "can"),
        ("llama", f"{VLLM} --lora-targets q_proj,v_proj", ""),
        ("llama", f"{VLLM} --lora-targets lm_head", "vllm cannot serve this adapter"),
        ("qwen3_5_moe", VLLM, ""),
        ("qwen3_next", VLLM, "vllm cannot serve this adapter"),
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
def test_only_a_rounded_adapter_gets_a_warning(warning_of, kind, flags, cause):
    warning = warning_of(kind, flags)
    assert bool(warning) == bool(cause) and warning.endswith(cause)
