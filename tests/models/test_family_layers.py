# SPDX-License-Identifier: Apache-2.0
"""Which layers of the published families are trained, under which names, and how they are saved;
also for runs that release 0.1.0 started."""

import hashlib
import json
import shutil
import subprocess
from dataclasses import replace
from functools import cache

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.combinations import VARIANT, slow_except
from shared.models.family_fixtures import make_published, open_published
from shared.models.family_runs import HELDOUT, UNTRAINED, YETO, Run, heldout_loss
from shared.models.model_fixtures import load, make_options, stir
from shared.models.saved_models import delivered, expect_same_logits, provenance, publish

from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.tasks.causal_lm import whole_model
from yeto.tasks.causal_lm.model import check_targets

FIRST = ("--upgraded=recipe=1", "--lora-expert-r=0", "--freeze-stop-tokens")
FULL = ("--tuning", "full")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    root = tmp_path_factory.mktemp("published")
    return cache(lambda family: make_published(root / family, family))


def with_adapter(folder, adapter):
    from peft import PeftModel

    return PeftModel.from_pretrained(open_published(folder), adapter).eval()


# The digests are of the targets and tensor names in snapshots that release 0.1.0 wrote.
@pytest.mark.parametrize(
    ("family", "flags", "digest"),
    [
        ("qwen3_5", (), "b436f3cb138c"),
        ("qwen3_5", FULL, "81a26776cf4d"),
        ("qwen3_5", ("--lora-targets", r"re:model\.layers\.1\..*_proj"), "fa3914813566"),
        ("llama4", (), "5143e8c4cd10"),
        ("llama4", FULL, "ac9599ae3b0a"),
        ("gemma3", (), "04036e35e10a"),
        ("gemma3", FULL, "68dea048ca7b"),
        ("gemma4_unified", (), "f3f3dbe8f02c"),
        ("glm_moe_dsa", (), "9beba211082b"),
        ("glm_moe_dsa", FULL, "9bdb92327d14"),
        ("laguna", FULL, "99ad25da753c"),
        ("lfm2_moe", (), "9ffbc2717842"),
        ("granitemoehybrid", (), "00c342c26d81"),
        ("qwen3_next", (), "c8f08eccf349"),
        ("deepseek_v3", ("--lora-targets", "all-linear"), "371e1d7bb798"),
    ],
)
def test_a_run_of_the_first_release_keeps_its_tensors(base, family, flags, digest):
    adapted = load(base(family), *FIRST, *flags)
    text = " ".join([",".join(adapted.targets), *adapted.names])
    assert hashlib.sha256(text.encode()).hexdigest()[:12] == digest


@VARIANT
@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_a_run_of_the_first_release_delivers_the_published_class(base, tmp_path, tuning):
    run = Run("qwen3_5", base("qwen3_5"), tuning, "fp32", tmp_path)
    assert main(run.flags(*FIRST)) == 0
    run.check()


@pytest.mark.parametrize("family", slow_except(["qwen3_5", "gemma3", "lfm2_moe"], "gemma3"))
def test_a_branch_starts_where_an_adapter_of_the_first_release_ended(base, tmp_path, family):
    """The adapters have other names, idle layers in a tower, and blocks without a layer."""
    old = load(base(family), *FIRST)
    stir(old)
    old.model.eval()
    (tmp_path / "old").mkdir()
    tensors = {name: t.detach() for name, t in zip(old.names, old.tensors, strict=True)}
    save_file(tensors, tmp_path / "old" / "adapter_model.safetensors")
    run = Run(family, base(family), "lora", "fp32", tmp_path / "new")
    more = ["--resume-from", str(tmp_path / "old"), "--allow-weights-only", "--lora-r", "4"]
    assert main(run.flags(*more)) == 0
    events = map(json.loads, (run.out / "metrics.jsonl").read_text().splitlines())
    before = next(event for event in events if event.get("when") == "before")
    assert before["loss"] == pytest.approx(heldout_loss(old.model), abs=1e-4)
    run.check()


def test_an_adapter_on_other_layers_is_not_completed(base):
    fewer, adapted = load(base("qwen3_5"), "--lora-targets", "q_proj"), load(base("qwen3_5"))
    assert list(adapted.adopt(dict(zip(fewer.names, fewer.tensors, strict=True)))) == fewer.names


@VARIANT
@pytest.mark.parametrize(
    ("family", "flags"),
    [
        ("gemma4", ("--lora-targets", "q_proj,v_proj")),
        ("gemma3", ("--lora-targets", "re:.*[qv]_proj", "--dora")),
        ("qwen3_5", ("--lora-targets", r"re:model\.layers\.1\..*_proj")),
        ("llama4", ("--lora-targets", "all-linear", "--train-modules", "embed_tokens,lm_head")),
        ("nemotron_h", ("--lora-targets", "all-linear")),
        ("nemotron_h", ("--lora-targets", "attention")),
        ("deepseek_v3", ("--lora-targets", "all-linear")),
        ("deepseek_v4", ("--lora-targets", "all-linear")),
    ],
)
def test_other_targets_are_all_reached_and_open_in_peft(base, tmp_path, family, flags):
    adapted, saved = delivered(base(family), tmp_path, *flags)
    expect_same_logits(adapted.model, with_adapter(base(family), saved))
    if "all-linear" not in flags:
        assert not [name for name in adapted.names if ".experts." in name]
    adapted.model(input_ids=torch.tensor(HELDOUT[:1]), use_cache=False).logits.sum().backward()
    assert all(tensor.grad is not None and tensor.grad.any() for tensor in adapted.tensors)


