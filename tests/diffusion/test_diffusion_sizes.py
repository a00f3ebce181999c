# SPDX-License-Identifier: Apache-2.0
"""The sizes of references, stills and clips, and the frames that other trainers' configs take."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps
from shared.combinations import VARIANT
from shared.diffusion.diffusion_fixtures import (
    diffusion_options,
    make_pipeline,
    picture,
    write_pictures,
    write_video,
)
from shared.diffusion.media import distance, numbered_clip, numbers

from yeto.errors import YetoError
from yeto.learner.ranks import Ranks
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.check import check
from yeto.tasks.diffusion.examples import Examples
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.family import Size, to_pixels
from yeto.tasks.diffusion.media import Probe
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
from yeto.tasks.diffusion.request import Request, check_request
from yeto.tasks.diffusion.subsets import Subset
from yeto.tasks.diffusion.task import Diffusion


@pytest.fixture
def load(pipelines):
    def examples_of(place, *flags, model="wan21"):
        options = diffusion_options(pipelines(model), place, "--instance-prompt=x", *flags)
        return Examples(options, open_pipeline(Choice.of(options), fetch_weights=False))

    return examples_of


def noise(size):
    values = np.random.default_rng(0).integers(0, 255, (size[1], size[0], 3), np.uint8)
    return Image.fromarray(values)


def edits(folder, *references, size=(448, 256)):
    write_pictures(folder, 1, size)
    (folder / "control").mkdir()
    for number, one in enumerate(references):
        one.save(folder / f"control/0_{number}.bmp")
    return folder


def config(folder, text):
    (folder / "set.toml").write_text(text)
    return folder / "set.toml"


def job(folder, **keys):
    dataset = {"folder_path": ".", "resolution": [64], **keys}
    (folder / "job.yaml").write_text(json.dumps({"config": {"process": [{"datasets": [dataset]}]}}))
    return folder / "job.yaml"


class PreparedError(Exception):
    """Ends a pipeline's call once it has prepared its images."""


def prepared_by(pipe, method, **arguments):
    def stop(*words, **named):
        raise PreparedError(named.get("images") or [words[0]])

    setattr(pipe, method, stop)
    with pytest.raises(PreparedError) as stopped:
        pipe(prompt="x", **arguments)
    return stopped.value.args[0]


@pytest.mark.parametrize(
    "model, method, sizes",
    [
        ("flux2-klein", "prepare_image_latents", [(301, 1003), (1501, 999), (64, 70)]),
        ("flux-kontext", "prepare_latents", [(301, 503)]),
        pytest.param("flux2", "prepare_image_latents", [(999, 1501)], marks=VARIANT),
        pytest.param("flux-kontext", "prepare_latents", [(2000, 300)], marks=VARIANT),
    ],
)
def test_a_reference_has_the_pixels_that_the_pipeline_gives_it(
    load, tmp_path, model, method, sizes
):
    references = list(map(noise, sizes))
    (example,) = load(edits(tmp_path, *references), "--strict", model=model).training
    stock = prepared_by(make_pipeline(model), method, image=references)
    for ours, size, theirs in zip(example.controls(), example.control_sizes, stock, strict=True):
        assert Size(*ours.size) == size
        torch.testing.assert_close(to_pixels([ours], "cpu")[:, :, 0], theirs)
    patch = example.family.patch
    own = example.size.width * example.size.height
    assert example.input_tokens * patch**2 == own + sum(one[0, 0].numel() for one in stock)


def test_kontext_shrinks_a_reference_with_its_target():
    family = FAMILIES["FluxKontextPipeline"]({})
    assert family.control_size(Size(400, 600), Size(1280, 768)) == Size(832, 1248)
    assert family.control_size(Size(400, 600), Size(512, 512)) == Size(416, 624)


def test_references_that_flux2_refuses_are_enlarged_or_left_out(load, tmp_path):
    (one,) = load(edits(tmp_path / "a", noise((16, 24))), model="flux2-klein").training
    assert one.controls()[0].size == (64, 96)
    with pytest.raises(YetoError) as refused:
        load(edits(tmp_path / "b", noise((64, 600))), model="flux2-klein")
    assert "64x600 is too narrow" in refused.value.text()


def test_a_reference_is_flipped_with_its_target_and_has_a_cache_entry_by_size(load, tmp_path):
    reference = noise((64, 96))
    (one,) = load(edits(tmp_path, reference), "--flip-aug", model="flux2-klein").training
    plain, flipped = one.variants()
    assert distance(flipped.controls()[0], ImageOps.mirror(reference)) == 0
    other = replace(plain, control_sizes=(Size(64, 64),))
    assert len({plain.pixels_key, plain.latents_key, flipped.latents_key, other.latents_key}) == 4


