# SPDX-License-Identifier: Apache-2.0
"""A branch starts as exactly its parent, and delivers all of it. PEFT is the judge.

The other backends are in test_megatron.py and test_rl_frameworks.py, and launches in
test_branch_runs.py.
"""

import json
import math
import shutil
import subprocess

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.combinations import VARIANT
from shared.models import vision_results
from shared.models.family_fixtures import open_published
from shared.models.family_runs import YETO
from shared.models.model_fixtures import make_family
from shared.models.parents import (
    KINDS,
    TEMPLATE,
    WEIGHTS,
    chat_ids,
    data_flags,
    expect_continued,
    heldout_losses,
    learner_flags,
    make_parent,
    open_with_peft,
    peft_loss,
    save_random_adapter,
)
from shared.models.vision_fixtures import make_vision_model
from shared.releases import stored_files
from shared.training.scripted_island import handlers

from yeto.errors import YetoError
from yeto.inference.models import Models
from yeto.inference.request import Request
from yeto.learner.base import open_model
from yeto.learner.cli import main, run_check
from yeto.learner.model.reference import starting_adapter
from yeto.learner.model.stop_rows import inherited_rows
from yeto.learner.options import parse
from yeto.learner.snapshots.snapshot import State
from yeto.tasks.causal_lm.model import load_adapted
from yeto.text.processor import ImageProcessor

__all__ = ["handlers"]  # a fixture
MLX = "--island-backend=mlx"


def cases(kinds, seeds, quick):
    every = [(kind, seed) for kind in kinds for seed in seeds]
    marked = [pytest.param(*one, marks=[] if one in quick else [VARIANT]) for one in every]
    return pytest.mark.parametrize(("kind", "seed"), marked)


def branch(base, parent, *flags, name="child"):
    out = base.parent / name
    assert main([*learner_flags(base, out), f"--branch-from={parent}", *flags]) == 0
    return out


def first_model(options, parent):
    """The values are those that an island starts with, and takes as its reference."""
    opened = open_model(options, fetch_weights=True)
    ours = load_adapted(options, opened, token_ids=inherited_rows(options))
    stored = State(0, 0, {"params-0.safetensors": load_file(parent / WEIGHTS)}, {})
    ours.assign(starting_adapter(options, ours, stored))
    return ours.model.eval()


def expect_first_logits(base, parent, ids, out):
    options = parse([*learner_flags(base, out), f"--branch-from={parent}"])
    ours = first_model(options, parent)
    expected = open_with_peft(base, parent)(ids).logits
    torch.testing.assert_close(ours(ids).logits, expected, rtol=1e-4, atol=1e-4)


@cases(KINDS, range(4), quick=[(kind, at % 4) for at, kind in enumerate(KINDS)][::2])
def test_before_its_first_step_a_branch_gives_its_parents_logits(tmp_path, kind, seed):
    base, parent = make_parent(tmp_path, kind, seed)
    ids = torch.cat([chat_ids(parent), torch.tensor([[41, 6]])], dim=1)
    expect_first_logits(base, parent, ids, tmp_path / "out")


@pytest.mark.parametrize(
    ("release", "adapter", "model"),
    [
        ("cdee151", "adapter", None),
        ("f520d8c", "runs/sft.*/artifacts", None),
        ("57f95b6", "runs/dpo.*/artifacts", None),
        ("57f95b6", "runs/images.*/artifacts", "vlm"),
    ],
)
@VARIANT
def test_so_does_a_branch_of_an_earlier_release(tmp_path, release, adapter, model):
    (parent,) = stored_files(release).glob(adapter)
    base = stored_files(release) / model if model else stored_files("cdee151") / "model"
    expect_first_logits(base, parent, torch.arange(20, 40)[None], tmp_path / "out")


@cases(KINDS, range(2), quick=[("new_rows", 0)])
def test_the_result_has_all_of_the_parent_and_can_be_branched_again(tmp_path, kind, seed):
    base, parent = make_parent(tmp_path, kind, seed)
    child = branch(base, parent)
    expect_continued(base, parent, child)
    assert not (child / "start-model").exists()
    expect_first_logits(base, child / "adapter", chat_ids(parent), tmp_path / "out")


