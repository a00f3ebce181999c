# SPDX-License-Identifier: Apache-2.0
"""The real Megatron-Core, on the CPU with gloo, against the PyTorch backend. The checks that run on
the ranks are in megatron_cases.py."""

import json
import os
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.combinations import VARIANT, variant
from shared.engine_envs import install, megatron_path
from shared.fork_server import ForkServer
from shared.models.chat_fixtures import talk, write_rows
from shared.models.model_fixtures import make_family
from shared.models.parents import expect_continued, learner_flags, make_parent
from shared.paths import SHARED
from shared.training.forked_ranks import codes, forked
from shared.training.scripted_island import metrics_of
from shared.training.sharding import apart, last_state

from yeto.backends.megatron.check import check
from yeto.backends.megatron.checkpoint import EMBEDDING, HEAD, Checkpoint
from yeto.backends.megatron.layout import stage_layers
from yeto.backends.torch import distributed
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.options import parse

FULL, LORA, RECOMPUTE = "--tuning=full", "--tuning=lora", "--gradient-checkpointing=on"
DP, TP, PP, EP = "--ranks=2", "--tensor-parallel=2", "--pipeline-parallel=2", "--expert-parallel=2"
YARN = {"rope_type": "yarn", "rope_theta": 100.0, "factor": 4.0}
YARN |= {"original_max_position_embeddings": 64}
LLAMA3 = YARN | {"rope_type": "llama3", "low_freq_factor": 1.0, "high_freq_factor": 4.0}
DEEPSEEK = dict(
    model_type="deepseek_v3", num_hidden_layers=3, first_k_dense_replace=1, num_key_value_heads=4,
    q_lora_rank=16, kv_lora_rank=12, qk_nope_head_dim=8, qk_rope_head_dim=4, v_head_dim=6,
    n_routed_experts=12, n_group=4, topk_group=2, num_experts_per_tok=4, n_shared_experts=2,
    moe_intermediate_size=8, routed_scaling_factor=2.5, rms_norm_eps=1e-3,
    rope_parameters=YARN | {"mscale": 1.0, "mscale_all_dim": 0.7, "truncate": False},
)  # fmt: skip
MODELS = {
    "llama": (
        "llama",
        {"tie_word_embeddings": True, "rope_parameters": LLAMA3, "sliding_window": 5},
    ),
    "qwen3": ("qwen3", {"head_dim": 16, "rope_parameters": YARN}),
    "qwen3_moe": ("qwen3_moe", {"norm_topk_prob": True}),
    "deepseek": ("llama", DEEPSEEK),
    "qwen2": ("qwen2", {}),
    "mistral": ("mistral", {}),
    "half_moe": ("qwen3_moe", {"norm_topk_prob": False, "mlp_only_layers": [0]}),
    "all_experts": ("qwen3_moe", {"num_experts_per_tok": 4}),
    "small_deepseek": (
        "llama",
        DEEPSEEK | dict(q_lora_rank=None, n_group=1, topk_group=1, rope_parameters=None),
    ),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """From a name of MODELS to its folder. Norms and biases are random too."""
    root = tmp_path_factory.mktemp("megatron")

    def folder_of(name):
        if not (root / name).exists():
            file = (
                make_family(root / name, MODELS[name][0], **MODELS[name][1]) / "model.safetensors"
            )
            tensors = load_file(file)
            noisy = {k: v + 0.2 * torch.randn_like(v) for k, v in tensors.items() if v.dim() == 1}
            save_file({k: v.clone() for k, v in (tensors | noisy).items()}, file, {"format": "pt"})
        return root / name

    return folder_of


@pytest.fixture(scope="module")
def line(model, heldout_file, tmp_path_factory):
    """`line(model, *flags)`. A flag replaces an earlier one of the same name."""
    folder = tmp_path_factory.mktemp("rows")
    rows = [talk(f"say {i} " + "ok " * (i % 4), f"number {i} " + "na" * (i % 9)) for i in range(60)]
    common = [f"--data={write_rows(folder / 'rows.jsonl', rows)}", f"--val-data={heldout_file}"]
    common += ["--island-backend=megatron", DP, "--device=cpu", "--seq-len=120", "--out-dir=unused"]
    common += ["--weight-decay=0.5", "--betas=0.7,0.9", "--clip=0.3", "--loss-chunk=8000"]

    def flags_of(name, *flags):
        every = [f"--model={name if isinstance(name, Path) else model(name)}", *common, *flags]
        return list({flag.partition("=")[0]: flag for flag in every}.values())

    return flags_of


@pytest.fixture(scope="module")
def run():
    """`run(case, flags, *arguments)` on as many processes as the flags have ranks."""
    server = ForkServer([sys.executable, SHARED / "training/megatron_cases.py"], [megatron_path()])

    def call(case, flags, *arguments):
        ranks = next(int(flag[8:]) for flag in flags if str(flag).startswith("--ranks="))
        return server.call(case, ranks, flags, *arguments)

    yield call
    server.close()


def row(name, *flags, slow=True):
    marks = [VARIANT] if slow else []
    return pytest.param(name, flags, id=" ".join([name, *flags]).replace("--", ""), marks=marks)


def rows(*every):
    return pytest.mark.parametrize(("name", "flags"), every)


@rows(
    row("qwen3", LORA, TP, slow=False),
    row("llama", FULL, PP),
    row("llama", LORA, DP),
    row("qwen3", FULL, TP),
    row("qwen3_moe", FULL, DP),
    row("qwen3_moe", LORA, EP),
    row("deepseek", LORA, TP),
    row("qwen2", FULL, TP, "--packing=off", "--micro-batch-size=2"),
    row("mistral", LORA, TP, "--lora-targets=v_proj,up_proj", "--rslora", RECOMPUTE),
    row("llama", LORA, PP, r"--lora-targets=re:.*\.1\..*_proj", "--attention-backend=sdpa"),
    row("llama", FULL, "--ranks=1", "--untie", "--optimizer=sgd", "--deterministic"),
    row("llama", FULL, "--ranks=4", TP, RECOMPUTE),
    row("half_moe", FULL, "--ranks=4", EP),
    row("small_deepseek", LORA, TP, EP),
    row("deepseek", FULL, "--ranks=4", TP, PP, EP, RECOMPUTE),
    row("deepseek", LORA, "--ranks=3", "--pipeline-parallel=3", RECOMPUTE),
)
def test_loss_gradients_and_steps_equal_the_torch_backend(run, line, name, flags):
    run("same_as_torch", line(name, *flags))


@rows(row("qwen3_moe", LORA, EP, RECOMPUTE), row("qwen3_moe", FULL, EP))
def test_the_expert_kernel_trains_the_same(line, monkeypatch, name, flags):
    monkeypatch.setenv("TRITON_INTERPRET", "1")
    cases = [sys.executable, SHARED / "training/megatron_cases.py"]
    with closing(ForkServer(cases, [megatron_path(), install("kernels")])) as server:
        server.call("same_with_expert_kernel", 2, line(name, *flags))


@rows(
    row("qwen3", LORA, PP, "--dtype=bf16"),
    row("all_experts", FULL, EP, "--dtype=bf16"),
    row("llama", FULL, PP, "--dtype=fp16"),
    row("llama", LORA, TP, "--dtype=fp16"),
)
def test_16_bits_stay_close_to_float32(run, line, name, flags):
    run("same_as_torch", line(name, *flags, "--optimizer=sgd", "--weight-decay=0"), 0.1)


@rows(row("qwen3", LORA, TP, slow=False), row("qwen3", FULL, PP), row("qwen3", FULL, DP))
def test_a_rank_loads_only_its_share(run, line, name, flags):
    run("reads_its_share", line(name, *flags), 0.51)


@pytest.mark.parametrize(
    ("name", "layout", "tensor", "where"),
    [
        pytest.param("qwen3", TP, "word_embeddings.weight", "the embedding", marks=VARIANT),
        pytest.param("qwen3", PP, "output_layer.weight", "the head", marks=VARIANT),
        ("qwen3", TP, "1.self_attention.k_layernorm.weight", "layer 1"),
        variant("deepseek", PP, "expert_bias", "layer 2"),
    ],
)
def test_the_start_check_finds_a_wrong_weight(run, line, name, layout, tensor, where):
    run("notices_a_wrong_weight", line(name, layout), tensor, where)


STEPS = ["--schedule=constant", "--warmup=0", "--inner-lr=0.002", "--log-every=1", "--grad-accum=2"]
TORCH = ["--island-backend=torch", "--ranks=1"]
SAME_STEP = "--grad-accum=4"  # On one rank. A resumed island keeps its step.


@pytest.mark.parametrize(
    ("name", "tuning", "layouts"),
    [
        variant("deepseek", FULL, [[PP], [EP], [TP]]),
        pytest.param("llama", LORA, [[TP], TORCH, [PP]], marks=VARIANT),
        pytest.param(
            "qwen3_moe",
            FULL,
            [["--island-backend=torch", "--shard=fsdp"], [TP, EP], TORCH],
            marks=VARIANT,
        ),
    ],
)
def test_a_snapshot_resumes_under_other_layouts_and_the_result_loads(
    run, line, model, tmp_path, name, tuning, layouts
):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    whole, moved = tmp_path / "whole", tmp_path / "moved"
    flags = [tuning, *STEPS, "--eval-every=0", "--micro-batch-size=1"]
    last = f"--local-steps={len(layouts)}"
    run("island", line(name, *flags, *TORCH, SAME_STEP, last, f"--out-dir={whole}"))
    for done, layout in enumerate(layouts, 1):
        run("island", line(name, *flags, *layout, f"--local-steps={done}", f"--out-dir={moved}"))
    resumed = [one["from_step"] for one in metrics_of(moved) if one.get("event") == "resume"]
    assert resumed == list(range(1, len(layouts)))
    for file in ("params-0.safetensors", "optimizer-0.safetensors"):
        assert apart(last_state(whole).tensors[file], last_state(moved).tensors[file]) < 2e-5

    def loaded(out):
        if tuning == FULL:
            return AutoModelForCausalLM.from_pretrained(out / "model").state_dict()
        base = AutoModelForCausalLM.from_pretrained(model(name))
        return PeftModel.from_pretrained(base, out / "adapter").merge_and_unload().state_dict()

    assert apart(loaded(whole), loaded(moved)) < 2e-5
    assert (
        apart(loaded(whole), AutoModelForCausalLM.from_pretrained(model(name)).state_dict()) > 1e-4
    )


# Not "llama": its unused `sliding_window` still cuts the cache when Transformers generates.
@VARIANT
def test_the_grouped_layers_of_transformer_engine_get_the_experts_adapter(run, line):
    run("adapts_grouped_experts", line("qwen3_moe", LORA, EP, "--lora-expert-r=2"))


@rows(row("qwen3", LORA, PP), row("qwen3_moe", FULL, TP, EP))
def test_scores_samples_and_the_best_version_equal_the_torch_backend(
    run, line, tmp_path, name, flags
):
    common = [flags[0], *STEPS, "--local-steps=2", "--eval-every=50", "--sample-prompt=say 3"]
    common.append("--micro-batch-size=1")
    run("island", line(name, *common, *TORCH, SAME_STEP, f"--out-dir={tmp_path / 'torch'}"))
    run("island", line(name, *common, *flags, f"--out-dir={tmp_path / 'ours'}"))
    theirs, ours = metrics_of(tmp_path / "torch"), metrics_of(tmp_path / "ours")
    assert {one["when"] for one in ours if "when" in one} == {"before", "during", "after"}
    assert any(one.get("text") for one in ours)
    for a, b in zip(theirs, ours, strict=True):
        assert (a.get("event"), a.get("text")) == (b.get("event"), b.get("text"))
        assert a.get("loss", 0) == pytest.approx(b.get("loss", 0), rel=1e-5)
    best = [next((tmp_path / one).glob("best/*/*.safetensors")) for one in ("torch", "ours")]
    assert apart(*map(load_file, best)) < 1e-4


@VARIANT
def test_dropout_changes_the_steps_and_resumes_exactly(run, line, tmp_path):
    def adapter(out, dropout, *steps):
        flags = [TP, RECOMPUTE, *STEPS, f"--lora-dropout={dropout}", f"--out-dir={tmp_path / out}"]
        for count in steps:
            run("island", line("llama", *flags, "--eval-every=0", f"--local-steps={count}"))
        return load_file(tmp_path / out / "adapter" / "adapter_model.safetensors")

    whole = adapter("whole", 0.3, 2)
    assert apart(whole, adapter("resumed", 0.3, 1, 2)) == 0
    assert apart(whole, adapter("plain", 0, 2)) > 1e-3


def rl_line(*flags):
    words = [word for flag in flags for word in flag.split("=")]
    return ["--rl-backend=native", "--island-backend=megatron", DP, *words]


@rows(
    row("llama", LORA, TP, RECOMPUTE),
    row("qwen3_moe", FULL, EP),
    row("llama", FULL, PP, "--packing=off"),
    row("qwen3", FULL, TP, "--loss-chunk=8000"),
    row("deepseek", LORA, PP, "--micro-batch-size=2"),
)
def test_an_rl_round_equals_the_native_torch_trainer(run, model, tmp_path, name, flags):
    run("rl_round", rl_line(*flags), model(name), tmp_path)


@rows(row("llama", LORA, TP, "--loss-chunk=20000"))
def test_top_k_and_top_p_rank_the_whole_vocabulary(run, model, name, flags):
    run("rl_truncates", rl_line(*flags), model(name))


@rows(row("llama", FULL, TP), row("llama", LORA, PP))
def test_rl_gradients_can_be_replaced_and_a_step_that_is_not_finite_changes_nothing(
    run, model, name, flags
):
    run("rl_unusual_steps", rl_line(*flags), model(name))


FAILING_RANK = """
import os, time
if "YETO_RANK_STORE" in os.environ:
    from yeto.learner.training.loop import TrainingLoop
    TrainingLoop._step = lambda *_: 1 / 0
elif os.environ["WAITS_LIKE_NCCL"]:
    from yeto.learner.training.loop import TrainingLoop
    TrainingLoop._step = lambda *_: time.sleep(3600)
"""


@pytest.mark.slow(reason="starts two ranks of its own")
@pytest.mark.parametrize("hangs", ["yes", ""])
def test_an_exception_on_one_rank_ends_the_island(line, tmp_path, hangs):
    """gloo tells a rank that its peer has died. NCCL does not, as a rank that sleeps."""
    (tmp_path / "sitecustomize.py").write_text(FAILING_RANK)
    variables = {"PYTHONPATH": f"{tmp_path}:{megatron_path()}", "WAITS_LIKE_NCCL": hangs}
    command = [sys.executable, "-m", "yeto.learner", *line("llama", PP, f"--out-dir={tmp_path}")]
    # The pipes close only when both ranks have ended.
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 1 and "ZeroDivisionError" in done.stderr
    assert not hangs or "rank 1 has exited with code 1" in done.stderr


def test_rank_0_ends_when_it_waits_for_a_rank_that_has_died(capfd):
    def wait_without_end(_):
        distributed._LOST_RANK_WAIT_S = 0
        child = subprocess.Popen([sys.executable, "-c", "raise SystemExit(3)"])
        distributed.Group([child], store=torch.distributed.HashStore(), rank=0, world_size=1)
        time.sleep(600)
        return 0

    assert codes(forked(1, wait_without_end)) == [3]
    assert "rank 1 has exited with code 3" in capfd.readouterr().err


@pytest.mark.slow(reason="imports Megatron-Core once more")
@pytest.mark.parametrize("when", [["--check"], []])
def test_without_a_gpu_it_says_so(line, tmp_path, when):
    flags = line("llama", "--ranks=1", f"--out-dir={tmp_path}", *when)
    done = subprocess.run(
        [sys.executable, "-m", "yeto.learner", *flags],
        env=os.environ | {"PYTHONPATH": str(install("megatron"))},
        capture_output=True,
        text=True,
    )
    assert "needs NVIDIA GPUs" in done.stderr and "Traceback" not in done.stderr


def changed(source, folder, tensors=lambda found: found, **config):
    folder.mkdir()
    for file in source.iterdir():
        (folder / file.name).write_bytes(file.read_bytes())
    values = json.loads((source / "config.json").read_text()) | config
    (folder / "config.json").write_text(json.dumps(values))
    save_file(tensors(load_file(source / "model.safetensors")), folder / "model.safetensors")
    return folder


EXPERT = "model.layers.1.mlp.experts.9.up_proj.weight"


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda found: {k: v for k, v in found.items() if k != EXPERT}, "are missing"),
        (lambda found: found | {EXPERT: found[EXPERT].to(torch.float8_e4m3fn)}, "is F8_E4M3"),
        (lambda found: found | {EXPERT: found[EXPERT].repeat(2, 1)}, "has the shape"),
    ],
)
def test_a_checkpoint_that_does_not_fit_is_refused_on_all_ranks(
    run, line, model, tmp_path, change, message
):
    run("refuses", line(changed(model("deepseek"), tmp_path / "model", change), EP), message)