@pytest.mark.slow(reason="it builds a trainer")
@pytest.mark.parametrize("model", ["flux2-klein", "flux-kontext"])
def test_references_of_several_shapes_are_trained_counted_and_sampled(pipelines, tmp_path, model):
    data = write_pictures(tmp_path / "data", 3, (32, 32), control=True)
    shapes = [(64, 96), (96, 64)], [(96, 64), (64, 96)], [(64, 128), (96, 64)]
    for number, pair in enumerate(shapes):
        (data / f"control/{number}.png").unlink()
        for place, shape in enumerate(pair[: 2 if model == "flux2-klein" else 1]):
            picture(place, shape).save(data / f"control/{number}_{place}.png")
    flags = "--resolution=32", "--sample-prompt=x", "--sample-steps=1"
    options = diffusion_options(pipelines(model), data, *flags, out=tmp_path / "out")
    task, calls = Diffusion(options, Diffusion.fetch(options), Ranks()), []
    denoiser = task.model.model["transformer"]
    denoiser.register_forward_pre_hook(lambda _, __, named: calls.append(named), with_kwargs=True)
    samples = [task.data._sample(row, 0, row) for row in range(3)]
    task.loss(task.collate(samples))
    trained = [call["hidden_states"].shape[:2] for call in calls]
    caption = samples[0].example.family.text_tokens
    assert task.count_positions(samples) == sum(n * (each + caption) for n, each in trained)
    assert task.count_positions(task.longest[:1]) == max(each for _, each in trained) + caption
    task.sample_grid(lambda: None)
    assert torch.equal(calls[-1]["img_ids"], calls[0]["img_ids"])
    task.save_config(tmp_path)
    request = Request(str(tmp_path), ["x"], image=str(data / "control/0_0.png"))
    assert distance(check_request(request, False).image, samples[0].example.controls()[0]) == 0


@pytest.mark.slow(reason="it builds a trainer")
def test_a_sample_takes_the_shape_of_its_first_frame(pipelines, tmp_path):
    (tmp_path / "data").mkdir()
    write_video(tmp_path / "data/a.mp4", [picture(0, (64, 32))] * 5, 16)
    flags = "--width=64", "--height=32", "--instance-prompt=x"
    options = diffusion_options(pipelines("wan21-i2v"), tmp_path / "data", *flags)
    Diffusion(options, Diffusion.fetch(options), Ranks()).save_config(tmp_path)
    picture(1, (100, 200)).save(tmp_path / "first.png")
    request = Request(str(tmp_path), ["x"], image=str(tmp_path / "first.png"))
    assert check_request(request, False).size == Size(32, 64, 5)
    assert check_request(replace(request, width=64), False).size == Size(64, 32, 5)


@pytest.mark.parametrize(
    "sizes, file, bucket",
    [
        ((832, 480), (832, 480), (832, 480)),
        ((832, 480), (480, 832), (480, 832)),
        ((832, 480), (1920, 1080), (832, 480)),
        ((480, 832), (854, 480), (832, 480)),
        ((1280, 720), (1280, 720), (1280, 720)),
        ((960, 544), (1920, 1080), (960, 544)),
        ((640, 640), (832, 480), (832, 480)),
        ((640, 640), (848, 480), (848, 480)),
        ((640, 640), (1080, 1920), (480, 832)),
        ((960, 960), (720, 1280), (720, 1280)),
        ((960, 960), (3840, 2160), (1280, 720)),
        ((512, 512), (1280, 720), (672, 384)),
    ],
)
def test_the_configs_size_and_a_clips_own_are_buckets(sizes, file, bucket):
    family, probe = FAMILIES["WanPipeline"]({}), Probe(*file, seconds=5)
    buckets = Buckets(diffusion_options("model", "data"), family, Subset(sizes=(sizes,)))
    assert buckets.shapes(probe) == [bucket]
    if sizes[0] == sizes[1]:
        options = diffusion_options("model", "data", f"--resolution={sizes[0]}")
        assert Buckets(options, family).shapes(probe) == [bucket]


def test_bucket_no_upscale_keeps_a_small_pictures_size(load, tmp_path):
    write_pictures(tmp_path, 1, (64, 96))
    text = "[[datasets]]\nimage_dir='.'\nresolution=128\nbucket_no_upscale=true"
    assert load(config(tmp_path, text), model="sd15").training[0].size == Size(64, 96)


def test_stills_and_clips_in_one_folder_get_their_own_sizes(load, tmp_path):
    write_pictures(tmp_path, 2, (128, 128))
    numbered_clip(tmp_path / "a.mp4", 9, 16)
    stills = "[[datasets]]\nimage_directory='.'\nresolution=[128, 128]\n"
    clips = "[[datasets]]\nvideo_directory='.'\nresolution=[32, 32]\ntarget_frames=[9]\n"
    found = load(config(tmp_path, stills + clips), "--strict")
    assert [(one.entry.place, str(one.size)) for one in found.training] == [
        ("0.png", "128x128"),
        ("1.png", "128x128"),
        ("a.mp4", "32x32x9"),
    ]
    assert "a.mp4" in load(config(tmp_path, stills)).warnings()[-1]
    (tmp_path / "set.toml").unlink()
    assert [one.size.frames for one in load(job(tmp_path)).training] == [1, 1]
    assert [one.size.frames for one in load(job(tmp_path, num_frames=5)).training] == [1, 1, 5]
    assert [one.size.frames for one in load(job(tmp_path), "--num-frames=5").training] == [1, 1, 5]