@cases(["rows", "rslora", "new_tables", "table_lora", "experts"], range(2), quick=[])
def test_mlx_keeps_what_it_cannot_train(tmp_path, kind, seed):
    base, parent = make_parent(tmp_path, kind, seed)
    child = branch(base, parent, MLX)
    expect_continued(base, parent, child)
    expect_first_logits(base, child / "adapter", chat_ids(parent), tmp_path / "out")


@VARIANT
def test_a_snapshot_resumes_without_the_parent(tmp_path):
    base, parent = make_parent(tmp_path, "norms", 0)
    child = branch(base, parent)
    config = json.loads((parent / "adapter_config.json").read_text())
    form = ["--lora-r=4", f"--lora-alpha={config['lora_alpha']}"]
    form += [f"--lora-targets={','.join(config['target_modules'])}"]
    expected = peft_loss(base, child / "adapter")
    shutil.rmtree(parent)
    shutil.rmtree(child / "adapter")
    snapshot = max((child / "snapshots").glob("step-*"))
    for out, flags in ((tmp_path / "other", [f"--resume-from={snapshot}"]), (child, [])):
        assert main([*learner_flags(base, out), *form, *flags]) == 0
        assert heldout_losses(out)["after"] == expected == peft_loss(base, out / "adapter").expected


@VARIANT
@pytest.mark.parametrize("flag", ["--rslora", "--load-in-4bit", "--train-modules=lm_head"])
def test_yetos_own_settings_and_template_arguments_are_kept(tmp_path, flag):
    base = make_family(tmp_path / "base", "llama")
    (tmp_path / "own.jinja").write_text(TEMPLATE)
    first = tmp_path / "first"
    own = [f"--chat-template={tmp_path}/own.jinja", "--template-arg=tone=merry", flag]
    assert main([*learner_flags(base, first), *own]) == 0
    ended = pytest.approx(heldout_losses(first)["after"], abs=1e-5)
    parent = first / "adapter"
    assert heldout_losses(branch(base, parent))["before"] == ended
    assert heldout_losses(branch(base, parent, *own, name="repeated"))["before"] == ended
    for at, other in enumerate(("--template-arg=tone=grim", "--base-tokenizer")):
        assert heldout_losses(branch(base, parent, other, name=f"other{at}"))["before"] != ended


def test_the_preview_shows_the_parents_template(tmp_path):
    base, parent = make_parent(tmp_path, "plain", 0)
    line = [YETO, "data", "preview", f"--model={base}", data_flags(tmp_path)[0]]
    shown = subprocess.check_output([*line, f"--branch-from={parent}"], text=True)
    assert "Rules: dry" in shown
    line += [f"--branch-from={parent}", "--base-tokenizer"]
    assert "Rules:" not in subprocess.check_output(line, text=True)


def test_a_template_that_the_manifest_does_not_list_is_refused(tmp_path):
    base = stored_files("cdee151") / "model"
    parent = shutil.copytree(stored_files("cdee151") / "adapter", tmp_path / "parent")
    added = "additional_chat_templates/default.jinja"
    (parent / added).parent.mkdir()
    (parent / added).write_text(TEMPLATE)
    flags = [f"--model={base}", data_flags(tmp_path)[0], f"--branch-from={parent}"]
    for command in (["data", "preview"], ["launch", "--gpu=local:1xcpu", "--dry-run"]):
        done = subprocess.run([YETO, *command, *flags], capture_output=True, text=True)
        assert done.returncode != 0 and f"does not list {added}" in done.stderr
    assert parse([*flags, "--check", "--base-tokenizer"]).resume_from
    merge = [YETO, "merge", f"--adapter={parent}", f"--base={base}", f"--out={tmp_path}/merged"]
    assert f"{added} is used" in subprocess.check_output(merge, stderr=subprocess.STDOUT, text=True)


