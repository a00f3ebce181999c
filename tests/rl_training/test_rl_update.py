# SPDX-License-Identifier: Apache-2.0
"""A round of the native trainer against plain autograd on unpacked samples."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from shared.models.model_fixtures import VOCABULARY, make_family
from shared.rl.plain_round import IDS, WARM, PlainRound
from shared.rl.rl_trainer_fixtures import (
    EXAMPLES,
    SGD,
    distance,
    make_round,
    make_sample,
    native,
    open_plain,
    plain_pass,
    rl_options,
)
from transformers import TopKLogitsWarper, TopPLogitsWarper

from yeto.decoder import head
from yeto.errors import YetoError
from yeto.learner.exchange.boundary import SavedSession
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.checkpointer import Checkpointer, trainer_state_in
from yeto.rl.samples import Episode, Group
from yeto.rl.trainers.native_batch import distribute
from yeto.rl.trainers.native_task import PolicyTask
from yeto.rl.trainers.port import TrainingSample, tolerance_for
from yeto.tasks.causal_lm.logprobs import TargetLogprobs

ALGORITHMS = ["grpo", "dr_grpo", "dapo", "rloo", "reinforce_pp", "gspo", "cispo", "ppo"]
UNCORRECTED = '--rl-algorithm-spec={"importance_sampling": "off"}'
slow = pytest.mark.slow(reason="a variant of another test")


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return make_family(tmp_path_factory.mktemp("base"), "llama", tie_word_embeddings=True)


def compare(base, tmp_path, name, *flags, kl=0.0, noise=0.0, lr=0.05):
    """Two rounds of two steps, so that ratios leave the clip range and values are not zero."""
    if name != "soft_clip":
        flags += ("--rl-algorithm", name)
    flags += ("--rl-kl-coef", kl, "--rollout-temperature", 0.7)
    ours = native(base, *SGD, "--rl-update-epochs", 2, *flags)
    ours.trainer.export(tmp_path / "start", IDS)
    model, start = open_plain(base, tmp_path / "start"), ours.weights()
    groups = make_round(model, noise=noise, warpers=WARM)
    plain = PlainRound(model, open_plain(base), groups, name, kl)
    critic, clipped = torch.optim.Adam([plain.head], 1e-3), []
    for version in (0, 1):  # The samples are fresh at first, and then stale.
        report = ours.updater.run(groups, version, lr)
        plain.begin(version)
        steps = []
        for _ in range(2):
            steps.append(plain.step(plain.episodes, lr))
            critic.step()
        loss, norm, share = np.mean(steps, axis=0)
        assert (report.steps, report.targets, report.has_variance) == (2, 35, True)
        assert report.loss == pytest.approx(loss, rel=1e-3, abs=1e-5)
        assert report.grad_norm == pytest.approx(norm, rel=1e-3)
        assert report.clip_fraction == (None if name == "soft_clip" else pytest.approx(share))
        assert distance(ours.weights(), plain.weights(), start) < 1e-3
        assert (report.kl is None) == (kl == 0)
        clipped.append(share)
    if name == "ppo":
        head = ours.trainer.state_dict().values["value_head"]["weight"]
        assert head == pytest.approx(plain.head.tolist(), abs=1e-6) and any(head)
    return max(clipped)


@pytest.mark.parametrize("name", ALGORITHMS)
def test_each_algorithm_makes_the_update_of_plain_autograd(base, tmp_path, name):
    lr = {"rloo": 0.02, "dr_grpo": 0.2}.get(name, 0.05)
    assert compare(base, tmp_path, name, lr=lr) > 0


@pytest.mark.parametrize(
    ("name", "tuning"),
    [
        ("grpo", "full"),
        ("ppo", "lora"),
        pytest.param("grpo", "lora", marks=slow),
        pytest.param("rloo", "lora", marks=slow),
        pytest.param("reinforce_pp", "full", marks=slow),
    ],
)
def test_kl_penalty_and_importance_weights_match_plain_autograd(base, tmp_path, name, tuning):
    flags = ["--tuning", tuning, "--loss-chunk", 4 * VOCABULARY * 4]  # Four positions at once.
    compare(base, tmp_path, name, *flags, kl=0.1, noise=0.7, lr=0.01)


def test_the_example_loss_function_is_trained(base, tmp_path):
    function = f"{EXAMPLES / 'custom_loss.py'}:soft_clip"
    compare(base, tmp_path, "soft_clip", "--rl-loss-function", function)


@slow
@pytest.mark.parametrize("family", ["gemma2", "gpt2", "qwen3_moe", "mamba", "phi"])
def test_other_model_families_match_plain_autograd(tmp_path, family):
    compare(make_family(tmp_path / "base", family), tmp_path, "grpo", lr=0.001)


@slow
def test_the_reference_of_a_trained_head_is_the_base_models_head(tmp_path):
    base = make_family(tmp_path / "base", "llama")
    ours, sample = (
        native(base, "--train-modules", "lm_head"),
        make_round()[0].episodes[0].samples[0],
    )
    (found,) = ours.trainer.forward([sample], reference=True)
    expected = plain_pass(open_plain(base), sample)[0].tolist()
    assert found.logprobs == pytest.approx(expected, abs=1e-5)
    assert ours.trainer.forward([sample])[0].logprobs != pytest.approx(expected, abs=1e-2)


@slow
def test_each_mini_batch_has_its_own_denominator(base, tmp_path):
    flags = ("--rl-mini-batches", 3, "--rollout-temperature", 0.7, "--rl-max-policy-age", 0)
    ours = native(base, *SGD, *flags)
    ours.trainer.export(tmp_path, IDS)
    start, groups = ours.weights(), make_round(open_plain(base, tmp_path), warpers=WARM)
    assert ours.updater.run(groups, 1, 0.05).steps == 2  # The third prompt has no gradient.
    apart = []
    for order in ((0, 1), (1, 0)):
        model = open_plain(base, tmp_path)
        plain = PlainRound(model, model, groups, "grpo")
        plain.begin(1)
        for index in order:
            plain.step(plain.groups[index], 0.05)
        apart.append(distance(ours.weights(), plain.weights(), start))
    assert min(apart) < 1e-3 < max(apart)


def test_the_layout_of_the_passes_does_not_change_the_update(base):
    found = []
    for flags in (
        [],
        ["--micro-batch-size", 1],
        ["--micro-batch-size", 2, "--gradient-checkpointing", "on"],
        ["--packing", "off", "--micro-batch-size", 3],
    ):
        ours = native(base, *SGD, "--rl-algorithm", "ppo", "--rl-update-epochs", 2, *flags)
        start = ours.weights()
        ours.updater.run(make_round(), 1, 0.05)
        found.append(ours.weights())
    assert max(distance(other, found[0], start) for other in found[1:]) < 1e-4


@pytest.mark.slow(reason="starts two ranks")
@pytest.mark.parametrize(("shard", "tuning"), [("ddp", "lora"), ("fsdp", "lora"), ("fsdp", "full")])
@pytest.mark.parametrize("split", [1, 2])
def test_two_ranks_make_the_update_of_one(base, tmp_path, shard, tuning, split):
    from shared.training.forked_ranks import on_ranks

    flags = [*SGD, "--tuning", tuning, "--rl-algorithm", "ppo", "--rl-kl-coef", 0.1]
    flags += ["--rl-update-epochs", 2, "--micro-batch-size", 2]
    same = make_sample([1, 2, 3], [0, 0, 1]), make_sample([1, 2, 4], [0, 0, 1])
    # The second round is a single row, so one rank has nothing to compute.
    lone = [Group(0, [Episode([same[0]], "stop", 1.0), Episode([same[1]], "stop", 0.0)])]

    def train(name, ranks, *more):
        ours = native(base, *flags, *more, ranks=ranks, stirred=False)
        ours.trainer.export(tmp_path / f"{name}-start", IDS)
        reports = [ours.updater.run(groups, 0, 0.02) for groups in (make_round(), lone)]
        probe = ours.trainer.export(tmp_path / name, IDS)
        head = ours.trainer.state_dict().values["value_head"]["weight"]
        values = [[r.loss, r.grad_norm, r.kl, r.mismatch] for r in reports]
        return [*values[0], *values[1], *probe.logprobs, *head]

    def on_each(ranks):
        found = train("two", ranks, "--ranks", 2, "--shard", shard, "--context-parallel", split)
        assert found == pytest.approx(expected, rel=1e-4, abs=1e-5)

    expected = train("one", Ranks())
    assert on_ranks(2, on_each) == [0, 0]
    files = [next((tmp_path / name).glob("*.safetensors")) for name in ("two", "one", "one-start")]
    assert distance(*map(load_file, files)) < 1e-4


def test_rows_are_spread_over_ranks_and_bins_of_limited_size():
    samples = [make_sample([n] * n, [0] * (n - 1) + [1]) for n in (3, 5, 3, 12, 4, 4, 2)]
    training = [TrainingSample(sample, np.ones(1)) for sample in samples]

    def lengths(ranks, packed):
        shares = distribute(training, ranks, 7, packed)
        return [[[len(row.ids) for row in one.rows] for one in bins] for bins in shares]

    assert lengths(1, packed=True) == [[[2, 4], [11], [3, 1]]]
    assert lengths(2, packed=False) == [[[2], [4]], [[11], [3, 1]]]


@pytest.mark.parametrize(
    ("flags", "name"),
    [
        (["--rl-rollout-fleet", "local:1xcpu"], "float32"),
        (["--rl-rollout-fleet", "local:1xcpu,aws:1xa100"], "16-bit"),
        (["--rl-rollout-fleet", "aws:1xa100", "--dtype", "fp32"], "float32"),
        (["--base-quantization", "nf4"], "NF4"),
    ],
)
def test_the_tolerance_follows_the_engines_precision_too(flags, name):
    assert tolerance_for(rl_options("unused", *flags), float32=True).name == name


@pytest.fixture
def logits(monkeypatch):
    """The shapes of all logits that are computed."""
    shapes, chunks = [], head._chunks

    def noted(*arguments):
        for chunk in chunks(*arguments):
            shapes.append(chunk.logits.shape)
            yield chunk

    monkeypatch.setattr(head, "_chunks", noted)
    return shapes


def test_a_round_of_one_step_computes_each_needed_token_once(base, logits):
    ours, inputs = native(base), []
    model = ours.trainer.parameters().base
    groups = make_round()[::2]
    logits.clear()  # Those of the check at start.
    with model.get_input_embeddings().register_forward_hook(lambda *io: inputs.append(io[2].shape)):
        report = ours.updater.run(groups, 0, 1e-3)
    # The prompt of 4 tokens, and responses of 3 and 9 without their last one. The first
    # response is there twice, and each of its targets has logits.
    assert (inputs, logits) == ([(1, 4 + 2 + 8, 32)], [(2 * 3 + 9, VOCABULARY)])
    assert report.steps == 1 and report.mismatch is not None


def test_logits_exist_only_in_chunks(base, logits):
    ours, kept = native(base, "--loss-chunk", 4 * VOCABULARY * 4), []
    logits.clear()  # Those of the check at start.

    def note(tensor):
        kept.append(tensor.shape)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        ours.updater.run(make_round(), 0, 1e-3)
    assert max(logits)[0] == 4 and kept and not any(VOCABULARY in shape for shape in kept)


@pytest.mark.parametrize("name", ["grpo", pytest.param("ppo", marks=slow)])
def test_a_round_without_reward_variance_takes_no_step(base, tmp_path, name):
    ours = native(base, "--rl-algorithm", name, "--rl-kl-coef", 0.1, "--weight-decay", 0.1)
    ours.trainer.export(tmp_path, IDS)
    start, groups = ours.weights(), make_round(open_plain(base, tmp_path))
    failed = Group(3, [Episode([], "error"), groups[0].episodes[3]])
    report = ours.updater.run([groups[2], failed], 0, 1.0)
    assert (report.steps, report.has_variance, report.loss, report.tokens) == (0, False, None, 0)
    assert report.mismatch < 1e-5
    assert ours.updater.run([failed], 0, 1.0).mismatch is None
    assert all(torch.equal(value, start[key]) for key, value in ours.weights().items())


@pytest.mark.parametrize("tuning", ["lora", pytest.param("full", marks=slow)])
def test_a_restored_snapshot_makes_a_bit_equal_next_round(base, tmp_path, tuning):
    flags = ["--rl-algorithm", "ppo", "--tuning", tuning, "--rl-mini-batches", 2]
    first, second = native(base, *flags), native(base, *flags, stirred=False)
    first.updater.run(make_round(), 0, 1e-3)
    snapshots = Checkpointer(replace(rl_options(base), out_dir=str(tmp_path)), Ranks(), {})
    snapshots.save(first.trainer.state_dict(), {"steps": 1, "tokens": 1}, SavedSession())
    snapshots.finish()
    names = second.trainer.parameters().names
    second.trainer.load_state_dict(trainer_state_in(snapshots.find(), names, 0))
    groups = make_round(version=1)
    assert first.updater.run(groups, 1, 1e-3) == second.updater.run(groups, 1, 1e-3)
    assert all(torch.equal(value, first.weights()[key]) for key, value in second.weights().items())
    heads = [one.trainer.state_dict().values["value_head"] for one in (first, second)]
    assert heads[0] == heads[1] and heads[0]["step"] == 4
    second.trainer.export(tmp_path / "release", IDS)
    second.trainer.save(tmp_path / "result", trained=True)
    for folder in ("release", "result"):
        assert sorted(load_file(next((tmp_path / folder).glob("*.safetensors")))) == names


def test_dropout_is_off_and_checkpointing_still_works(tmp_path):
    base = make_family(tmp_path / "base", "llama", attention_dropout=0.5)
    flags = ["--lora-dropout", 0.5, "--gradient-checkpointing", "on"]
    ours, calls = native(base, *flags), []
    ours.trainer.export(tmp_path / "start", IDS)
    groups = make_round(open_plain(base, tmp_path / "start"))
    with (
        ours.trainer.parameters()
        .base.model.layers[0]
        .self_attn.o_proj.register_forward_pre_hook(lambda *_: calls.append(1))
    ):
        assert ours.updater.run(groups, 0, 1e-3).mismatch < 1e-5
    assert len(calls) == 2
    options = rl_options(base, *flags)
    assert "--lora-dropout" in PolicyTask.check(options)["warnings"][0]


@pytest.mark.parametrize(
    ("top_k", "top_p"),
    [(40, 0.8), pytest.param(20, 1.0, marks=slow), pytest.param(0, 0.6, marks=slow)],
)
def test_truncated_sampling_misleads_neither_monitor_nor_importance_weights(base, top_k, top_p):
    warpers = [*WARM, TopKLogitsWarper(top_k or VOCABULARY), TopPLogitsWarper(top_p)]
    model, episodes = open_plain(base), []
    torch.manual_seed(0)
    sampling = {"do_sample": True, "temperature": 0.7, "top_k": top_k, "top_p": top_p}
    rows = model.generate(torch.tensor([IDS] * 4), max_new_tokens=4, **sampling)
    for number, ids in enumerate(rows.tolist()):
        mask = [0] * len(IDS) + [1] * 4
        logprobs = plain_pass(model, make_sample(ids, mask), warpers)[0].tolist()
        episodes.append(Episode([make_sample(ids, mask, logprobs)], "length", float(number)))
    flags = ["--rollout-temperature", 0.7, "--rollout-top-k", top_k, "--rollout-top-p", top_p]
    on, stale, off = (
        native(base, *flags, *more, stirred=False).updater.run([Group(0, episodes)], version, 1e-3)
        for version, more in ((0, []), (1, []), (0, [UNCORRECTED]))
    )
    assert on.mismatch < 1e-5 and stale.clip_fraction == 0
    assert [on.grad_norm, stale.grad_norm] == pytest.approx([off.grad_norm] * 2, rel=1e-4)


def test_a_token_outside_the_trainers_nucleus_has_a_finite_log_prob(base):
    ours = native(base, "--rollout-top-k", 1, "--rl-max-policy-age", 2)
    report = ours.updater.run(make_round(), 0, 1e-3)
    assert report.steps == 1 and math.isfinite(report.mismatch)


def test_a_mismatch_stops_the_round_before_the_weights_change(base):
    ours = native(base, "--rl-mismatch", "stop", "--tuning", "full")
    start, groups = ours.weights(), make_round(open_plain(base))  # The engine lacks the update.
    with pytest.raises(YetoError, match="version 0 differ by .* limit of 0.005") as caught:
        ours.updater.run(groups, 0, 1e-3)
    assert "serves other weights" in caught.value.hint
    assert all(torch.equal(value, start[key]) for key, value in ours.weights().items())
    older = ours.updater.run(groups, 1, 1e-3)
    assert (older.steps, older.mismatch) == (1, None)


def test_full_tuning_monitors_the_current_tokens_of_a_carried_response(base):
    updater = native(base, "--rl-mismatch", "stop", "--tuning", "full", stirred=False).updater
    ids = [*IDS, 7, 8]
    mask = [0] * len(IDS) + [1, 1]
    exact = plain_pass(open_plain(base), make_sample(ids, mask), ())[0].detach().numpy()

    def mismatch(errors):
        sample = make_sample(ids, mask, exact + errors)
        sample.versions[-1] = sample.versions[-1]._replace(version=2)
        group = Group(0, [Episode([sample], "stop", reward) for reward in (0.0, 1.0)])
        return updater.run([group], 2, 0.0).mismatch

    assert mismatch([0.5, 0]) < 1e-5
    with pytest.raises(YetoError, match="version 2 differ by 0.5"):
        mismatch([0, 0.5])


def test_a_mismatch_is_corrected_at_age_0_and_reported_once(base, capsys):
    groups = make_round(open_plain(base), noise=0.5)

    def run(*flags, rounds=4):
        updater = native(base, *flags, "--rl-max-policy-age", 0, stirred=False).updater
        capsys.readouterr()
        reports = [updater.run(groups, 0, 0.0) for _ in range(rounds)]
        return reports[0], capsys.readouterr().err

    warned, text = run()
    assert 0.2 < warned.mismatch < 0.7 and text.count("corrects for it; likely causes") == 1
    assert run("--rl-mismatch", "correct") == run("--rl-mismatch-limit", 1) == (warned, "")
    assert run(UNCORRECTED, rounds=1)[0].loss != warned.loss


@pytest.mark.parametrize(
    ("flags", "noise", "cause"), [([], 2.0, "too much"), ([UNCORRECTED], 0.1, "nothing corrects")]
)
def test_a_lasting_mismatch_that_is_not_corrected_stops_the_run(base, flags, noise, cause):
    updater, model = native(base, *flags, stirred=False).updater, open_plain(base)
    wrong, right = make_round(model, noise), make_round(model)
    for groups in (wrong, wrong, right, wrong, wrong):
        updater.run(groups, 0, 0.0)
    with pytest.raises(YetoError, match=f"{cause} .* lasted 3 rounds"):
        updater.run(wrong, 0, 0.0)


def test_only_the_stale_turn_of_a_sample_is_clipped(base):
    ids, mask = [*IDS, 7, 8, 9], [0] * len(IDS) + [1, 0, 1]
    exact = plain_pass(open_plain(base), make_sample(ids, mask))[0].detach().numpy()
    sample = make_sample(ids, mask, exact - 0.5)
    sample.versions[-1] = sample.versions[-1]._replace(version=2)
    group = Group(0, [Episode([sample], "stop", reward) for reward in (0.0, 1.0)])
    assert native(base, stirred=False).updater.run([group], 2, 0.0).clip_fraction == 0.25


def test_gspo_clips_for_a_changed_policy_but_not_for_the_engines_rounding(base):
    updater = native(base, "--rl-algorithm=gspo", stirred=False).updater
    rounded = make_round(open_plain(base), noise=0.03)
    assert updater.run(rounded, 0, 0.0).clip_fraction == 0
    assert updater.run(rounded, 1, 0.0).clip_fraction == 0
    assert updater.run(make_round(open_plain(base), noise=1.0), 2, 0.0).clip_fraction > 0.1


def test_a_step_that_is_not_finite_is_skipped_and_then_stops_the_run(base):
    ours = native(base, "--rl-max-policy-age", 1)
    start, groups = ours.weights(), make_round(noise=0.0)
    groups[0].episodes[0].samples[0].logprobs[-1] = np.nan
    for _ in range(2):
        report = ours.updater.run(groups, 0, 1e-3)
        assert (report.steps, report.has_variance, report.mismatch) == (0, True, None)
    with pytest.raises(YetoError, match="not finite in 3 steps"):
        ours.updater.run(groups, 0, 1e-3)
    assert all(torch.equal(value, start[key]) for key, value in ours.weights().items())


def test_a_token_outside_the_vocabulary_is_refused(base):
    with pytest.raises(YetoError, match="vocabulary"):
        native(base).trainer.forward([make_sample([1, VOCABULARY], [0, 1])])


@pytest.mark.parametrize(
    ("flags", "kind", "dtype"),
    [
        ([], "adapter", "float32"),
        (["--tuning", "full"], "full", "float32"),
        (["--tuning", "full", "--rl-release-format", "delta"], "delta", "bfloat16"),
        pytest.param(["--rl-release-format", "full"], "full", "float32", marks=slow),
        pytest.param(["--tuning", "full", "--dtype", "bf16"], "delta", "bfloat16", marks=slow),
        pytest.param(["--dora", "--rl-release-format", "delta"], "delta", "bfloat16", marks=slow),
        pytest.param(["--base-quantization", "nf4"], "adapter", "float32", marks=slow),
        pytest.param(
            ["--base-quantization", "nf4", "--rl-release-format", "full"],
            "full",
            "float32",
            marks=slow,
        ),
    ],
)
def test_transformers_reproduces_the_probe_from_a_release(base, tmp_path, flags, kind, dtype):
    ours = native(base, *flags, "--rollout-temperature", 0.5, "--rollout-top-k", 3)
    assert ours.updater.run(make_round(), 1, 1e-3).steps == 1
    folder = tmp_path / "release"
    before = ours.weights()
    probe = ours.trainer.export(folder, list(range(100)))
    assert all(torch.equal(value, before[key]) for key, value in ours.weights().items())
    assert ours.trainer.release_kind == kind and len(probe.ids) == 100
    sample = make_sample(probe.ids, [0] + [1] * 99)
    new, old = (plain_pass(open_plain(base, one), sample)[0].detach() for one in (folder, None))
    gap = np.abs(new.numpy() - probe.logprobs).mean()
    assert gap < ours.trainer.tolerance.samples
    if not {"bf16", "nf4", "--dora"} & set(flags):
        assert gap < 1e-5 and np.abs(old.numpy() - probe.logprobs).mean() > probe.tolerance
    tensors = load_file(next(folder.glob("*.safetensors")))
    assert {tensor.dtype for tensor in tensors.values()} == {getattr(torch, dtype)}
    if kind != "adapter":
        config = json.loads((folder / "config.json").read_text())
        assert config["dtype"] == dtype and config["tie_word_embeddings"]
        assert tensors.keys() == load_file(base / "model.safetensors").keys()
    assert len(ours.trainer.export(tmp_path / "short", [7]).logprobs) == 1


def test_an_untrained_adapter_is_released_as_the_base_model(base, tmp_path):
    ours = native(base, "--rl-release-format", "full", stirred=False)
    ours.trainer.export(tmp_path / "release", [1, 2])
    released = load_file(tmp_path / "release" / "model.safetensors")
    torch.testing.assert_close(released, load_file(base / "model.safetensors"), rtol=0, atol=0)


@pytest.mark.parametrize("name", ["grpo", pytest.param("ppo", marks=slow)])
def test_a_step_that_runs_out_of_memory_is_repeated_in_smaller_passes(base, name):
    flags = [*SGD, "--rl-algorithm", name, "--micro-batch-size", 4]
    plain, short, calls = native(base, *flags), native(base, *flags), []

    def fail_in_the_second_pass(*_):
        calls.append(torch.is_grad_enabled())
        if calls[-1] and sum(calls) == 2:
            raise torch.OutOfMemoryError

    start = plain.weights()
    with short.trainer.parameters().base.model.register_forward_hook(fail_in_the_second_pass):
        for ours in (plain, short):
            for version in range(2):
                ours.updater.run(make_round(), version, 0.05)
    assert short.trainer.step_metrics(1.0)["micro_batch"] == 2
    assert distance(short.weights(), plain.weights(), start) < 1e-4


@slow
def test_a_head_that_is_not_understood_uses_the_models_own_logits(base, tmp_path, monkeypatch):
    monkeypatch.setattr(TargetLogprobs, "_compare", lambda *_: False)
    compare(base, tmp_path, "grpo", kl=0.1, lr=0.01)
    with pytest.raises(YetoError, match="value head needs hidden states"):
        native(base, "--rl-algorithm", "ppo")


@slow
def test_float16_lowers_its_loss_scale_and_repeats_the_step(base):
    groups = [
        Group(0, [replace(one, reward=100 * (one.reward or 0)) for one in group.episodes])
        for group in make_round()
    ]
    half, whole = (native(base, "--dtype", t, "--rl-algorithm", "rloo") for t in ("fp16", "fp32"))
    found, expected = (ours.updater.run(groups, 1, 1e-3) for ours in (half, whole))
    assert found.steps == 1 and half.trainer.state_dict().values["loss_scale"][0] < 1024
    assert found.grad_norm == pytest.approx(expected.grad_norm, rel=0.02)


def test_an_adapter_release_needs_an_adapter(base):
    with pytest.raises(YetoError, match="exclude each other"):
        native(base, "--tuning", "full", "--rl-release-format", "adapter")


def test_a_masked_truncated_response_counts_only_in_the_baseline(base, tmp_path):
    (tmp_path / "spec").write_text("mask_truncated = true\nkl_coef = 0.1")
    ours = native(base, *SGD, "--rl-algorithm-spec", tmp_path / "spec", "--rollout-temperature=0.7")
    ours.trainer.export(tmp_path / "start", IDS)
    model, start = open_plain(base, tmp_path / "start"), ours.weights()
    groups = make_round(model, warpers=WARM)
    groups[0].episodes[2] = replace(groups[0].episodes[2], finish="length")
    plain = PlainRound(model, open_plain(base), groups, "grpo", kl=0.1)
    plain.begin(0)
    plain.step([one for one in plain.episodes if one.finish == "stop"], 0.05)
    ours.updater.run(groups, 0, 0.05)
    assert distance(ours.weights(), plain.weights(), start) < 1e-3
    cut = [replace(one, finish="turns") for one in groups[0].episodes]
    assert ours.updater.run([Group(0, cut)], 1, 0.05).steps == 0