def test_an_animation_among_pictures_is_a_picture(load, tmp_path):
    frames = [picture(number) for number in range(9)]
    frames[0].save(tmp_path / "a.webp", save_all=True, append_images=frames[1:], lossless=True)
    text = "[general]\nresolution=64\n[[datasets]]\nimage_directory='.'\n"
    still, clip = load(config(tmp_path, text + "[[datasets]]\nvideo_directory='.'")).training
    assert (still.size.frames, clip.size.frames) == (1, 9)
    assert distance(still.frames()[0], frames[0]) == 0


def test_a_folder_of_the_other_kind_is_refused_unless_resumed(load, tmp_path):
    numbered_clip(tmp_path / "a.mp4", 40, 16)
    found = load(job(tmp_path))
    assert "set num_frames" in found.sources[0].findings.refusal.hint
    assert found.training[0].size.frames == 33


@pytest.mark.parametrize(
    "keys, wanted",
    [  # By the formulas of ai-toolkit's loader, for 40 frames at 30 per second.
        ({"num_frames": 9, "fps": 16}, [0, 5, 10, 15, 20, 24, 29, 34, 39]),
        ({"num_frames": 45}, [round(n * (39 / 44)) for n in range(45)]),
        ({"num_frames": 9, "fps": 16, "shrink_video_to_frames": False}, range(0, 18, 2)),
        ({"num_frames": 5, "fps": 2, "shrink_video_to_frames": False}, [0, 10, 20, 29, 39]),
        ({"auto_frame_count": True, "fps": 15}, range(0, 34, 2)),
    ],
)
def test_a_job_takes_the_frames_that_ai_toolkit_takes(load, tmp_path, keys, wanted):
    numbered_clip(tmp_path / "a.mkv", 40, 30, crf="0")
    (one,) = load(job(tmp_path, **keys), "--strict").training
    assert numbers(one) == list(wanted)


def test_a_jobs_rate_is_the_runs_if_it_decides_the_frames(load, tmp_path):
    numbered_clip(tmp_path / "a.mp4", 40, 30)
    spread = load(job(tmp_path, num_frames=9, fps=10))
    assert spread.buckets.fps == 16 and "100 % of the clips' 1.3 s are trained" in spread.describe()
    assert load(job(tmp_path, auto_frame_count=True, fps=10)).buckets.fps == 10


@pytest.mark.parametrize(
    "keys, flags, wanted",
    [  # By the rules of musubi-tuner's loader, for 40 frames at 30 per second and Wan's 16.
        ("target_frames=[37]", [], [range(37)]),
        ("target_frames=[5, 81]", [], [range(5)]),
        ("target_frames=[9]\nsource_fps=30.0", [], [[0, 2, 4, 6, 8, 10, 12, 14, 15]]),
        ("target_frames=[5]\nsource_fps=8", [], [range(5)]),
        ("target_frames=[5]", ["--fps=10"], [range(0, 15, 3)]),
    ],
)
def test_a_config_takes_the_frames_that_musubi_tuner_takes(load, tmp_path, keys, flags, wanted):
    numbered_clip(tmp_path / "a.mp4", 40, 30, crf="0")
    text = f"[[datasets]]\nvideo_directory='.'\nresolution=64\n{keys}"
    found = load(config(tmp_path, text), *flags).training
    assert list(map(numbers, found)) == list(map(list, wanted))


def test_only_settings_that_would_change_training_are_refused(pipelines, tmp_path):
    def launch(model="sd15", **keys):
        options = diffusion_options(pipelines(model), job(tmp_path, **keys), "--instance-prompt=x")
        return check(options, tensors=False)

    write_pictures(tmp_path, 1)
    of_the_ui = {"mask_path": None, "mask_min_value": 0.1, "network_weight": 1, "controls": []}
    of_the_ui |= {"shrink_video_to_frames": True, "num_frames": 1, "do_i2v": True, "fps": 16}
    assert "not applied" not in "".join(launch(**of_the_ui, pin_memory=True)["warnings"])
    for keys in (
        {"flip_y": True},
        {"network_weight": 0},
        {"mask_min_value": 0.1, "alpha_mask": True},
    ):
        with pytest.raises(YetoError, match=f"not applied: {next(iter(keys))}") as refused:
            launch(**keys)
        assert "--allow-unused-tensors" in refused.value.hint
    numbered_clip(tmp_path / "a.mp4", 9, 16)
    with pytest.raises(YetoError, match="do_i2v"):
        launch("ltx", num_frames=9, do_i2v=True)
