# SPDX-License-Identifier: Apache-2.0
"""What a plan knows of a model does not depend on the name of its family."""

import json
import math
import re
import sys
from pathlib import Path

import pytest
from shared.combinations import VARIANT
from shared.hub_server import hub
from shared.runs.shape_fixtures import CONFIG, answer, model, shape

__all__ = ["hub", "model"]  # fixtures

RL = "--training-mode=rl", "--gpu=aws:8xh200"


def write_sparse_weights(folder):
    """The tensors of CONFIG, in a file that takes no space."""
    hidden, ff = CONFIG["hidden_size"], CONFIG["intermediate_size"]
    block = {
        "self_attn.q_proj": (hidden, hidden), "self_attn.o_proj": (hidden, hidden),
        "self_attn.k_proj": (1024, hidden), "self_attn.v_proj": (1024, hidden),
        "mlp.gate_proj": (ff, hidden), "mlp.up_proj": (ff, hidden), "mlp.down_proj": (hidden, ff),
    }  # fmt: skip
    shapes = {f"model.layers.{n}.{name}": size for n in range(32) for name, size in block.items()}
    shapes |= dict.fromkeys(("model.embed_tokens", "lm_head"), (CONFIG["vocab_size"], hidden))
    header, end = {}, 0
    for name, size in shapes.items():
        begin, end = end, end + 2 * math.prod(size)
        header[f"{name}.weight"] = {"dtype": "BF16", "shape": size, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    with open(Path(folder, "model.safetensors"), "wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(file.tell() + end)


def speed_and_memory(model, family, *flags):
    config = CONFIG | {"model_type": family, "hidden_act": "silu"}
    Path(model, "config.json").write_text(json.dumps(config))
    (island,) = answer("--model", model, *flags)["islands"]
    assert "activations" in island["memory"]["terms"], "only the parameter count is known"
    return island["tokens_per_s"], island["memory"]["per_gpu_gb"]


@pytest.mark.parametrize("flags", [["--gpu=aws:1xl4"], ["--gpu=aws:8xh100", "--tuning=full"]])
def test_equal_sizes_get_equal_plans(model, flags):
    llama = speed_and_memory(model, "llama", *flags)
    assert speed_and_memory(model, "granite", *flags) == pytest.approx(llama, rel=0.01)

    # Only its tensors describe this one, and Liger has no kernels for it.
    native = *flags, "--kernel-backend=native"
    llama = speed_and_memory(model, "llama", *native)
    write_sparse_weights(model)
    assert speed_and_memory(model, "new_decoder", *native) == pytest.approx(llama, rel=0.01)


@pytest.mark.parametrize("family", ["gemma4", "gemma4_unified", "llama4", "glm4_moe", "granite"])
def test_newer_families_get_a_real_plan(model, family):
    Path(model, "config.json").write_text(json.dumps({"model_type": family}))
    (island,) = answer("--model", model, "--gpu=aws:8xh200")["islands"]
    assert island["memory"]["terms"]["activations"] > 0


def test_the_plan_warns_that_an_npu_is_slow_at_linear_attention(model):
    Path(model, "config.json").write_text(json.dumps({"model_type": "qwen3_5"}))
    warnings = answer("--model", model, "--gpu=ssh:8x910b2@box")["warnings"]
    assert any("no fast kernels on an NPU" in warning for warning in warnings)


def gets_long_responses(*flags, env=None):
    done = shape(*RL, "-o", "json", *flags, env=env)
    assert done.stdout, done.stderr
    return "8192: the model reasons" in done.stdout


@pytest.mark.parametrize("alias", ["glm45-air", "nemotron3-nano", "minimax-m2"])
def test_the_catalogue_knows_which_templates_think(alias):
    assert gets_long_responses(f"--model={alias}")


def default_length(*flags, env=None):
    done = shape(*RL, "-o", "json", *flags, env=env)
    assert done.stdout, done.stderr
    raised = re.search(r"--rollout-max-response-len (\d+): ", done.stdout)
    return int(raised[1]) if raised else None


@pytest.mark.parametrize(
    "agent",
    ["rl-env", "custom-agent-function-path", "custom-generate-function-path", "tool-config-path"],
)
def test_an_agent_gets_tokens_for_several_turns(agent):
    assert default_length(f"--{agent}=a:b", "--model=gemma4") == 32768


def test_an_agents_tokens_follow_the_user():
    thinking = "--rl-env=a:b", "--model=glm45-air"
    assert default_length(*thinking) == 32768
    assert default_length(*thinking, "--rollout-max-response-len=100") is None


def planned_agent(*flags):
    done = shape("--training-mode=rl", "--rl-env=a:b", "--model=qwen3-8b", *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_an_agents_limit_above_the_context_takes_no_more_memory():
    assert "--seq-len" not in planned_agent("--gpu=aws:8xh100", "--rollout-max-response-len=100000")


def test_an_agents_default_sequence_is_lowered_to_what_the_gpus_hold():
    assert "an agent's limits allow" in planned_agent("--gpu=aws:1xa10g")


@VARIANT
def test_an_agents_tokens_fit_the_context_of_a_model_on_the_hub(hub, tmp_path):
    config = json.dumps(CONFIG | {"max_position_embeddings": 2048}).encode()
    hub.add("org/short", {"config.json": config, "model.safetensors": b"x"})
    env = hub.environment(tmp_path) | {"YETO_PYTHON": sys.executable}
    assert default_length("--rl-env=a:b", "--model=org/short", "--no-offline", env=env) == 1024


def test_a_template_argument_turns_thinking_on():
    assert not gets_long_responses("--model=gemma4")
    assert gets_long_responses("--model=gemma4", "--template-arg=enable_thinking=true")
    assert gets_long_responses("--model=gemma4", "--template-arg=thinking=true")
    assert not gets_long_responses("--model=glm45-air", "--template-arg=thinking=false")


@VARIANT
@pytest.mark.parametrize(
    ("name", "template", "thinks"),
    [("org/plain", "<|channel|>analysis", True), ("org/qwen3-thinking", "{{ x }}", False)],
)
def test_a_template_on_the_hub_decides_and_not_the_name(hub, tmp_path, name, template, thinks):
    files = {"config.json": json.dumps(CONFIG).encode(), "chat_template.jinja": template.encode()}
    hub.add(name, files | {"model.safetensors": b"x"})
    env = hub.environment(tmp_path) | {"YETO_PYTHON": sys.executable}
    assert gets_long_responses(f"--model={name}", "--no-offline", env=env) == thinks
    assert gets_long_responses(f"--model={name}", env=env) == thinks, "from the cache"
    assert not [request for request in hub.requests if "safetensors" in request]
