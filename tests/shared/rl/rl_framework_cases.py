# SPDX-License-Identifier: Apache-2.0
"""What test_rl_frameworks.py checks inside the interpreter of Miles or verl, on every rank."""

from contextlib import contextmanager
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import torch

from shared.models.family_fixtures import open_published
from shared.models.parents import open_with_peft
from shared.rl.plain_round import IDS, WARM, PlainRound
from shared.rl.rl_trainer_fixtures import (
    distance,
    make_round,
    native,
    open_plain,
    plain_pass,
    rl_options,
)
from yeto.errors import YetoError
from yeto.learner.exchange.boundary import SavedSession
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.checkpointer import Checkpointer, trainer_state_in
from yeto.learner.trainer import TrainerState
from yeto.rl.algorithms import load_spec
from yeto.rl.algorithms.loss import TokenLoss, Tokens
from yeto.rl.rounds.update import Updater, weightless_sample
from yeto.rl.trainers import find_trainer
from yeto.rl.trainers.port import TrainingSample

# Unusual values, so that a flag that does not reach the framework changes the update.
LR, KL, BETAS, DECAY, CLIP = 2e-3, 0.1, (0.7, 0.9), 0.5, 0.3
RECIPE = [
    *("--rl-update-epochs", 2, "--rollout-temperature", 0.7, "--rl-max-policy-age", 1),
    *("--rl-kl-coef", KL, "--betas", "0.7,0.9", "--weight-decay", DECAY, "--clip", CLIP),
]
SHARED_FLAGS = ("--tuning", "--lora-targets", "--lora-r")


def import_framework(name):
    """Also does what the libraries put off until the first use, since each case would repeat it."""
    from transformers import AutoModelForImageTextToText
    from transformers.conversion_mapping import get_checkpoint_conversion_mapping

    for module in ("peft", "transformers.models.llama.modeling_llama", "yeto.rl.trainers.native"):
        import_module(module)
    get_checkpoint_conversion_mapping("llama")
    import_module(f"yeto.rl.trainers.{name}.trainer")
    if name == "verl":
        import_module("yeto.rl.trainers.verl.worker").import_engine("fsdp")
        import_module("torch.distributed.checkpoint.state_dict")
        AutoModelForImageTextToText._model_mapping.keys()
    else:
        own = vars(import_module("shared.rl.rl_miles_cases"))
        own["import_miles"]()
        globals().update({case: own[case] for case in own if case.startswith("miles_")})


@contextmanager
def framework(base, flags, out_dir="unused"):
    """The trainer and its updater, as an island starts them."""
    options = replace(rl_options(base, *RECIPE, *flags), out_dir=str(out_dir))
    kind, spec = find_trainer(options), load_spec(options)
    kind.import_libraries(options)
    ranks, failed = kind.start_ranks(options, []), True
    try:
        trainer = kind(options, ranks, spec)
        vars(trainer).setdefault("ranks", ranks)  # The native trainers keep theirs private.
        trainer.prepare(lambda event: None)
        yield trainer, Updater(options, spec, trainer, ranks)
        ranks.gather(None)
        failed = False
    finally:
        ranks.close(failed)


def native_like(base, flags):
    pairs = [pair for pair in zip(flags, flags[1:], strict=False) if pair[0] in SHARED_FLAGS]
    return native(base, *RECIPE, *(word for pair in pairs for word in pair), stirred=False)


def recorded_round(base):
    return make_round(open_plain(base), noise=0.3, warpers=WARM)


def samples_of(groups):
    return [one for group in groups for episode in group.episodes for one in episode.samples]


def trained(model):
    named = model.named_parameters()
    return {n.replace(".default", ""): p.detach().clone() for n, p in named if p.requires_grad}


def exported(trainer, base, folder):
    """The trainer's weights as Transformers and PEFT load them, and the probe of the release."""
    probe = trainer.export(folder, IDS)
    getattr(trainer, "ranks", Ranks()).gather(None)
    return open_plain(base, folder), probe


def snapshots(base, folder):
    return Checkpointer(replace(rl_options(base), out_dir=str(folder)), Ranks(), {})


