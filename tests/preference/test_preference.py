# SPDX-License-Identifier: Apache-2.0
"""DPO and KTO: rows, losses against Transformers and TRL, the reference, ranks and resuming."""

import json
import math
import runpy
import shutil
import subprocess
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT
from shared.models.chat_fixtures import make_model, talk
from shared.models.model_fixtures import stir
from shared.models.vision_fixtures import (
    VISION_FAMILIES,
    as_generated,
    make_vision_model,
    picture,
    whole_processor,
)
from shared.paths import ROOT, SHARED
from shared.training.forked_ranks import together
from shared.training.scripted_island import flags, metrics_of
from shared.training.snapshots import island, losses
from torch.nn.functional import logsigmoid
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer

from yeto._core.data import DataError
from yeto.backends.torch.trainer import TorchTrainer
from yeto.errors import YetoError
from yeto.learner.cli import main
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.tasks.preference.check import check
from yeto.tasks.preference.examples import LabelledExamples
from yeto.tasks.preference.reference import ReferenceWeights


def reply(text):
    return [{"role": "assistant", "content": text}]


PAIRS = [
    {
        "prompt": talk(*["hello", "not scored"] * (i % 2), f"say {i}"),
        "chosen": reply(f"number {i}" + " na" * i),
        "rejected": reply("some" + " way" * (i % 3)),
    }
    for i in range(7)
]
LABELLED = [
    {"prompt": row["prompt"], "completion": row["chosen"], "label": i % 2 == 0}
    for i, row in enumerate(PAIRS)
]


@pytest.fixture(scope="module")
def llama_folder(tmp_path_factory):
    """Its header ends with one newline: two are other tokens once an answer follows them."""
    path = make_model(tmp_path_factory.mktemp("models") / "llama") / "chat_template.jinja"
    path.write_text(path.read_text().replace("\n\n", "\n"))
    return path.parent