@pytest.mark.parametrize(
    ("family", "name", "reason"),
    [
        ("gemma3", "fc1", "no gradient"),
        ("glm_moe_dsa", "wq_b", "no gradient"),
        ("glm4_moe", "up_proj", "fused experts"),
        ("nemotron_h", "out_proj", "Mamba"),
        ("deepseek_v4", "o_a_proj", "not a plain linear layer"),
        ("deepseek_v4", "wq_a", "matches no linear layer"),  # Only the files call it so.
    ],
)
def test_a_target_that_cannot_work_is_refused_by_the_check(base, family, name, reason):
    options = make_options(base(family), "--lora-targets", name)
    with pytest.raises(YetoError, match=reason):
        check_targets(options, open_base(options.model, fetch_weights=False))


def test_a_target_that_cannot_work_is_left_out_with_a_warning(base, capsys):
    assert load(base("deepseek_v4"), "--lora-targets", "q_a_proj,o_a_proj").targets == ["q_a_proj"]
    assert "o_a_proj cannot have an adapter" in "".join(capsys.readouterr())


@VARIANT
@pytest.mark.parametrize("family", ["qwen3_5", "deepseek_v4"])
def test_a_merge_rounds_the_layers_that_nf4_training_rounded(base, tmp_path, family):
    adapted, saved = delivered(base(family), tmp_path, "--base-quantization", "nf4")
    line = [YETO, "merge", "--adapter", saved, "--out", tmp_path / "merged", "--dtype", "fp32"]
    subprocess.run([*line, "--nf4-base"], check=True)
    merged = open_published(tmp_path / "merged")
    expect_same_logits(adapted.model, merged)
    ours = adapted.base.state_dict()
    for name, tensor in merged.state_dict().items():
        assert not UNTRAINED.search(name) or torch.equal(tensor, ours[name]), name


def test_layers_that_no_gradient_reached_are_reported(base, tmp_path, capsys):
    adapted = load(base("llama"))
    stir(adapted)
    adapted.tensors[1].data.zero_()
    publish(tmp_path, adapted, make_options(base("llama")), provenance(base("llama")))
    said = "".join(capsys.readouterr())
    assert "1 of 14 adapted layers received no gradient, starting with model.layers.0.mlp" in said


def test_a_subclass_of_linear_keeps_its_own_forward(tmp_path, monkeypatch):
    from shared.models.chat_fixtures import make_tokenizer
    from transformers import FalconConfig, FalconForCausalLM
    from transformers.models.falcon.modeling_falcon import FalconLinear

    config = FalconConfig(
        vocab_size=320, hidden_size=32, num_attention_heads=4, num_hidden_layers=1
    )
    FalconForCausalLM(config).save_pretrained(tmp_path / "m")
    make_tokenizer("chatml").save_pretrained(tmp_path / "m")
    monkeypatch.setattr(FalconLinear, "forward", lambda self, x: 2 * x @ self.weight.T)
    adapted, saved = delivered(tmp_path / "m", tmp_path)
    assert "query_key_value" in adapted.targets
    expect_same_logits(adapted.model, with_adapter(tmp_path / "m", saved))


def test_quantization_in_the_text_config_is_refused(base, tmp_path):
    folder = shutil.copytree(base("kimi_k25"), tmp_path / "m")
    config = json.loads((folder / "config.json").read_text())
    config["text_config"]["quantization_config"] = {"quant_method": "compressed-tensors"}
    (folder / "config.json").write_text(json.dumps(config))
    with pytest.raises(YetoError, match="unsupported format: compressed-tensors"):
        open_base(str(folder), fetch_weights=False)


def test_a_model_whose_tower_was_removed_is_trained_without_it(base, tmp_path):
    folder = shutil.copytree(base("qwen3_5"), tmp_path / "m")
    kept = {n: t for n, t in load_file(folder / "model.safetensors").items() if "visual" not in n}
    save_file({n: t.clone() for n, t in kept.items()}, folder / "model.safetensors")
    _, saved = delivered(folder, tmp_path, *FULL)
    assert load_file(saved / "model.safetensors").keys() == kept.keys()


def is_rounded_up_or_down(saved, trained):
    """Whether each saved value is one of the two bf16 numbers around the trained one."""
    exact = trained.detach().float().view(torch.int32)
    return bool(((saved.detach().float().view(torch.int32) - exact).abs() < 1 << 16).all())


def test_a_whole_model_has_its_processor_and_is_split_into_files(base, tmp_path, monkeypatch):
    folder = shutil.copytree(base("qwen3_5_moe"), tmp_path / "m")
    (folder / "preprocessor_config.json").write_text('{"patch_size": 2}')
    monkeypatch.setattr(whole_model, "SHARD_BYTES", "30KB")
    adapted, saved = delivered(folder, tmp_path, *FULL)
    assert (saved / "preprocessor_config.json").read_text() == '{"patch_size": 2}'
    assert len(list(saved.glob("model-*-of-*.safetensors"))) > 2
    opened = open_published(saved).state_dict()
    for name, tensor in zip(adapted.names, adapted.tensors, strict=True):
        assert is_rounded_up_or_down(opened[name], tensor), name


def test_new_tokens_and_an_untied_head_reach_a_nested_config(tmp_path, base):
    folder = make_published(tmp_path / "m", "gemma3", vocab_size=268)
    flags = (*FULL, "--untie")
    adapted = load(folder, *flags)
    stir(adapted)
    given = provenance(base("gemma3"))
    given = replace(given, base=open_base(str(folder), fetch_weights=True))
    opened = open_published(publish(tmp_path, adapted, make_options(folder, *flags), given))
    for side in ("get_input_embeddings", "get_output_embeddings"):
        ours, theirs = (getattr(model, side)().weight for model in (adapted.model, opened))
        assert len(theirs) == 270 and is_rounded_up_or_down(theirs, ours)