def expect_scores(trainer, model, samples, reference=False, tolerance=5e-5):
    for sample, scores in zip(samples, trainer.forward(samples, reference), strict=True):
        expected = plain_pass(model, sample, WARM)[0].detach().numpy()
        np.testing.assert_allclose(scores.logprobs, expected, rtol=0, atol=tolerance)


class PlainAdam:
    """`PlainRound` with PyTorch's own clipping and AdamW."""

    def __init__(self, model, base):
        self.model, self.reference = model, open_plain(base)
        named = {name: p for name, p in model.named_parameters() if p.requires_grad}
        self.parameters = list(named.values())
        groups = [
            {"params": [p], "weight_decay": DECAY * (p.dim() > 1 and "embed" not in name)}
            for name, p in named.items()
        ]
        self.adam = torch.optim.AdamW(groups, LR, BETAS)

    def run(self, groups, version):
        """The mean loss and gradient norm of a round."""
        plain = PlainRound(self.model, self.reference, groups, "grpo", KL)
        plain.begin(version)
        steps = []
        for _ in range(2):
            steps.append(plain.step(plain.episodes, lr=0.0)[:2])
            torch.nn.utils.clip_grad_norm_(self.parameters, CLIP)
            self.adam.step()
        return np.mean(steps, axis=0)


def same_update(flags, base, folder):
    """Two rounds of two steps. It leaves a cut of the first round, and the result in `2`."""
    base, folder = Path(base), Path(folder)
    with framework(base, flags) as (trainer, updater):
        groups, own = recorded_round(base), folder / f"native-{trainer.ranks.rank}"
        model, _ = exported(trainer, base, folder / "0")
        start, plain, theirs = trained(model), PlainAdam(model, base), native_like(base, flags)
        expect_scores(trainer, model, samples_of(groups))
        # The last group has equal rewards, so only the KL term trains its tokens. While the policy
        # is the reference, that gradient is rounding noise, which Adam would scale to a full step.
        for version, batch in enumerate((groups[:-1], groups), 1):
            ours, natives = updater.run(batch, version, LR), theirs.updater.run(batch, version, LR)
            for expected in (plain.run(batch, version), [natives.loss, natives.grad_norm]):
                assert [ours.loss, ours.grad_norm] == pytest.approx(expected, rel=1e-3, abs=1e-5)
            assert ours.steps == 2 and ours.grad_norm > CLIP
            assert ours.kl == pytest.approx(natives.kl, rel=1e-3, abs=1e-6)
            released, probe = exported(trainer, base, folder / str(version))
            trainer.free_memory()
            by_native, native_probe = exported(theirs.trainer, base, own / str(version))
            apart = [distance(trained(released), trained(one), start) for one in (model, by_native)]
            print(f"round {version}: distance to plain and native updates {apart}")
            assert max(apart) < 1e-3
            assert probe.logprobs == pytest.approx(native_probe.logprobs, abs=1e-3)
            state = trainer.state_dict()
            if version == 1 and trainer.ranks.rank == 0:
                cuts = snapshots(base, folder)
                cuts.save(state, {"steps": 1, "tokens": 1}, SavedSession())
                cuts.finish()
        if trainer.release_kind == "adapter":
            earlier, sample = open_plain(base, folder / "1"), samples_of(groups)[0]
            adapter = [trained(earlier)[name].numpy() for name in trainer.parameters().names]
            (scores,) = trainer.forward_with(adapter, [sample])
            expected = plain_pass(earlier, sample, WARM)[0].tolist()
            assert scores.logprobs == pytest.approx(expected, abs=5e-5)
        expect_scores(trainer, released, samples_of(groups))
        expect_scores(trainer, open_plain(base), samples_of(groups), reference=True)
        with trainer.gathered(folder):
            trainer.ranks.first(lambda: trainer.save(folder / "result", trained=True))
        if trainer.ranks.rank == 0:
            assert (
                distance(trained(open_plain(base, folder / "result")), trained(released), start)
                == 0
            )


def resume(flags, base, folder, limit):
    """Repeats the second round of `same_update` from its cut. The results are `limit` apart."""
    base, folder = Path(base), Path(folder)
    with framework(base, flags) as (trainer, updater):
        cut = snapshots(base, folder).find()
        trainer.load_state_dict(trainer_state_in(cut, trainer.parameters().names, 0))
        updater.run(recorded_round(base), 2, LR)
        found, _ = exported(trainer, base, folder / f"resumed-{limit}")
        expected, start = (trained(open_plain(base, folder / name)) for name in "21")
        assert distance(trained(found), expected, start) <= float(limit)


