# SPDX-License-Identifier: Apache-2.0
"""The engines' own sizing code accepts Yeto's memory budget, for models of published sizes."""

import json
import subprocess
import sys

import pytest
from gpu_models import model_folder
from shared import engine_envs
from shared.engine_sizing import GIB, Case, size_engines

from yeto.engines.memory import (
    CONTEXT_BYTES,
    OWN_FRACTION,
    RUNTIME_BYTES,
    SHARED_FRACTION,
    GpuMemory,
)
from yeto.engines.pool import Limits
from yeto.engines.settings import ModelFacts, Settings
from yeto.engines.sglang import Sglang
from yeto.engines.vllm import Vllm
from yeto.learner.options import parse

slow = pytest.mark.slow(reason="imports an engine")
WORKSPACE_BYTES = 512 << 20  # SGLang gives it to FlashInfer for Qwen's models.
LONG = "--rollout-max-response-len=8192"
# Model, GiB of the GPU, GPUs per engine, bytes that other processes hold, and the expected budget.
ROWS = [
    ("qwen3-8b", 40, 1, 1.5e9, 34.36e9),
    ("qwen3.5-9b", 40, 1, 1.5e9, 34.36e9),
    ("qwen3-8b", 45, 1, 1.5e9, 38.65e9),  # L40S
    ("qwen3-14b", 80, 1, 1.5e9, 68.72e9),
    ("qwen3-8b", 40, 2, 1.5e9, 34.36e9),
    ("qwen3-8b", 80, 1, 1.5e9, 68.72e9),
    ("llama-70b", 80, 4, 3e9, 68.72e9),
    ("qwen3-8b", 45, 1, 18.2e9, 27.70e9),
]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return tmp_path_factory.mktemp("models")


@pytest.fixture
def cases(models):
    def case(name, gib, gpus, taken, _):
        flags = (LONG, f"--rollout-num-gpus-per-engine={gpus}")
        return Case(model_folder(name, models), gib * GIB, gib * GIB - taken, flags)

    return [case(*row) for row in ROWS]


@slow
@pytest.mark.parametrize("locked", [True, False])
def test_sglang_gets_the_cache_that_the_planner_counts_on(cases, locked, monkeypatch):
    if locked:
        monkeypatch.setenv("YETO_TEST_SGLANG_PATH", str(engine_envs.install("locked_sglang")))
    too_small = cases[0]._replace(flags=("--rollout-memory-fraction=0.4",))
    large = cases[0]._replace(flags=(LONG, "--rollout-concurrency=700"))
    *results, wide, refused = size_engines("sglang", *cases, large, too_small)
    assert wide.graph_batch == 700
    assert results[0].kv_bytes - wide.kv_bytes >= wide.graph_bytes - results[0].graph_bytes > 0
    assert "no GPU memory for the KV cache" in refused.error
    for (name, gib, gpus, _, budget), case, sized in zip(ROWS, cases, results, strict=True):
        print(name, gib, gpus, sized)
        assert sized.error is None
        facts = ModelFacts.read(case.model)
        planned = budget - 1.9e9 - 2 * facts.parameters / gpus
        assert sized.kv_bytes + sized.state_bytes == pytest.approx(planned, abs=0.3e9)
        assert sized.tokens == sized.kv_bytes * gpus // (2 * facts.kv_values)
        assert sized.tokens > 6 * 9216 and sized.responses >= 16
        assert sized.graph_batch >= sized.responses and sized.prefill_graphs == "disabled"
        logits = 4 * sized.graph_batch * facts.vocabulary
        assert CONTEXT_BYTES + WORKSPACE_BYTES + logits + sized.graph_bytes <= RUNTIME_BYTES
        assert bool(sized.state_bytes) == (name == "qwen3.5-9b")


@slow
def test_vllm_finds_its_share_free(cases):
    for (*_, budget), sized in zip(ROWS, size_engines("vllm", *cases), strict=True):
        assert sized.error is None and sized.budget_bytes == pytest.approx(budget, rel=1e-3)