@pytest.mark.parametrize(
    ("name", "config", "flags", "message"),
    [
        ("llama", {}, "--dora", "does not support --dora"),
        ("llama", {}, "--base-quantization=nf4", "--base-quantization nf4"),
        ("llama", {}, "--train-modules=lm_head", "--train-modules"),
        ("llama", {}, "--optimizer=muon", "--optimizer muon"),
        ("llama", {}, "--optimizer=adamw-8bit", "--optimizer adamw-8bit"),
        ("llama", {}, "--kernel-backend=liger", "--kernel-backend liger"),
        ("llama", {}, "--attention-backend=flex", "--attention-backend flex"),
        ("llama", {}, "--device=npu", "--device npu"),
        ("llama", {}, "--eval-worker", "--eval-worker"),
        ("llama", {}, "--shard=fsdp", "--shard fsdp"),
        ("llama", {}, "--lora-targets=q_proj,lm_head", "lm_head an adapter"),
        ("llama", {}, "--lora-targets=re:.*", "lm_head an adapter"),
        ("llama", {"vocab_size": 128}, FULL, "rows for new tokens"),
        ("llama", {}, EP, "needs a mixture-of-experts model"),
        ("llama", {}, "--ranks=4 --tensor-parallel=4", r"key-value heads \(2\)"),
        ("llama", {}, f"{TP} {PP}", r"number of trainer devices \(2\)"),
        ("llama", {}, "--ranks=3 --pipeline-parallel=3", "exceeds the 2 layers"),
        ("llama", {"model_type": "gemma2"}, DP, "model_type gemma2"),
        ("llama", {"attention_bias": True}, DP, "attention_bias true"),
        ("llama", {"rope_parameters": {"rope_type": "dynamic"}}, DP, "rope_type dynamic"),
        ("deepseek", {}, "--ranks=5 --expert-parallel=5", r"number of experts \(12\)"),
        ("deepseek", {"topk_group": 1}, DP, "two experts per chosen group"),
        ("deepseek", {"quantization_config": {"quant_method": "fp8"}}, DP, "quantized"),
        (
            "deepseek",
            {"auto_map": {"AutoModelForCausalLM": "own.Model"}},
            "--trust-remote-code",
            "own code",
        ),
    ],
)
def test_the_check_refuses_without_megatron(
    line, model, tmp_path, monkeypatch, name, config, flags, message
):
    # Only the configuration is changed, so the stored tensors need not fit.
    monkeypatch.setattr("yeto.tasks.causal_lm.tensor_check.check_tensors", lambda *_: [])
    folder = changed(model(name), tmp_path / "model", **config)
    with pytest.raises(YetoError, match=message):
        check(parse(line(folder, *flags.split())))


