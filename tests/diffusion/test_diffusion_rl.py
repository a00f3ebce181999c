# SPDX-License-Identifier: Apache-2.0
"""RL of diffusion models: the loss against AWM's formulas, rewards, refusals and whole runs."""

import json
import os
import signal
from dataclasses import replace
from statistics import fmean

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import slow_except
from shared.diffusion.diffusion_fixtures import PIPELINES, diffusion_options, make_pipeline
from shared.diffusion.launches import WEIGHTS, ok
from shared.diffusion.trainers import trainer_of
from shared.runs.islands import RunOf, islands

from yeto.errors import YetoError
from yeto.learner.evaluation.selection import open_metric
from yeto.learner.ranks import Ranks
from yeto.rl.diffusion.awm import advantages
from yeto.rl.diffusion.check import check
from yeto.rl.diffusion.data import LEVELS, Rollout
from yeto.rl.diffusion.rollouts import RewardWatch
from yeto.tasks.diffusion.cache import seed_of

assert islands  # a fixture

REWARDS = """
import numpy as np

def red(image, prompt):
    return np.asarray(image[0] if isinstance(image, list) else image)[..., 0].mean() / 255

def group(images, prompts, metadata):
    return np.array([red(one, None) + row["bonus"] for one, row in zip(images, metadata)]), {}

def negative(image, prompt):
    return {"first": -3, "second": -1}[prompt] if " " not in prompt else 0

def bonus(image, bonus):
    return bonus

def sometimes(image):
    if np.asarray(image).sum() % 2:
        raise ValueError("no face")
    return red(image, None)

def of_text(completions, **columns):
    return [0.0] * len(completions)

def needs_color(image, color):
    return 0.0
"""
ROWS = [{"prompt": f"picture {number}", "bonus": number} for number in range(6)]
RL = "--training-mode=rl", "--resolution=32", "--sample-steps=2"