@cases(["table_lora", "new_rows"], [1], quick=[("table_lora", 1)])
def test_frozen_tensors_work_in_bf16(tmp_path, kind, seed):
    wide, parent = make_parent(tmp_path, kind, seed)
    base = shutil.copytree(wide, tmp_path / "bf16", ignore=shutil.ignore_patterns("model*"))
    open_published(wide).to(torch.bfloat16).save_pretrained(base)
    child = branch(base, parent, "--dtype=bf16")
    losses = heldout_losses(child)
    for when, adapter in (("before", parent), ("after", child / "adapter")):
        assert losses[when] == pytest.approx(peft_loss(base, adapter).expected, abs=0.02)
    before, after = load_file(parent / WEIGHTS), load_file(child / "adapter" / WEIGHTS)
    frozen = [name for name in before if "embed_tokens" in name and "_delta" not in name]
    assert frozen and all(torch.equal(before[name], after[name]) for name in frozen)

    # One loss could agree by chance, so the logits are compared too.
    options = parse([*learner_flags(base, child), f"--branch-from={parent}", "--dtype=bf16"])
    ours = first_model(options, parent)
    assert ours.get_input_embeddings().weight.dtype == torch.bfloat16
    ids = chat_ids(parent)
    expected = open_with_peft(base, parent)(ids).logits
    assert (ours(ids).logits - expected).norm() < 0.03 * expected.norm()


def test_merging_frozen_tensors_imports_nothing_from_the_working_folder(tmp_path, monkeypatch):
    base, parent = make_parent(tmp_path, "norms", 2)
    (tmp_path / "yeto.py").write_text("raise SystemExit(1)")
    monkeypatch.chdir(tmp_path)
    expect_first_logits(base, parent, chat_ids(parent), tmp_path / "out")


def image_flags(base, out, pairs=False):
    files = [str(out.parent / f"{at}.png") for at in range(2)]
    for picture, file in zip(vision_results.PICTURES, files, strict=True):
        picture.save(file)

    def row(images):
        chat = vision_results.chat(images)
        worse = [{"role": "assistant", "content": "no"}]
        pair = {"prompt": chat[:1], "chosen": chat[1:], "rejected": worse}
        return (pair if pairs else {"messages": chat}) | {"images": files[:images]}

    rows = vision_results.write_rows(out.with_suffix(".jsonl"), [row(1)] * 4)
    heldout = vision_results.write_rows(out.with_suffix(".val.jsonl"), [row(2)])
    others = [flag for flag in learner_flags(base, out) if "data=" not in flag]
    return [*others, f"--data={rows}", f"--val-data={heldout}"]


def image_loss(base, adapter, processor):
    loss = vision_results.heldout_loss(open_with_peft(base, adapter), processor)
    return pytest.approx(loss, abs=3e-5)


@VARIANT
@pytest.mark.parametrize("family", ["qwen3_vl", "gemma3", "idefics3"])
@pytest.mark.parametrize("flags", [[], ["--train-vision=projector"], ["--train-vision=all"]])
def test_the_vision_half_of_a_peft_adapter_is_kept(tmp_path, family, flags):
    base = make_vision_model(tmp_path / "base", family)
    parent, out = tmp_path / "parent", tmp_path / "out"
    save_random_adapter(open_published(base), {"target_modules": "all-linear"}, parent)
    assert main([*image_flags(base, out), f"--branch-from={parent}", *flags]) == 0
    assert heldout_losses(out)["before"] == image_loss(base, parent, base)
    assert heldout_losses(out)["after"] == image_loss(base, out / "adapter", out / "adapter")
    before, after = load_file(parent / WEIGHTS), load_file(out / "adapter" / WEIGHTS)
    unchanged = [torch.equal(before[name], after[name]) for name in before if ".vis" in name]
    assert all(unchanged) if not flags else any(unchanged) == ("projector" in flags[0])