def copy_of(trainer, part):
    return trainer.ranks.share({name: t.clone() for name, t in trainer.read(part)})


def unusual_steps(flags, base):
    """Steps that are not finite, gradients that are replaced, and a rank without a sample."""
    with framework(base, [*flags, "--rl-kl-coef", 0, "--weight-decay", 0]) as (trainer, updater):
        groups = recorded_round(base)
        assert updater.run(groups, 1, LR).steps == 2
        weights, moments = copy_of(trainer, "weights"), dict(trainer.optimizer_state())
        moments = {name: value.clone() for name, value in moments.items()}
        sample = samples_of(groups)[0]

        def accumulate(advantage):
            trainer.forward_backward([TrainingSample(sample, np.full(3, advantage))])

        accumulate(np.nan)
        assert not trainer.optimizer_step(1.0, LR).applied
        accumulate(1.0)
        gradients = copy_of(trainer, "gradients")
        norm = torch.cat([one.flatten() for one in gradients.values()]).norm().item()
        last = max(gradients)
        trainer.write("gradients", (gradients | {last: gradients[last] + np.inf}).items())
        assert not trainer.optimizer_step(1.0, LR).applied
        torch.testing.assert_close(copy_of(trainer, "weights"), weights, rtol=0, atol=0)
        torch.testing.assert_close(dict(trainer.optimizer_state()), moments, rtol=0, atol=0)
        accumulate(1.0)
        assert trainer.optimizer_step(2.0, 0.0).grad_norm == pytest.approx(norm / 2, rel=1e-4)
        accumulate(2.0)  # The rest is what strict islands do.
        arrays = [np.zeros(one.shape, np.float32) for one in trainer.parameters().tensors]
        trainer.read_gradients(arrays, 0.25)
        trainer.forward_backward([weightless_sample()])
        trainer.write_gradients(arrays, 6.0)
        assert trainer.optimizer_step(2.0, LR).grad_norm == pytest.approx(1.5 * norm, rel=1e-4)


def bf16_keeps_small_updates(flags, base):
    """A step of 1e-6 is far below the resolution of bf16."""
    with framework(base, [*flags, "--dtype", "bf16"]) as (trainer, updater):
        groups = recorded_round(base)
        expect_scores(trainer, open_plain(base), samples_of(groups), tolerance=0.1)
        before = copy_of(trainer, "weights")
        assert updater.run(groups, 1, 1e-6).steps == 2
        for name, after in copy_of(trainer, "weights").items():
            moved = (after - before[name]).abs()
            assert after.dtype == torch.float32 and 0 < moved.max() < 4e-6, name


def family_trains(flags, base, folder):
    """After a step, the release has the trainer's log-probs and gradient norm in Transformers,
    which computes each sample alone. The reference is still the base model."""
    from peft import PeftModel

    base, folder, samples = Path(base), Path(folder), samples_of(make_round())
    batch = [TrainingSample(one, np.ones(one.loss_mask.sum())) for one in samples]
    unweighted = '--rl-algorithm-spec={"importance_sampling": "off"}'
    with framework(base, [*flags, unweighted]) as (trainer, _):
        for lr in (LR, 0.0):
            for one, scores in zip(batch, trainer.forward(samples), strict=True):
                one.reference = scores.logprobs  # So the KL term has no gradient.
            trainer.forward_backward(batch)
            result = trainer.optimizer_step(1.0, lr)
        trainer.export(folder, IDS)
        getattr(trainer, "ranks", Ranks()).gather(None)
        model = open_published(base)
        expect_scores(trainer, model, samples, reference=True)
        before = sum(plain_pass(model, one, WARM)[0].sum().item() for one in samples)
        if "full" in flags:
            model = open_published(folder)
        else:
            model = PeftModel.from_pretrained(model, folder, is_trainable=True).eval()
        expect_scores(trainer, model, samples)
        after = sum(plain_pass(model, one, WARM)[0].sum() for one in samples)
        after.backward()
        gradients = [p.grad for p in model.parameters() if p.grad is not None]
        norm = torch.nn.utils.get_total_norm(gradients).item()
        assert after > before and result.grad_norm == pytest.approx(norm, rel=1e-4)


