# SPDX-License-Identifier: Apache-2.0
"""The real Miles and verl against the native backend and plain Transformers, on the same recorded
samples. The checks are in rl_framework_cases.py, because they run in the framework's interpreter.

To test Miles 0.1.0, set YETO_TEST_MILES_PATH to three folders, separated by colons: its source, the
Megatron-LM commit in its release-lock.json, and SGLang 0.5.16 with msgspec, einops, xgrammar and
apache-tvm-ffi.
"""

from itertools import cycle
from pathlib import Path

import pytest
from safetensors.torch import load, save_file
from shared.combinations import VARIANT
from shared.models.family_fixtures import PUBLISHED, make_published
from shared.models.model_fixtures import make_family
from shared.models.parents import make_parent
from shared.rl.rl_framework_cases import family_trains
from shared.rl.rl_framework_process import FrameworkProcess

FULL, LORA = ("--tuning", "full"), ("--tuning", "lora")
MEGATRON = ("--island-backend", "megatron")
TP, PP, EP = ("--tensor-parallel", 2), ("--pipeline-parallel", 2), ("--expert-parallel", 2)
CHUNKS = ("--loss-chunk", 4000)
RECOMPUTE = ("--gradient-checkpointing", "on")
LLAMA3_ROPE = {
    "rope_type": "llama3", "rope_theta": 500.0, "factor": 8.0, "low_freq_factor": 1.0,
    "high_freq_factor": 4.0, "original_max_position_embeddings": 32,
}  # fmt: skip
YARN_ROPE = {
    "rope_type": "yarn", "rope_theta": 500.0, "factor": 4.0, "original_max_position_embeddings": 32,
}  # fmt: skip
MODELS = {
    "tied": ("llama", {"tie_word_embeddings": True, "attention_dropout": 0.5}),
    "llama": ("llama", {}),
    "qwen2": ("qwen2", {}),
    "qwen3": ("qwen3", {"tie_word_embeddings": True}),
    "moe": ("qwen3_moe", {"norm_topk_prob": True}),
    "windowed": ("mistral", {"sliding_window": 3}),
    "scaled": ("llama", {"rope_parameters": LLAMA3_ROPE}),
    "yarn": ("qwen3", {"rope_parameters": YARN_ROPE}),
    "unnormed": ("qwen3_moe", {"norm_topk_prob": False}),
    "recurrent": ("mamba", {}),
    "stray_window": ("llama", {"sliding_window": 3}),
}


def row(name, model, ranks, *flags, slow=True):
    label = "-".join(str(word).lstrip("-") for word in (name, model, ranks, *flags))
    marks = [pytest.mark.slow(reason="a variant of another test")] if slow else []
    return pytest.param(name, model, ranks, flags, id=label, marks=marks)


def rows(*every):
    return pytest.mark.parametrize(("name", "model", "ranks", "flags"), every)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """`run(framework, case, model, ranks, flags, *arguments)`"""
    processes, models = {}, {}

    def call(name, case, model, ranks, flags, *arguments):
        if isinstance(model, Path):
            models[model] = model
        elif model not in models:
            family, changes = MODELS[model]
            models[model] = make_family(tmp_path_factory.mktemp(model), family, **changes)
        arguments, key = (models[model], *arguments), (name,)
        if name == "verl" and "megatron" in flags and case != "verl_parses":
            key = (name, "bridge")
            if case != "bf16_keeps_small_updates":
                case, arguments = "verl_in_float32", (case, *arguments)
        if key not in processes:
            processes[key] = FrameworkProcess(*key)
        processes[key](case, ranks, *arguments, flags=flags)

    yield call
    for process in processes.values():
        process.close()


