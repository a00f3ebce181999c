# SPDX-License-Identifier: Apache-2.0
"""Masked loss, augmentation, CLIP's options, and encodings that machines share."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from PIL import Image, ImageOps
from safetensors.torch import save
from shared.combinations import VARIANT, variant
from shared.diffusion.diffusion_fixtures import diffusion_options, make_pipeline, picture
from shared.diffusion.trainers import options
from shared.s3_server import s3

from yeto.learner.ranks import Ranks
from yeto.tasks.diffusion import encodings, sharing
from yeto.tasks.diffusion.cache import CacheFolder
from yeto.tasks.diffusion.captions import ClipSettings
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.task import Diffusion

assert options and s3  # fixtures


def task_of(given):
    return Diffusion(given, Diffusion.fetch(given), Ranks())


def noised(task, row=0, seed=0):
    return task.collate([replace(task.data._sample(row, 0, 0), seed=seed)])


@pytest.mark.parametrize("alpha", [False, variant(True)])
def test_a_mask_weighs_the_loss_of_each_position(options, tmp_path, alpha):
    image, mask = picture(0, (32, 32)), Image.new("L", (32, 32))
    mask.paste(51, (0, 0, 16, 32))
    image.save(tmp_path / "data/0.png")
    (plain,) = noised(task_of(options())).samples
    image.putalpha(mask)
    (image if alpha else mask).save(tmp_path / ("data/0.png" if alpha else "data/0-masklabel.png"))
    task, outputs = task_of(options(*["--alpha-mask"] * alpha)), []
    task.model.model["unet"].register_forward_hook(lambda _, __, out: outputs.append(out[0]))
    loss = task.loss(batch := noised(task))
    assert torch.equal(batch.samples[0].tensors["noisy"], plain.tensors["noisy"])
    left, _ = (outputs[0] - plain.tensors["target"][:, :, 0]).square().chunk(2, -1)
    torch.testing.assert_close(loss, 0.2 * left.mean() / 2)


@VARIANT
def test_flips_and_tag_orders_are_drawn_for_each_sample(options, tmp_path):
    (tmp_path / "data/0.txt").write_text("a, b,c, d, e")
    picture(0, (32, 32)).save(tmp_path / "data/0.png")
    ImageOps.mirror(picture(0, (32, 32))).save(tmp_path / "data/1.png")
    plain, task = (
        task_of(options()),
        task_of(options("--flip_aug", "--shuffle_caption", "--keep_tokens=2")),
    )
    rows, texts = [], set()
    for seed in range(60):
        (one,) = noised(task, 0, seed).samples
        same = (noised(plain, row, seed).samples[0].tensors["noisy"] for row in (0, 1))
        rows.append([torch.equal(one.tensors["noisy"], other) for other in same].index(True))
        texts.add(one.text["prompt_embeds"].numpy().tobytes())
    orders = set(task.data.examples.training[0].entry.caption_variants())
    assert 20 <= sum(rows) <= 40 and len(texts) == len(orders) > 2
    assert all(one.startswith("a, b, ") and sorted(one.split(", ")) == [*"abcde"] for one in orders)


@VARIANT
def test_noise_offset_and_the_weight_of_regularization_images(options, tmp_path):
    (tmp_path / "data/reg/1_dog").mkdir(parents=True)
    picture(9).save(tmp_path / "data/reg/1_dog/a.png")
    tasks = task_of(options("--noise_offset=0.1", "--prior_loss_weight=0.5")), task_of(options())
    assert [noised(tasks[0], row).samples[0].weight for row in range(8)] == [1] * 4 + [0.5] * 4
    targets = (
        torch.cat([noised(one, 0, seed).samples[0].tensors["target"] for seed in range(50)])
        for one in tasks
    )
    offsets = torch.sub(*targets).flatten(2)
    assert offsets.std(2).max() < 1e-6 and offsets[..., 0].std(1).mean() == pytest.approx(
        0.1, rel=0.2
    )


@VARIANT
def test_flux2_gets_several_control_images_as_its_pipeline_passes_them(options, tmp_path):
    (tmp_path / "data/control").mkdir()
    for number, size in enumerate([(64, 96), (96, 64)]):
        picture(20 + number, size).save(tmp_path / f"data/control/0_{number}.png")
    flags = "--resolution=64", "--sample-prompt=x", "--sample-steps=1"
    task, calls = task_of(options(*flags, model="flux2-klein")), []
    denoiser = task.model.model["transformer"]
    denoiser.register_forward_pre_hook(lambda _, __, named: calls.append(named), with_kwargs=True)
    task.loss(noised(task))
    task.sample_grid(lambda: None)
    (ours, stock), own = calls[:2], task.longest[0].tokens
    assert ours["img_ids"].shape[1] == 4 * own and torch.equal(ours["img_ids"], stock["img_ids"])
    # The pipeline's pixels have another memory layout, in which convolutions round differently.
    references = [one["hidden_states"][:, own:] for one in (ours, stock)]
    torch.testing.assert_close(*references, atol=2e-4, rtol=0)


@pytest.mark.parametrize("model, skip", [("sd15", 1), ("sd15", 2), ("sdxl", 1)])
def test_each_chunk_of_a_long_caption_is_what_the_pipeline_makes_of_it(model, skip):
    pipe, chunks = make_pipeline(model), ["abc " * 25, "defgh " * 4, ""]
    family = FAMILIES[type(pipe).__name__]({})
    found = ClipSettings(skip, 225).encode(family, pipe, "".join(chunks), "cpu")["prompt_embeds"]
    # For clip skip, Diffusers still uses an attribute that Transformers has removed.
    vars(pipe.text_encoder)["text_model"] = pipe.text_encoder
    stock = pipe.encode_prompt(
        chunks, device="cpu", num_images_per_prompt=1, do_classifier_free_guidance=False,
        clip_skip=skip - 1 or None,
    )[0]  # fmt: skip
    torch.testing.assert_close(found[0, 1:-1], stock[:, 1:-1].flatten(0, 1))


@pytest.mark.slow(reason="it loads the pipeline seven times")
def test_another_machine_gets_its_encodings_from_the_bucket(options, s3, tmp_path, monkeypatch):
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    made, encode = [], encodings._on_host
    monkeypatch.setattr(encodings, "_on_host", lambda *given: made.append(1) or encode(*given))

    def on(machine, *flags):
        made.clear()
        task = task_of(options(f"--cache-dir={tmp_path}/{machine}", *flags))
        return len(made), task.loss(noised(task)).item()

    store, (count, loss) = "--cache-store=s3://runs/all/encodings", on("a")
    assert count == 8 and on("a", store) == on("b", "--snapshot-store=s3://runs/all") == (0, loss)
    s3.put("all/" + s3.keys("all")[0], b"damaged")
    assert [on("c", store), on("d", store)] == [(1, loss), (0, loss)]
    assert on("e", "--cache-store=s3://absent/all") == (8, loss)
    count, other = on("d", store, "--clip-skip=2")
    assert count == 4 and other != loss


def test_islands_divide_the_work_and_take_over_that_of_a_lost_one(tmp_path, monkeypatch):
    monkeypatch.setattr(sharing, "PATIENCE_SECONDS", 1)
    keys, made = [f"{number:03}" for number in range(130)], []

    def fill(worker):
        given = diffusion_options("m", "d", f"--cache-dir={tmp_path}/{worker}")
        shared = sharing.SharedCache(CacheFolder(given, "x"), f"{tmp_path}/store", worker)
        return shared.fill(keys, lambda: lambda key: made.append(key) or save({key: torch.ones(1)}))

    next(lost := fill("lost"))
    lost.close()
    assert len(list(tmp_path.glob("store/*/claim-*"))) == 1
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(sorted, map(fill, "abcd"))) == [keys] * 4
    assert len(made) < 1.5 * len(keys)