def test_a_tied_head_is_one_tensor_unless_the_files_disagree(model, tmp_path):
    def opened(name, change):
        folder = changed(model("llama"), tmp_path / name, change)
        return Checkpoint(open_base(str(folder), fetch_weights=True), tied=True)

    both = opened("both", lambda found: found | {HEAD: found[EMBEDDING].clone()})
    head = opened("head", lambda found: {HEAD: found[EMBEDDING]})
    assert both.shapes[HEAD] == head.shapes[EMBEDDING] == (320, 32)
    with pytest.raises(YetoError, match="stored weights differ"):
        opened("other", lambda found: found | {HEAD: found[EMBEDDING] + 1})


def test_the_check_accepts_a_layout_without_megatron(line):
    report = check(parse(line("deepseek", "--ranks=4", TP, PP, EP)))
    assert report["model_type"] == "deepseek_v3" and "megatron" not in sys.modules


def test_stages_differ_by_at_most_one_layer():
    stages = stage_layers(61, 8)
    assert [layer for own in stages for layer in own] == list(range(61))
    assert {len(own) for own in stages} == {7, 8} and len(stages[-1]) == 7


@rows(row("rows", TP), row("new_tables", PP), row("table_lora", TP), row("experts", EP))
def test_a_branch_starts_as_its_parent(run, tmp_path, name, flags):
    base, parent = make_parent(tmp_path, name, 1)
    own = ["--island-backend=megatron", DP, f"--branch-from={parent}", *flags]
    run("island", [*learner_flags(base, tmp_path / "out"), *own])
    expect_continued(base, parent, tmp_path / "out")