@VARIANT
def test_yetos_vision_adapter_and_image_size_are_kept_without_flags(tmp_path):
    base, first = make_vision_model(tmp_path / "base", "qwen3_vl"), tmp_path / "first"
    assert main([*image_flags(base, first), "--train-vision=all", "--image-max-tokens=4"]) == 0
    parent = first / "adapter"
    start = f"--branch-from={parent}"
    small, large = image_loss(base, parent, parent), image_loss(base, parent, base)
    assert small != large.expected
    for name, flags, loss in (("same", [], small), ("raised", ["--image-max-tokens=999"], large)):
        assert main([*image_flags(base, tmp_path / name), start, *flags]) == 0
        assert heldout_losses(tmp_path / name)["before"] == loss

    dpo = tmp_path / "dpo"
    assert main([*image_flags(base, dpo, pairs=True), start, "--training-mode=dpo"]) == 0
    assert heldout_losses(dpo)["before"] == pytest.approx(math.log(2), abs=1e-5)
    for result in (dpo / "adapter", branch(base, parent, name="text") / "adapter"):
        assert load_file(result / WEIGHTS).keys() == load_file(parent / WEIGHTS).keys()
        assert image_loss(base, parent, result).expected == small


def qwen_parent(folder, tokens):
    """A base with Qwen's own limit, and a PEFT adapter with a limit of `tokens`."""
    base, parent = make_vision_model(folder / "base", "qwen3_vl"), folder / "parent"
    save_random_adapter(open_published(base), {"target_modules": ["q_proj"]}, parent)
    config = json.loads((base / "preprocessor_config.json").read_text())
    for place, limit in ((base, 16384), (parent, tokens)):
        config["size"]["longest_edge"] = 16 * limit
        (place / "preprocessor_config.json").write_text(json.dumps(config))
    return base, parent


@VARIANT
def test_the_check_says_how_to_keep_the_large_images_of_a_peft_adapter(tmp_path):
    base, parent = qwen_parent(tmp_path, 1600)
    line = [*image_flags(base, tmp_path / "out"), f"--branch-from={parent}", "--check"]
    assert "pass --image-max-tokens 1600" in run_check(parse(line))
    kept = parse([*line, "--image-max-tokens=1600"])
    assert "parent's processor" not in run_check(kept)
    folder = open_model(kept, fetch_weights=False).path
    assert ImageProcessor(folder, 1600).tokens((320, 320)) == 1600


def test_eval_uses_the_image_size_of_a_peft_adapter(tmp_path):
    base, parent = qwen_parent(tmp_path, 4)
    request = Request("eval", [], str(parent), "table", "cpu", "hf", 128, base=str(base))
    assert ImageProcessor(Models(request, tmp_path).text.path).tokens((32, 32)) == 4


@pytest.mark.parametrize("backend", ["torch", "mlx", "megatron"])
@pytest.mark.parametrize("other", [{"num_hidden_layers": 1}, {"intermediate_size": 40}])
def test_the_check_refuses_an_adapter_of_another_model(tmp_path, backend, other):
    _, parent = make_parent(tmp_path, "pattern" if "intermediate_size" in other else "plain", 2)
    base = make_family(tmp_path / "other", "llama", **other)
    flags = [f"--branch-from={parent}", f"--island-backend={backend}", "--check"]
    with pytest.raises(YetoError, match=r"does not fit.*layers\.1\."):
        run_check(parse([*learner_flags(base, tmp_path / "out"), *flags]))


def test_what_would_change_the_parent_is_refused(tmp_path):
    base, parent = make_parent(tmp_path, "experts", 2)
    start = f"--branch-from={parent}"

    def expect_refusal(words, *flags):
        with pytest.raises(YetoError, match=words):
            run_check(parse([*learner_flags(base, tmp_path / "out"), "--check", *flags]))

    expect_refusal("was trained with", start, "--lora-alpha=5")
    expect_refusal("other LoRA settings", f"--resume-from={parent}", "--allow-weights-only")
    expect_refusal("NF4 would round", start, "--lora-expert-r=0", "--load-in-4bit")
    tensors = load_file(parent / WEIGHTS)
    save_file({name: tensors[name].clone() for name in sorted(tensors)[1:]}, parent / WEIGHTS)
    expect_refusal("matrix A is missing", start)
    path = parent / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"init_lora_weights": "pissa"}))
    expect_refusal("changed the base model", start)