@rows(
    row("verl", "tied", 1, *LORA, *RECOMPUTE),
    row("verl", "tied", 2, *FULL, "--micro-batch-size", 4),
    row("verl", "llama", 2, *LORA, "--lora-targets", "q_proj,down_proj", "--packing", "off"),
    row("verl", "moe", 2, *FULL, "--deterministic", "--threads", 2),
    row("verl", "tied", 2, *MEGATRON, *FULL, "--packing", "off", *RECOMPUTE),
    row("verl", "llama", 2, *MEGATRON, *FULL, *TP, *CHUNKS),
    row("verl", "qwen3", 2, *MEGATRON, *FULL, *PP, "--micro-batch-size", 3),
    row("verl", "moe", 4, *MEGATRON, *FULL, *TP, *PP, *EP),
    row("miles", "tied", 1, *FULL, *RECOMPUTE, slow=False),
    row("miles", "tied", 1, *LORA, slow=False),
    row("miles", "moe", 2, *FULL, "--micro-batch-size", 4, "--deterministic", "--threads", 2),
    row("miles", "scaled", 2, *MEGATRON, *FULL, "--packing", "off"),
    row("miles", "qwen2", 2, *LORA, *TP, *RECOMPUTE, *CHUNKS),
    row("miles", "yarn", 2, *LORA, *TP, "--lora-r", 3),
    row("miles", "windowed", 2, *LORA, *TP, "--lora-targets", "v_proj,up_proj"),
    row("miles", "tied", 2, *MEGATRON, *FULL, *PP, "--micro-batch-size", 3),
    row("miles", "moe", 2, *MEGATRON, *FULL, *TP),
    row("miles", "unnormed", 2, *MEGATRON, *FULL, *EP),
    row("miles", "moe", 4, *LORA, *TP, *PP, *EP),
    row("miles", "qwen2", 2, *LORA, *RECOMPUTE, "--micro-batch-size", 1),
    row("miles", "llama", 2, *LORA, *PP, "--lora-targets", "v_proj,up_proj", "--packing", "off"),
    row("miles", "moe", 2, *LORA, *EP),
)
def test_update_equals_native_and_plain_and_resumes_exactly(
    run, tmp_path, name, model, ranks, flags
):
    run(name, "same_update", model, ranks, flags, tmp_path)
    run(name, "resume", model, ranks, flags, tmp_path, 0)


@rows(
    row("verl", "llama", 2, *FULL),
    row("verl", "llama", 2, *MEGATRON, *FULL, *TP),
    row("miles", "tied", 2, *FULL),
    row("miles", "llama", 2, *MEGATRON, *FULL, *TP),
)
def test_a_cut_resumes_on_one_rank_with_fsdp(run, tmp_path, name, model, ranks, flags):
    run(name, "same_update", model, ranks, flags, tmp_path)
    run(name, "resume", model, 1, FULL, tmp_path, 1e-3)


@rows(
    row("verl", "tied", 2, *LORA),
    row("verl", "tied", 2, *MEGATRON, *FULL),
    row("verl", "qwen2", 2, *MEGATRON, *FULL, *TP),
    row("miles", "tied", 2, *FULL),
    row("miles", "tied", 2, *LORA),
    row("miles", "qwen2", 2, *MEGATRON, *FULL, *TP),
)
def test_gradients_can_be_replaced_and_a_step_that_is_not_finite_changes_nothing(
    run, name, model, ranks, flags
):
    run(name, "unusual_steps", model, ranks, flags)


@rows(
    row("verl", "tied", 1, *FULL),
    row("verl", "tied", 2, *MEGATRON, *FULL, *TP),
    row("verl", "tied", 2, *MEGATRON, *FULL),
    row("miles", "tied", 1, *FULL),
    row("miles", "tied", 2, *MEGATRON, *FULL, *TP),
)
def test_bf16_has_float32_master_weights(run, name, model, ranks, flags):
    run(name, "bf16_keeps_small_updates", model, ranks, flags)


def family_rows():
    """Each family trains natively and on one framework, since both take their FSDP model from
    fsdp_policy.py. Ranks that apply the head in different numbers of chunks must stay in step."""
    common = (*RECOMPUTE, *CHUNKS)
    for name, ranks, tuning in (("native", 1, LORA), ("verl", 2, LORA), ("miles", 2, FULL)):
        yield row(
            name, "qwen3_5", ranks, *tuning, *common, "--packing", "on", slow=name != "native"
        )
    settings = cycle([("miles", FULL, LORA), ("verl", LORA, FULL), ("verl", FULL, LORA)])
    for family, (name, tuning, native_tuning) in zip(PUBLISHED, settings, strict=False):
        yield row("native", family, 1, *native_tuning, *common)
        yield row(name, family, 2, *tuning, *common)
    for family, tuning in (("llama", FULL), ("qwen2", LORA), ("qwen3", FULL), ("qwen3_moe", LORA)):
        yield row("miles", family, 1, *MEGATRON, *tuning, *common)


@rows(*family_rows())
def test_a_family_trains_as_in_transformers(run, tmp_path, name, model, ranks, flags):
    base = make_published(tmp_path / "base", model)
    if name == "native":
        family_trains(flags, base, tmp_path / "release")
    else:
        run(name, "family_trains", base, ranks, flags, tmp_path / "release")