def scores_match(flags, base, tolerance=5e-5):
    with framework(base, flags) as (trainer, _):
        expect_scores(trainer, open_plain(base), samples_of(make_round()), False, float(tolerance))


def starts_as_parent(flags, base, parent, folder):
    """Also its release, by which the engines sample."""
    base, parent, folder = map(Path, (base, parent, folder))
    with framework(base, [*flags, f"--branch-from={parent}"], folder / "out") as (trainer, _):
        trainer.load_state_dict(TrainerState(trainer.parameters().adopt({}), None))
        samples = samples_of(make_round())
        expect_scores(trainer, open_with_peft(base, parent), samples)
        trainer.export(folder / "release", IDS)
        expect_scores(trainer, open_with_peft(base, folder / "release"), samples)


def refuses(flags, base, message):
    with pytest.raises(YetoError, match=message), framework(base, flags):
        pass


def verl_has_the_same_losses(flags, base):
    """Its own functions, with tokens far outside the dual clip and the KL clamp."""
    from verl.trainer.ppo import core_algos
    from verl.workers.config import ActorConfig

    noise = torch.randn(4, 6, 200, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    logprobs = (-noise[0].abs()).requires_grad_()
    old, reference = logprobs.detach() + 0.3 * noise[1], logprobs.detach() + noise[2]
    old[:, 5] -= 8
    reference[:, 9] += 12
    rollout = old + 0.3 * noise[3].round(decimals=2)  # No difference counts as rounding.
    advantages = torch.linspace(-1, 1, 6).double()[:, None].expand(6, 200)
    flat = [one.flatten() for one in (logprobs, old, rollout, reference, advantages)]
    for name, theirs in (("dapo", "vanilla"), ("gspo", "gspo")):
        spec = load_spec(rl_options(base, *RECIPE, "--rl-algorithm", name))
        config = ActorConfig(
            strategy="fsdp", rollout_n=1, use_dynamic_bsz=True,
            clip_ratio_low=spec.clip_low, clip_ratio_high=spec.clip_high,
        )  # fmt: skip
        weights, mask = (old - rollout).exp().clamp(max=2), torch.ones_like(old)
        expected, _ = core_algos.get_policy_loss_fn(theirs)(
            old, logprobs, advantages, mask, "token-mean", config, weights
        )
        expected = expected + KL * core_algos.kl_penalty(logprobs, reference, "k3").mean()
        tokens = Tokens(*flat, torch.arange(6).repeat_interleave(200), spec, is_stale=False)
        found = TokenLoss(spec)(tokens).mean()
        assert abs(found - expected) < 1e-9
        assert torch.autograd.grad(found - expected, logprobs)[0].abs().max() < 1e-12


def verl_parses(flags, base):
    """Without Megatron itself: verl's Hydra files and dataclasses take the overrides."""
    from yeto.learner.base import open_model
    from yeto.rl.trainers.verl import command_line
    from yeto.rl.trainers.verl.worker import parse

    options = rl_options(base, *RECIPE, *flags)
    config = parse(command_line(options, open_model(options, fetch_weights=True), "megatron"))
    engine, lora = config.engine_config, config.model_config.lora
    assert type(engine).__name__ == "McoreEngineConfig"
    assert engine.tensor_model_parallel_size == options.tensor_parallel
    assert engine.pipeline_model_parallel_size == options.pipeline_parallel
    assert engine.expert_model_parallel_size == options.expert_parallel
    assert lora["rank"] == (4 if options.tuning == "lora" else 0)
    assert config.optimizer_config.override_optimizer_config["adam_beta1"] == BETAS[0]


def verl_in_float32(flags, case, *arguments):
    """verl's Megatron engine allows only 16 bits, whose noise would hide a small mistake."""
    from verl.utils.torch_dtypes import PrecisionType

    from yeto.rl.trainers import framework as shared

    PrecisionType.to_dtype = lambda _: torch.float32
    shared.choose_device = lambda _: (torch.device("cpu"), torch.float32)
    globals()[case]([*flags, "--dtype", "bf16"], *arguments)