def planned_island(models, *flags):
    command = [sys.executable, "-m", "yeto", "shape", "--offline", "--training-mode=rl", *flags]
    command += [f"--model={model_folder('qwen3-8b', models)}", "-o", "json"]
    plan = json.loads(subprocess.check_output([*engine_envs.LOOPBACK_ONLY, *command]))
    (island,) = plan["rl"]["islands"]
    return island


@pytest.mark.parametrize(
    ("flags", "share"), [((), SHARED_FRACTION), (("--rl-rollout-gpus=1",), OWN_FRACTION)]
)
def test_the_planner_has_the_same_budget(models, flags, share):
    island = planned_island(models, "--gpu=aws:8xh100", *flags)
    assert island["engines"]["reserved_gb"] == pytest.approx(share * island["trainer"]["card_gb"])
    assert island["engines"]["terms"]["runtime"] == pytest.approx(RUNTIME_BYTES / 1e9)


def settings_of(model, *flags, gpu=None):
    fixed = "--training-mode=rl --data=unused --out-dir=unused --reward-function=math --device=cuda"
    options = parse([*fixed.split(), f"--model={model}", *flags])
    return Settings(options, model, ModelFacts.read(model), 1, True, gpu)


@pytest.mark.parametrize("flag", ["--rollout-concurrency=700", "--deterministic"])
def test_planner_and_engine_both_budget_larger_graphs_and_workspaces(models, flag):
    planned = planned_island(models, "--gpu=ssh:1xh100@box", flag)["engines"]["terms"]["runtime"]
    settings = settings_of(model_folder("qwen3-8b", models), flag, gpu=GpuMemory(80e9, 80e9))
    assert planned > 3 and settings.static_bytes / 1e9 == pytest.approx(64 - planned)


def test_a_sleeping_sglang_releases_its_graphs_and_the_rest_is_planned(models):
    settings = settings_of(model_folder("qwen3-8b", models))
    assert Sglang.variables(settings, "key")["SGLANG_MEMORY_SAVER_CUDA_GRAPH"] == "1"
    flags = ["--rollout-memory-fraction=0.25", "--gradient-checkpointing=off"]
    island = planned_island(models, "--gpu=ssh:1xh100@box", *flags)
    logits, adapters = 4 * 256 * 151936, 2 * 2 * 43.6e6
    asleep = (0.6e9 + WORKSPACE_BYTES + logits + adapters) / 1e9
    beside_trainer = island["peak_gb_per_device"] - island["trainer"]["per_gpu_gb"]
    assert beside_trainer == pytest.approx(asleep, abs=0.01)


def test_vllm_has_graphs_for_a_batch_above_its_default(models):
    model = model_folder("qwen3-8b", models)
    settings = settings_of(model, "--rollout-concurrency=700")
    assert "--max-cudagraph-capture-size=704" in Vllm.arguments(settings, model)


def test_vllm_runs_no_more_sequences_than_linear_attention_states_fit(models):
    model = model_folder("qwen3.5-9b", models)
    for gib, sequences in ((80, 256), (27, 49)):  # 2.5 GB of cache, and 50 MB for each.
        settings = settings_of(model, gpu=GpuMemory(gib * GIB, gib * GIB))
        assert f"--max-num-seqs={sequences}" in Vllm.arguments(settings, model)


def test_the_time_limits_allow_for_70b_and_32k_tokens(models):
    flags = ("--rollout-max-response-len=32768", "--rollout-num-gpus-per-engine=8")
    limits = Limits().scaled(settings_of(model_folder("llama-70b", models), *flags))
    assert min(limits.start_seconds, limits.load_seconds) > 2 * 141e9 / (125 << 20)  # Plain gp3.
    assert limits.prefill_seconds > 2 * 70e9 * 32768 / (8 * 0.1 * 70e12)  # A tenth of an A10G.