@rows(row("verl", "qwen2", 2, *FULL), row("miles", "qwen2", 2, *FULL))
def test_a_tied_head_may_be_stored_too(run, tmp_path, name, model, ranks, flags):
    """As in the small Qwen3 models."""
    file = make_published(tmp_path / "base", model) / "model.safetensors"
    tensors = load(file.read_bytes())
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"].clone()
    save_file(tensors, file, {"format": "pt"})
    run(name, "family_trains", file.parent, ranks, flags, tmp_path / "release")


@rows(row("miles", "qwen3_5", 1, *FULL), row("miles", "qwen3_moe", 2, *MEGATRON, *FULL))
def test_a_release_leaves_miles_in_bf16(run, tmp_path, name, model, ranks, flags):
    base = make_published(tmp_path / "base", model)
    run(name, "miles_releases_without_float32", base, ranks, flags, tmp_path)


@rows(
    row("miles", "llama", 2, *FULL, "--rl-backend-arg=--fsdp-cpu-offload"),
    row("verl", "llama", 2, *LORA, "--rl-backend-arg=model.use_fused_kernels=true"),
    row("verl", "llama", 2, *LORA, "--rl-backend-arg=engine.fsdp_size=1"),
)
def test_a_frameworks_option_leaves_the_update_right(run, tmp_path, name, model, ranks, flags):
    run(name, "family_trains", model, ranks, flags, tmp_path)


def test_llama_ignores_a_sliding_window_in_its_configuration(run):
    run("miles", "scores_match", "stray_window", 1, LORA)


@rows(row("verl", "recurrent", 1, *FULL), row("miles", "recurrent", 1, *FULL))
def test_a_recurrent_model_is_not_packed(run, name, model, ranks, flags):
    # verl pads. In Transformers itself, a padded batch of this model is 1.2e-4 from single samples.
    run(name, "scores_match", model, ranks, flags, 5e-4 if name == "verl" else 5e-5)
    run(name, "refuses", model, ranks, (*flags, "--packing", "on"), "packed")


megatron_layouts = pytest.mark.parametrize(
    ("model", "tuning", "sizes"), [("llama", FULL, (*TP, *PP)), ("moe", LORA, (*TP, *PP, *EP))]
)


@pytest.mark.slow(reason="imports verl; test_rl_verl_run.py has the quick case")
@megatron_layouts
def test_verl_parses_the_megatron_configuration(run, tuning, model, sizes):
    flags = (*MEGATRON, "--dtype", "bf16", "--ranks", 4, *tuning, *sizes)
    run("verl", "verl_parses", model, 1, flags)


@pytest.mark.slow(reason="imports verl; test_rl_verl_run.py has the quick case")
def test_an_option_that_verl_does_not_know_is_refused(run):
    flags = ("--rl-backend-arg", "engine.no_such_key=1")
    run("verl", "refuses", "tied", 1, flags, "verl refuses its configuration.*no_such_key")


@rows(row("miles", "tied", 2, *LORA, *PP))
def test_the_update_is_the_same_on_ray(run, tmp_path, name, model, ranks, flags):
    run(name, "miles_on_ray", model, ranks, flags, tmp_path)


@megatron_layouts
def test_miles_parses_the_megatron_configuration(run, tuning, model, sizes):
    run("miles", "miles_parses", model, 8, (*MEGATRON, *tuning, *sizes))


@VARIANT
@pytest.mark.parametrize("flags", [(*FULL, *RECOMPUTE), (*LORA, *TP, *RECOMPUTE)], ids=str)
def test_options_for_miles_are_passed_on_unless_they_are_ours_or_unknown(run, flags):
    run("miles", "miles_takes_an_option", "moe", 2, flags)
    run("miles", "miles_spellings_are_refused", "moe", 2, flags)
    unknown = (*flags[:2], "--rl-backend-arg=--no-such-option")
    run("miles", "refuses", "moe", 1, unknown, "Miles refuses its arguments")


@pytest.mark.slow(reason="imports verl; test_rl_verl_run.py has the quick case")
def test_the_safeguards_of_the_loss_are_those_of_verl(run):
    run("verl", "verl_has_the_same_losses", "tied", 1, ())


@rows(
    row("verl", "rows", 2),
    row("verl", "rslora", 1),
    row("verl", "experts", 1),
    row("verl", "new_tables", 1),
    row("miles", "rows", 2, *TP),
    row("miles", "pattern", 1),
    row("miles", "table_lora", 1),
    row("miles", "new_tables", 1),
)
def test_a_branch_starts_as_its_parent(run, tmp_path, name, model, ranks, flags):
    base, parent = make_parent(tmp_path, model, 1)
    run(name, "starts_as_parent", base, ranks, flags, parent, tmp_path)