def write_inputs(folder, rows=ROWS):
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture
def options(pipelines, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_inputs(tmp_path)

    def options_for(*flags, model="sd3", reward="rewards.py:red"):
        flags = *RL, f"--reward-function={reward}", f"--cache-dir={tmp_path}/cache", *flags
        return diffusion_options(pipelines(model), "prompts.jsonl", "--max-steps=4", *flags)

    return options_for


def moved(trainer):
    """Fixes the reference, and then gives the adapter other weights."""
    trainer.set_reference(None)
    for tensor in trainer.parameters().tensors:
        tensor.data.normal_(0, 0.1, generator=torch.Generator().manual_seed(tensor.numel()))
    return trainer


@pytest.mark.slow(reason="draws clips with two trainers")
def test_offloading_changes_no_update(options):
    def updated(*more):
        flags = "--num-frames=1", "--batch-examples=2", "--gradient-checkpointing=on", *more
        trainer = moved(trainer_of(options(*flags, "--n-samples-per-prompt=2", model="wan22")))
        assert trainer.step(trainer.data.feed((0, 1), None).next(), 0.01).applied
        return trainer.parameters().tensors

    offloaded = updated("--weight-offload=on", "--activation-offload=on")
    torch.testing.assert_close(offloaded, updated(), rtol=0, atol=1e-6)


def test_advantages_are_standard_scores_within_the_group():
    assert advantages([1, 3, None]) == pytest.approx([-1, 1, 0], rel=1e-3)
    assert advantages([1000, 3000, None]) == pytest.approx([-1, 1, 0], rel=1e-3)
    assert advantages([0.3, 0.3]) == [0, 0] == advantages([None, None])


def test_the_gradient_is_that_of_the_published_loss_computed_with_diffusers_and_peft(
    options, tmp_path
):
    flags = "--batch-examples=2", "--n-samples-per-prompt=3", "--optimizer=sgd", "--clip=1000"
    trainer = moved(trainer_of(options(*flags, "--rl-kl-coef=0.7")))
    (tmp_path / "adapter").mkdir()
    trainer.save(tmp_path / "adapter", trained=True)
    pipe, base = make_pipeline("sd3"), make_pipeline("sd3").transformer
    pipe.load_lora_weights(tmp_path / "adapter", weight_name=WEIGHTS, adapter_name="ours")
    factors = {n: p.requires_grad_() for n, p in pipe.transformer.named_parameters() if "ours" in n}
    before = [tensor.detach().clone() for tensor in trainer.parameters().tensors]
    step = trainer.data.feed((0, 1), None).next()
    result = trainer.step(step, 1.0)

    losses, rewards = [], []
    for part in step.bins:
        group, caption = part.group, part.group.prompt.content
        with torch.no_grad():
            text, _, pooled, _ = pipe.encode_prompt(caption, None, None, "cpu", 1, False)

        def draw(kind, group=group, caption=caption):
            seeds = [torch.Generator().manual_seed(seed_of(group.seed, n)) for n in range(3)]
            sizes = {"width": 32, "height": 32, "num_inference_steps": 2, "guidance_scale": 1}
            return pipe([caption] * 3, generator=seeds, output_type=kind, **sizes).images

        clean = draw("latent")
        reward = torch.tensor([np.asarray(one)[..., 0].mean() / 255 for one in draw("pil")])
        advantage = (reward - reward.mean()) / (reward.std(correction=0) + 1e-4)
        samples = trainer.loaded_task.collate([part]).samples
        t = samples[0].level.noise
        noise = torch.cat([one.tensors["target"][:, :, 0] for one in samples]) + clean
        inputs = (1 - t) * clean + t * noise, text.expand(3, -1, -1), pooled.expand(3, -1)
        velocity, reference = (
            model(*inputs, torch.full((3,), 1000 * t)).sample for model in (pipe.transformer, base)
        )
        log_p = -(velocity - (noise - clean)).square().mean((1, 2, 3))
        kl = (velocity - reference.detach()).square().mean((1, 2, 3))
        losses.append(-advantage * torch.exp(log_p - log_p.detach()) + 0.7 * kl)
        rewards.append(float(reward.mean()))
    assert len(losses) == 2 * LEVELS
    (loss := torch.cat(losses).mean()).backward()

    assert result.tally.means()["reward"] == pytest.approx(fmean(rewards), abs=1e-4)
    assert result.loss == pytest.approx(float(loss) - fmean(rewards), abs=1e-4)
    model = trainer.parameters()
    ours = torch.cat([(a - b).flatten() for a, b in zip(before, model.tensors, strict=True)])
    keys = (n.removeprefix("transformer.").replace(".weight", ".ours.weight") for n in model.names)
    theirs = torch.cat([factors[key].grad.flatten() for key in keys])
    assert (ours - theirs).norm() < 0.01 * theirs.norm()


NEEDS_IMAGE = ("kontext", "i2v", "edit")
FROM_TEXT = [name for name in PIPELINES if not any(word in name for word in NEEDS_IMAGE)]


@pytest.mark.parametrize("model", slow_except(FROM_TEXT, "flux2-klein"))
def test_the_trained_latents_are_those_that_the_pipeline_sampled(options, model):
    is_video = model.startswith(("wan", "ltx", "cog", "hunyuan"))
    flags = "--n-samples-per-prompt=2", "--batch-examples=1", *["--num-frames=9"] * is_video
    trainer = moved(trainer_of(options(*flags, "--resolution=64", model=model)))
    task, last = trainer.loaded_task, []
    scheduler = task._sampler._pipe.scheduler

    def record(*given, step=scheduler.step, **named):
        last[:] = out = step(*given, **named)
        return out

    scheduler.step = record
    step = trainer.data.feed((0, 1), None).next()
    assert trainer.step(step, 0.01).grad_norm > 0
    latents = step.bins[0].group.rollout.latents
    for ours, theirs in zip(latents, last[0], strict=True):
        if model == "cogvideox15":  # Its pipeline drops the first latent frame.
            ours, theirs = ours[:, 1:], theirs[1:]
        sorted_values = (one.flatten().float().sort().values for one in (ours, theirs))
        torch.testing.assert_close(*sorted_values, atol=1e-4, rtol=1e-4)


def test_only_the_noisier_half_of_the_levels_is_trained_by_default(options):
    """The lower half made the demo's model brighter when it was rewarded for dark images."""
    task = trainer_of(options(model="sd15")).loaded_task
    samples = task.collate(task.data.sequences(task.data.at([0, 1]))).samples
    assert 500 <= min(one.level.time for one in samples) < 625


def test_held_out_prompts_get_new_images_from_the_same_noise(options):
    trainer = trainer_of(options("--val-rows=2"))
    first = trainer.score().loss
    assert trainer.score().loss == first and -1 < first < 0
    assert moved(trainer).score().loss != first


def test_rewards_get_the_columns_of_their_row_and_are_weighted(options):
    flags = "--reward-function=rewards.py:bonus", "--reward-weights=1,-1", "--batch-examples=6"
    trainer = trainer_of(options(*flags, "--rl-kl-coef=0", reward="rewards.py:group"))
    means = trainer.step(trainer.data.feed((0, 1), None).next(), 0.01).tally.means()
    assert means["reward/bonus"] == pytest.approx(2.5) and "kl" not in means
    assert 0 < means["reward"] == pytest.approx(means["reward/group"] - 2.5) and means["reward"] < 1


def test_a_reward_that_fails_too_often_stops_the_run_and_names_the_row(options):
    trainer = trainer_of(options("--rl-kl-coef=0", reward="rewards.py:sometimes"))
    with pytest.raises(YetoError, match="images got no reward: .*prompts.jsonl:.*no face"):
        trainer.step(trainer.data.feed((0, 1), None).next(), 0.01)


def test_a_held_out_prompt_without_a_reward_counts_as_the_lowest(options, tmp_path):
    (tmp_path / "heldout.txt").write_text("first\nsecond\nthird\n")
    given = options("--val-data=heldout.txt", reward="rewards.py:negative")
    trainer = trainer_of(given)
    score = open_metric(given, trainer, Ranks()).add_to(trainer.score(), lambda: False)
    assert sorted(score.rows["reward"].totals) == [-3, -3, -1]
    assert score.metrics["reward"] == -score.loss == pytest.approx(-7 / 3)


def test_the_trigger_word_of_the_starting_adapter_is_filled_in_and_kept(options, tmp_path):
    for name in "parent", "child":
        (tmp_path / name).mkdir()
    trainer_of(options()).save(tmp_path / "parent", trained=False)
    settings = tmp_path / "parent/diffusion.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"trigger_word": "sks"}))
    write_inputs(tmp_path, [{"prompt": "[trigger] dog"}])
    trainer = trainer_of(replace(options(), resume_from=str(tmp_path / "parent")))
    trainer.save(tmp_path / "child", trained=False)
    assert trainer.data.captions() == ["sks dog"]
    assert json.loads((tmp_path / "child/diffusion.json").read_text())["trigger_word"] == "sks"


def test_equal_rewards_fail_a_run_that_never_learned_and_finish_one_that_did(options, tmp_path):
    given = replace(options("--rl-no-variance-rounds=2"), run_dir=str(tmp_path))
    equal, different = (Rollout(None, [{"reward": 1.0}, {"reward": n}]) for n in (1.0, 0.0))
    watch = RewardWatch(given, 1)
    watch.see(equal)
    with pytest.raises(YetoError, match="the same reward, for 2 prompts in a row"):
        watch.see(equal)
    for rollout in equal, different, equal:
        watch.see(rollout)
    assert not (tmp_path / "STOP").exists()
    watch.see(equal)
    assert json.loads((tmp_path / "STOP").read_text())["mode"] == "finish"


@pytest.mark.parametrize(
    ("given", "rows", "message"),
    [
        ({"reward": "math"}, ROWS, "scores text, not images"),
        ({"reward": "rewards.py:of_text"}, ROWS, "fit no convention"),
        ({"reward": "rewards.py:needs_color"}, ROWS, "needs the column `color`"),
        ({"model": "flux-kontext"}, ROWS, "needs an image too"),
        ({}, [{"prompt": "[trigger] dog"}], "no adapter with a trigger word"),
        ({}, [{"caption": "a cat"}], "the row has no prompt"),
        ({}, [*ROWS, {"prompt": [{"role": "user", "content": "hi"}]}], "is not plain text"),
    ],
)
def test_what_cannot_be_trained_is_refused_before_the_launch(
    options, tmp_path, given, rows, message
):
    write_inputs(tmp_path, rows)
    with pytest.raises(YetoError, match=message):
        check(options("--check", **given))


def launch_flags(yeto, model="sd3"):
    yeto.use_torch()
    write_inputs(yeto.folder)
    make_pipeline(model, yeto.folder / "pipeline")
    inputs = "--model=./pipeline", "--data=prompts.jsonl", "--reward-function=rewards.py:red"
    return "launch", "--model-kind=diffusion", *RL, *inputs


@pytest.mark.parametrize(
    ("flag", "message"),
    [
        ("--n-samples-per-prompt=1", "leaves no other image to compare with"),
        ("--rollout-batch-size=4", "use --batch-examples"),
        ("--flip-aug", "--flip-aug does not apply to RL of diffusion models"),
        ("--best-metric=loss", "whose best version has the highest reward"),
    ],
)
def test_flags_of_other_jobs_are_refused_with_what_to_use(islands, flag, message):
    words = "--model-kind=diffusion", *RL, "--model=sd15", "--data=rows.jsonl", "--offline"
    done = islands("launch", *words, "--gpu=local:1xcpu", "--reward-function=r.py:f", flag)
    assert done.returncode != 0 and message in done.stdout + done.stderr


def mean_red(pipe, prompt):
    seeds = [torch.Generator().manual_seed(seed_of(seed_of(prompt), n)) for n in range(4)]
    sizes = {"width": 32, "height": 32, "num_inference_steps": 2, "guidance_scale": 1}
    images = pipe([prompt] * 4, generator=seeds, **sizes).images
    return fmean(np.asarray(image)[..., 0].mean() / 255 for image in images)


def test_a_launch_reports_the_reward_that_diffusers_gets_with_the_delivered_adapter(islands):
    (islands.folder / "heldout.txt").write_text("another one\n")
    flags = "--gpu=local:1xcpu", "--max-steps=2", "--lr=0.03", "--val-data=heldout.txt"
    ok(islands(*launch_flags(islands), *flags, "--name=run", "--output=out"))
    run = RunOf(islands, "run", islands.folder / "out")
    run.expect_end("SUCCEEDED")
    heldout = json.loads((run.output / "yeto_manifest.json").read_text())["score"]["heldout"]
    pipe = make_pipeline("sd3")
    before = mean_red(pipe, "another one")
    pipe.load_lora_weights(run.output, weight_name=WEIGHTS)
    after = mean_red(pipe, "another one")
    assert heldout["metric"] == "reward" and abs(after - before) > 2e-5
    assert heldout["start"]["reward"]["totals"] == pytest.approx([before], abs=4e-6)
    assert heldout["scores"]["reward"]["totals"] == pytest.approx([after], abs=4e-6)
    assert json.loads((run.output / "diffusion.json").read_text())["guidance"] == 1


@pytest.mark.slow(reason="three runs")
def test_two_islands_and_two_ranks_train_what_one_island_trains(islands):
    flags = *launch_flags(islands), "--max-steps=10", "--exchange=gradients", "--lockstep"
    updates = []
    fleets = {"one": "local:1xcpu", "two": "2*local:1xcpu", "ranks": "local:1xcpu --ranks=2"}
    for name, fleet in fleets.items():
        ok(islands(*flags, *f"--gpu={fleet} --name={name} --output={name}".split()))
        run = RunOf(islands, name, islands.folder / name)
        run.expect_end("SUCCEEDED")
        stored = load_file(run.output / WEIGHTS)
        updates.append(torch.cat([one.flatten() for key, one in stored.items() if "lora_B" in key]))
    assert updates[0].norm() > 0
    assert all((one - updates[0]).norm() < 0.01 * updates[0].norm() for one in updates)


@pytest.mark.slow(reason="two islands and a restart")
def test_a_run_makes_all_its_steps_although_an_island_is_killed(islands):
    """The step of the kill is made without that island's prompts, so the weights differ."""
    flags = "--gpu=2*local:1xcpu", "--max-steps=10", "--name=run", "--output=out"
    ok(islands(*launch_flags(islands), *flags))
    run = RunOf(islands, "run", islands.folder / "out")
    run.wait_for_step(3)
    os.kill(run.island(1)["pid"], signal.SIGKILL)
    run.expect_end("SUCCEEDED")
    run.expect_balanced_ledger()
    assert run.step() == 10