@pytest.fixture
def line(llama_folder, tmp_path):
    """Makes a learner's command line."""

    def make(rows, more="", out="out", model=llama_folder):
        (data := tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        mode = "kto" if "label" in rows[0] else "dpo"
        own = f"--training-mode {mode} --packing auto --seq-len 128 {more}"
        return flags(model, data, tmp_path / out, *own.split())

    return make


@pytest.fixture(scope="module")
def parent(llama_folder, rows_file, tmp_path_factory):
    out = tmp_path_factory.mktemp("sft")
    assert main(flags(llama_folder, rows_file, out, "--local-steps", "4")) == 0
    return out / "adapter"


def start(words, parent=None):
    """A trainer that sums gradients, and all its rows as one step."""
    options = replace(parse([*words, "--epochs=1"]), exchange="gradients", batch_examples=100)
    trainer = TorchTrainer(options, Ranks())
    trainer.prepare(lambda event: None)
    stored = parent and load_file(parent / "adapter_model.safetensors")
    adapter = parent and [stored[name].numpy() for name in trainer.parameters().names]
    if trainer.has_reference:
        trainer.set_reference(adapter)
    if adapter:
        trainer.parameters().assign(adapter)
    return trainer, trainer.data.feed((0, 1), None).take(100)


def gradient(trainer, step):
    result, out = trainer.accumulate(step), np.empty(trainer.parameters().trainable, np.float32)
    trainer.take_gradient(out)
    return result, torch.from_numpy(out) / step.work.weight


def move_policy(trainer, step):
    """Makes all answers likelier, so that KTO's z is above 0. Returns the tensors by name."""
    model, batch = trainer.parameters(), trainer._task.collate(step.bins)
    total = trainer._task.loss.sums(batch.inputs, batch.lengths).sum()
    for tensor, slope in zip(model.tensors, torch.autograd.grad(total, model.tensors), strict=True):
        tensor.data += 0.001 * slope.sign()
    return tensors_of(trainer)


def in_order_of_neighbours(trainer):
    order = [0]
    while len(order) < len(LABELLED):
        order.insert(0, trainer._task._examples.neighbours[order[0]])
    assert len(set(order)) == len(LABELLED)
    return [LABELLED[i] for i in order]


def expect_same(found, loss, slope):
    assert found[0].loss == pytest.approx(loss, rel=1e-5)
    assert (found[1] - slope).norm() < 1e-5 * slope.norm()


@pytest.mark.parametrize(
    ("rows", "more"), [(PAIRS, ""), (PAIRS, "--packing off"), (LABELLED, "--undesirable-weight 2")]
)
def test_loss_and_gradients_are_those_of_two_plain_models(line, llama_folder, rows, more):
    trainer, step = start(line(rows, f"--tuning full --beta 0.3 {more}"))
    tensors, tokenizer = move_policy(trainer, step), AutoTokenizer.from_pretrained(llama_folder)
    policy, base = (AutoModelForCausalLM.from_pretrained(llama_folder).float() for _ in "ab")
    policy.load_state_dict(tensors, strict=False)

    def reward(prompt, answer):
        first = len(tokenizer.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"])
        ids = tokenizer.apply_chat_template(prompt + answer, return_tensors="pt")["input_ids"]
        ratios = policy(ids).logits.log_softmax(-1) - base(ids).logits.log_softmax(-1)
        return 0.3 * ratios[0, first - 1 : -1].gather(1, ids[0, first:, None]).sum()

    if rows is PAIRS:
        sides = [
            [reward(row["prompt"], row[key]) for key in ("chosen", "rejected")] for row in rows
        ]
        leads = torch.stack([chosen - rejected for chosen, rejected in sides])
        loss, metrics = -logsigmoid(leads).mean(), {"margin": leads.mean().item()}
    else:
        rows = in_order_of_neighbours(trainer)
        z = np.mean(
            [reward(b["prompt"], a["completion"]).item() for a, b in pairwise(rows[-1:] + rows)]
        )
        assert z > 0.1
        good = torch.tensor([row["label"] for row in rows])
        rewards = torch.stack([reward(row["prompt"], row["completion"]) for row in rows])
        leads = torch.where(good, rewards - z, z - rewards)
        loss = (torch.where(good, 1, 2) * (1 - leads.sigmoid())).mean()
        metrics = {"kl": z / 0.3, "margin": (rewards[good].mean() - rewards[~good].mean()).item()}
    slopes = torch.autograd.grad(loss, [policy.get_parameter(name) for name in tensors])
    found = gradient(trainer, step)
    expect_same(found, loss.item(), torch.cat([one.flatten() for one in slopes]))
    for name, value in (metrics | {"accuracy": (leads > 0).float().mean().item()}).items():
        assert found[0].tally.means()[name] == pytest.approx(value, abs=1e-4)  # Sums are near -100.


@pytest.mark.slow(reason="installs TRL")
def test_losses_and_gradients_are_those_of_trl(line, llama_folder, parent, tmp_path):
    implicit = [{key: row["prompt"] + row[key] for key in ("chosen", "rejected")} for row in PAIRS]
    plain = [{key: " " + value[-1]["content"] for key, value in row.items()} for row in PAIRS]
    cases, ours = [], []
    for rows, adapter, settings in [
        (PAIRS, parent, {}),
        (implicit, None, {"beta": 0.5}),
        (plain, parent, {}),
        (PAIRS, parent, {"loss_type": ["sigmoid_norm"]}),
        (PAIRS, parent, {"loss_type": ["ipo"]}),
        (PAIRS, parent, {"loss_type": ["sft", "sigmoid"], "loss_weights": [0.2, 1.5]}),
        (LABELLED, parent, {"desirable_weight": 1.5, "undesirable_weight": 0.7}),
        (LABELLED, None, {}),
    ]:
        more = "" if adapter else "--tuning full"
        for key, value in settings.items():
            more += f" --{key.replace('_', '-')} {','.join(map(str, np.atleast_1d(value)))}"
        trainer, step = start(line(rows, more), adapter)
        policy = move_policy(trainer, step)
        ours.append(gradient(trainer, step))
        means = ours[-1][0].tally.means()
        assert means["kl" if rows is LABELLED else "chosen_reward"] > 0.01, means
        ordered = in_order_of_neighbours(trainer) if rows is LABELLED else rows
        cases.append((str(llama_folder), adapter and str(adapter), ordered, policy, settings))
    for found, expected in zip(ours, results_of_trl(cases, tmp_path), strict=True):
        expect_same(found, *expected)


def results_of_trl(cases, folder):
    rivals = runpy.run_path(str(ROOT / "bench" / "rivals.py"))
    python = rivals["python_with"]("trl", [rivals["TRL"]])
    torch.save(cases, folder / "cases")
    command = python, SHARED / "training/trl_preferences.py", "cases", "results"
    subprocess.run(command, cwd=folder, check=True)
    return torch.load(folder / "results")


def tensors_of(trainer):
    model = trainer.parameters()
    return {name: one.detach() for name, one in zip(model.names, model.tensors, strict=True)}


@pytest.mark.slow(reason="installs TRL")
def test_simpo_orpo_and_neftune_have_the_gradients_of_trl(line, llama_folder, tmp_path):
    rows = [{key: " " + value[-1]["content"] for key, value in row.items()} for row in PAIRS]
    simpo, orpo = {"loss_type": "simpo", "beta": 2.0}, {"loss_type": "orpo", "beta": 0.3}
    cases, ours = [], []
    for more, settings in [
        ("--loss-type simpo", simpo | {"cpo_alpha": 0}),
        (
            "--loss-type simpo,sft --loss-weights 1,0.3 --simpo-gamma 1.4",
            simpo | {"cpo_alpha": 0.3, "simpo_gamma": 1.4},
        ),
        ("--loss-type orpo --beta 0.3 --conventions trl", orpo),
        ("--loss-type orpo --beta 0.3 --conventions trl --packing off", orpo),
    ]:
        trainer, step = start(line(rows, f"--tuning full {more}"))
        ours.append(gradient(trainer, step))
        cases.append((str(llama_folder), None, rows, tensors_of(trainer), settings))
    words = line([{"text": "say 1 very well"}], "--tuning full --neftune-noise-alpha 5")
    trainer, step = start([*words, "--training-mode=sft"])
    embedding = trainer.parameters().base.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda *_: torch.manual_seed(0) and None)
    ours.append(gradient(trainer, step))
    ids, noise = step.bins[0].ids.tolist(), {"neftune_noise_alpha": 5}
    cases.append((str(llama_folder), None, ids, tensors_of(trainer), noise))
    for found, expected in zip(ours, results_of_trl(cases, tmp_path), strict=True):
        expect_same(found, *expected)


@pytest.mark.parametrize("more", ["simpo", "orpo", "orpo --conventions trl"])
def test_simpo_and_orpo_are_those_of_one_plain_model(line, llama_folder, more):
    trainer, step = start(line(PAIRS, f"--tuning full --loss-type {more}"))
    assert not trainer.has_reference
    model = AutoModelForCausalLM.from_pretrained(llama_folder).float()
    tokenizer = AutoTokenizer.from_pretrained(llama_folder)

    def logprobs(row, side):
        """Of all tokens but the first, and of the answer."""
        prompt = tokenizer.apply_chat_template(row["prompt"], add_generation_prompt=True)
        whole = tokenizer.apply_chat_template(row["prompt"] + row[side], return_tensors="pt")
        ids = whole["input_ids"]
        each = model(ids).logits.log_softmax(-1)[0, :-1].gather(1, ids[0, 1:, None])[:, 0]
        return each, each[len(prompt["input_ids"]) - 1 :]

    chosen, rejected = ([logprobs(row, side) for row in PAIRS] for side in ("chosen", "rejected"))
    good, bad = (torch.stack([answer.mean() for _, answer in side]) for side in (chosen, rejected))
    if more == "simpo":
        loss = -logsigmoid(2 * (good - bad) - 0.5).mean()
    else:
        likelihood = torch.cat([row for row, _ in chosen]) if "trl" in more else good
        odds_ratio = good.exp().logit() - bad.exp().logit()
        loss = -likelihood.mean() - 0.1 * logsigmoid(odds_ratio).mean()
    slopes = torch.autograd.grad(loss, [model.get_parameter(name) for name in tensors_of(trainer)])
    found = gradient(trainer, step)
    expect_same(found, loss.item(), torch.cat([one.flatten() for one in slopes]))
    assert found[0].tally.means()["accuracy"] == pytest.approx((good > bad).float().mean().item())


@pytest.mark.parametrize("mode", ["sft", "dpo"])
def test_neftune_scales_its_noise_by_each_row_and_leaves_evaluations_alone(line, mode):
    rows = (
        PAIRS if mode == "dpo" else [{"messages": row["prompt"] + row["chosen"]} for row in PAIRS]
    )
    words = [*line(rows, "--val-rows 2"), f"--training-mode={mode}"]
    trainer, step = start([*words, "--neftune-noise-alpha=5"])
    assert trainer.score().loss == pytest.approx(start(words)[0].score().loss, rel=1e-5)
    base, seen = trainer.parameters().base, []
    base.model.layers[0].register_forward_pre_hook(lambda _, states: seen.append(states[0][0]))
    trainer.accumulate(replace(step, bins=step.bins[:1]))
    (sequence,) = step.bins[:1]
    noise = seen[-1].detach() - base.get_input_embeddings()(torch.tensor(sequence.ids).long())
    for begin, end in pairwise(sequence.cu_seqlens):
        bound = 5 / math.sqrt((end - begin) * noise.shape[1])
        assert 0.97 * bound < noise[begin:end].abs().max() < 1.0001 * bound


@VARIANT
def test_prompt_and_reference_are_computed_once(line, parent):
    def passes(more="", adapter=None):
        trainer, step = start(line(PAIRS[:1], more), adapter)
        seen, layer = [], trainer.parameters().base.get_input_embeddings()
        layer.register_forward_hook(lambda _, ids, out: seen.append(ids[0].numel()))
        assert trainer.accumulate(step).loss == pytest.approx(math.log(2))
        stir(trainer.parameters())
        assert trainer.accumulate(step).loss != pytest.approx(math.log(2))
        assert max(seen) <= step.work.tokens - step.bins[0].weights.argmax()
        return len(seen)

    assert [passes(), passes()] == [3, 2]
    assert passes("--base-quantization nf4") == passes("--dtype bf16") == passes("", parent) == 3


def test_dropout_stays_off_after_an_evaluation(line, tmp_path):
    model = make_model(tmp_path / "model", attention_dropout=0.5)
    trainer, step = start(line(PAIRS, "--lora-dropout 0.5 --val-rows 2", model=model))
    assert trainer.score().metrics["accuracy"] == 0.5
    stir(trainer.parameters())
    assert trainer.accumulate(step).loss == trainer.accumulate(step).loss


@pytest.mark.parametrize("swapped", [False, True])
def test_held_out_pairs_gain_and_with_swapped_labels_lose(line, tmp_path, swapped):
    rows = [{"prompt": f"say {i}", "chosen": " yes", "rejected": " never"} for i in range(12)]
    (held_out := tmp_path / "held-out.jsonl").write_text("\n".join(map(json.dumps, rows[8:])))
    swap = {"chosen": " never", "rejected": " yes"} if swapped else {}
    more = f"--val-data {held_out} --epochs 1 --eval-every 0"
    assert main(line([row | swap for row in rows[:8]], more)) == 0
    scores = (one["metrics"] for one in metrics_of(tmp_path / "out") if one.get("event") == "eval")
    assert [score["accuracy"] for score in scores] == [0.5, 0 if swapped else 1]


@pytest.mark.parametrize("loss", ["simpo", "orpo --conventions trl"])
def test_an_adapter_without_a_reference_prefers_the_chosen_answer(
    line, llama_folder, tmp_path, loss
):
    rows = [{"prompt": f"say {i}", "chosen": " yes", "rejected": " never"} for i in range(12)]
    assert main(line(rows, f"--loss-type {loss} --epochs 4 --val-rows 2")) == 0
    assert not (tmp_path / "out/reference").exists()
    tokenizer = AutoTokenizer.from_pretrained(llama_folder)

    def lead(folder):
        model = AutoModelForCausalLM.from_pretrained(folder).float()
        sides = (
            tokenizer(f"say 13 {one}", return_tensors="pt").input_ids for one in ("yes", "never")
        )
        chosen, rejected = (model(ids, labels=ids).loss.item() for ids in sides)
        return rejected - chosen

    assert lead(tmp_path / "out/adapter") > lead(llama_folder)


def test_kto_scores_held_out_rows_while_it_exchanges_gradients(line):
    trainer, _ = start(line(LABELLED, "--val-rows 2"))
    assert trainer.score().loss == pytest.approx(0.5)


@pytest.mark.parametrize("more", ["", "--loss-type orpo --conventions trl"])
def test_each_held_out_pair_has_its_own_part_of_the_loss(line, more):
    trainer, _ = start(line(PAIRS, f"--val-rows 3 --seq-len 512 {more}"))
    stir(trainer.parameters())
    (batch,) = (one for some in trainer.data.heldout.values() for one in some)
    (losses,), task = trainer.example_losses([batch]), trainer.loaded_task
    assert sum(losses) == pytest.approx(task.loss(task.collate(batch.bins)).item(), rel=1e-5)
    pairs = {one.positions[0]: one for one in trainer.data.in_passes(batch.bins, 1)}
    alone = [task.loss(task.collate([pairs[one]])).item() for one in batch.bins[0].positions]
    assert losses == pytest.approx(alone, rel=1e-4)
    assert trainer.score().rows["loss"].weights == [1, 1, 1]


def test_the_policy_comes_back_after_an_error(line, tmp_path, monkeypatch):
    monkeypatch.setattr("yeto.tasks.preference.reference._UPLOAD_BYTES", 5000)
    model = start(line(PAIRS))[0].parameters()
    reference = [one.clone() for one in model.tensors]
    weights = ReferenceWeights(model, None, [], tmp_path / "weights", Ranks())
    stir(model)
    policy = [one.clone() for one in model.tensors]
    with pytest.raises(KeyError), weights.in_model():
        assert len(list(weights._uploads())) > 1 and all(map(torch.equal, reference, model.tensors))
        raise KeyError
    assert all(map(torch.equal, policy, model.tensors)) and not any(tmp_path.glob("weights/*"))


@VARIANT
@pytest.mark.parametrize("rows", [PAIRS, LABELLED], ids=["branched", "full"])
def test_a_resumed_island_keeps_the_reference(line, parent, tmp_path, rows):
    """The second process gets neither the parent nor the sums of the first."""
    more = "--local-steps 4 --micro-batch-size 1" + " --tuning full" * (rows is LABELLED)
    first = more + f" --resume-from {parent} --allow-weights-only" * (rows is PAIRS)
    assert island(line(rows, first, "whole")) == 0
    assert island(line(rows, first), kill=2) != 0
    shutil.rmtree(tmp_path / "out/reference")
    assert island(line(rows, more)) == 0
    expected = losses(tmp_path / "whole")
    assert expected[1] == pytest.approx(math.log(2) if rows is PAIRS else 0.5) != expected[4]
    assert losses(tmp_path / "out") == pytest.approx(expected, rel=1e-5)


@pytest.mark.slow(reason="islands with several processes")
@pytest.mark.parametrize(
    ("rows", "tuning"), [(PAIRS, "full"), (LABELLED, "lora")], ids=["dpo", "kto"]
)
def test_ranks_and_sharding_change_nothing(line, tmp_path, rows, tuning):
    """With three sequences per step, one rank has a pass without data. The ranks' held-out
    batches have four sequences and one."""
    more = f"--tuning {tuning} --local-steps 5 --packing off --micro-batch-size 1 --val-rows 5"
    more += " --global-batch-size 3 --optimizer sgd" + " --loss-type sigmoid,sft" * (rows is PAIRS)
    found, rows = [], rows + [row | {"prompt": talk("again")} for row in rows[:3]]
    for ranks, shard in (1, "ddp"), (2, "ddp"), (2, "fsdp"):
        words = line(rows, f"{more} --ranks {ranks} --shard {shard}", out := f"{shard}{ranks}")
        del words[words.index("--grad-accum") : words.index("--grad-accum") + 2]
        assert together(words, ranks) == [0] * ranks
        found.append([one["metrics"] | {"loss": one["loss"]} for one in metrics_of(tmp_path / out)])
    for alone, *others in zip(*found, strict=True):
        assert others == [pytest.approx(alone, rel=1e-4, abs=1e-4)] * 2


def test_a_pair_is_one_sample_whatever_is_cut(line):
    long = "na " * 100
    texts = [("q", "a", "b"), (long, "a", "b c"), ("q", long + "a", long + "b"), ("q", "a", long)]
    rows = [dict(zip(("instruction", "chosen", "rejected"), one, strict=True)) for one in texts]
    options = parse(line(rows, "--seq-len 48 --epochs 1 --overlong drop"))
    dataset = open_dataset(options)
    for overlong, expected in {
        "drop": {"too-long": "234"},
        "left": {"answer-too-long": "34"},
        "right": {"no-target": "2", "equal-answers": "3"},
    }.items():
        planned = plan(replace(options, overlong=overlong), dataset)
        lost = planned.lengths["lost"].items()
        assert {rule: "".join(p[-1] for p in places) for rule, (n, places) in lost if n} == expected
        for one in planned.packed():
            chosen, rejected = np.split(one.ids, one.cu_seqlens[1:-1])
            prompt = slice(one.weights.argmax())
            assert one.weight_sum == len(one.positions) == 1 and np.diff(one.cu_seqlens).max() <= 48
            assert list(chosen[prompt]) == list(rejected[prompt])
    with pytest.raises(DataError, match="cannot be split"):
        plan(replace(options, overlong="split"), dataset)


@pytest.mark.parametrize("packed", [True, False])
def test_short_rows_with_long_neighbours_stay_within_memory(line, packed):
    rows = [
        {"prompt": f"{i}", "completion": "z" * (100 if i % 2 else 2), "label": 1} for i in range(40)
    ]
    options = parse(line(rows, "--epochs 1"))
    dataset = open_dataset(options)
    sequences = plan(options, dataset).packed()
    found = LabelledExamples(options, dataset).mismatched(sequences, packed)
    assert sorted(row for one in found for row in one.rows) == list(range(40, 80))
    assert len(found) > len(sequences)
    for lengths in (np.diff(one.cu_seqlens) for one in found):
        assert (lengths.sum() if packed else len(lengths) * lengths.max()) <= 2 * 128


def test_the_choice_not_to_reason_is_scored(line, tmp_path):
    rows = [PAIRS[0] | {"rejected": reply("<think>\nhm\n</think>\n\nno")}]
    options = parse(line(rows, model=make_model(tmp_path / "model", "qwen3")))
    cache = open_dataset(options).cache
    assert cache.row(0)[1][0][0] == cache.row(1)[1][0][0]


def test_the_check_counts_pairs_and_suggests_a_weight(line):
    equal = PAIRS[0] | {"rejected": reply("number 0 ")}  # The template strips the space.
    found = check(parse(line([*PAIRS, equal], "--val-rows 3")))
    assert (found["trainable_rows"], found["heldout_rows"]) == (4, 3)
    assert any("equal-answers" in one and "rows.jsonl:8" in one for one in found["warnings"])
    for weight, warns in (0.5, True), (0.875, False), (1.1, True):
        found = check(parse(line(LABELLED, f"--desirable-weight {weight}")))
        assert ("--desirable-weight 0.875" in str(found["warnings"])) == warns
    assert check(parse(line(PAIRS, "--training-mode kto")))["trainable_rows"] == 14


@pytest.mark.parametrize(
    ("rows", "more", "message"),
    [
        (PAIRS, "--loss-type sigmoid_norm --loss-weights 1,2", "one positive number"),
        (PAIRS, "--loss-weights nan", "one positive number"),
        (PAIRS, "--train-on all", "--train-on"),
        (PAIRS, "--reasoning expand", "--reasoning"),
        (LABELLED[:1], "", "two training examples"),
    ],
)
def test_what_cannot_work_is_refused(line, rows, more, message):
    with pytest.raises((YetoError, DataError), match=message):
        check(parse(line(rows, more)))


@VARIANT
@pytest.mark.usefixtures("warm_image_workers")
@pytest.mark.parametrize("family", VISION_FAMILIES)
def test_pairs_with_images_equal_the_whole_model(line, tmp_path, family):
    """Two prompts differ only in their pixels, and one has no image."""
    folder = make_vision_model(tmp_path / "model", family)
    asked = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "what?"}]}]
    pictures = {f"{seed}.png": picture(40, 24, seed) for seed in range(2)}
    for name, one in pictures.items():
        one.save(tmp_path / name)
    rows = [PAIRS[1], *(PAIRS[2] | {"prompt": asked, "images": [name]} for name in pictures)]
    more = "--tuning full --train-vision all --seq-len 1024"
    trainer, step = start(line(rows, more, model=folder))
    move_policy(trainer, step)
    model, processor = trainer.parameters(), whole_processor(folder)
    policy, base = (AutoModelForImageTextToText.from_pretrained(folder) for _ in "ab")
    policy.load_state_dict(model.model.state_dict())

    def reward(row, side):
        def encode(messages, **more):
            text = processor.tokenizer.apply_chat_template(messages, tokenize=False, **more)
            images = [[pictures[name]] for name in row.get("images", ())] or None
            return processor(text=[text], images=images, return_tensors="pt")

        first = encode(row["prompt"], add_generation_prompt=True).input_ids.numel()
        inputs = encode(row["prompt"] + row[side])  # It ends with a newline, which is not scored.
        given = as_generated(base, inputs)
        ratios = policy(**given).logits.log_softmax(-1) - base(**given).logits.log_softmax(-1)
        return 0.1 * ratios[0, first - 1 : -2].gather(1, inputs.input_ids[0, first:-1, None]).sum()

    loss = -sum(logsigmoid(reward(row, "chosen") - reward(row, "rejected")) for row in rows) / 3
    names = {tensor: name for name, tensor in model.model.named_parameters()}
    slopes = torch.autograd.grad(loss, [policy.get_parameter(names[one]) for one in model.tensors])
    expect_same(gradient(trainer, step), loss.item(), torch.cat([one.flatten() for one in slopes]))

    trainer, step = start(line(rows, "--training-mode kto --seq-len 1024", model=folder))
    assert trainer.accumulate(step).loss == pytest.approx(0.5)
    for one in step.bins:
        (other,) = trainer._task._examples.mismatched([one], True)
        assert [other.images[i] for i in np.argsort(other.rows)] == [
            one.images[i] for i in np.argsort(one.rows)
        ]
