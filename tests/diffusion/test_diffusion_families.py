# SPDX-License-Identifier: Apache-2.0
"""Each family against its stock Diffusers pipeline, and its adapter against Diffusers' loader."""

import functools
import inspect
from dataclasses import replace

import diffusers
import pytest
import torch
from PIL import Image, ImageOps
from shared.combinations import slow_except
from shared.diffusion.diffusion_fixtures import (
    PIPELINES,
    diffusion_options,
    make_pipeline,
    picture,
    write_clips,
    write_pictures,
)

from yeto.backends.torch.memory import Memory
from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.ranks import Ranks
from yeto.tasks.diffusion import media
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.family import Batch
from yeto.tasks.diffusion.request import Request, check_request
from yeto.tasks.diffusion.sampling import write_samples

WIDTH, HEIGHT, FRAMES, FPS = 96, 64, 9, 8
# Each case names a pipeline, and after a plus what else it is trained with.
CASES = [
    *PIPELINES,
    "flux2+control",
    "flux2-klein+control",
    "ltx+first-frame",
    "wan22-ti2v+first-frame",
]
# None has the target's shape. The first is no multiple of a patch, and changes its size again if
# Qwen-Image-Edit's rule is applied twice.
REFERENCES = [(70, 171), (130, 84)]
DISTILLED = ("flux", "flux-kontext", "flux2", "hunyuan-video")


def write_references(data, sizes):
    """The same ones for both pictures of `data`."""
    images = [picture(100 + number, size) for number, size in enumerate(sizes)]
    for number, image in enumerate(images):
        (data / "control").mkdir(exist_ok=True)
        for target in range(2):
            image.save(data / "control" / f"{target}_{number}.png")
    return images


class Case:
    """A trainer for one tiny pipeline, with that pipeline as Diffusers builds it."""

    def __init__(self, case, folder, pipelines):
        self.name, _, extra = case.partition("+")
        self.folder, self.model = folder, pipelines(self.name)
        self.is_video = self.name.startswith(("wan", "ltx", "cog", "hunyuan"))
        flags = [f"--width={WIDTH}", f"--height={HEIGHT}", "--lora-r=2", "--lora-alpha=6"]
        flags += ["--training-guidance=3.5", "--gradient-checkpointing=on", "--micro-batch-size=2"]
        if self.is_video:
            write_clips(folder / "data", 2, (WIDTH, HEIGHT), FRAMES, FPS)
            flags += [f"--num-frames={FRAMES}", f"--fps={FPS}"]
        else:
            write_pictures(folder / "data", 2, (WIDTH, HEIGHT))
        several = extra == "control" or self.name == "qwen-image-edit-plus"
        count = 2 if several else int(self.name in ("flux-kontext", "qwen-image-edit"))
        self.images = write_references(folder / "data", REFERENCES[:count])
        flags += ["--first-frame"] * (extra == "first-frame")
        self.options = diffusion_options(self.model, folder / "data", *flags, out=folder / "out")
        self.trainer = TorchTrainer(self.options, Ranks())
        self.task, self.family = self.trainer._task, self.trainer.base.family
        self.example = self.task.data.examples.training[0]
        if self.family.takes == "first-frame":
            self.images = self.example.frames()[:1]
        if self.name == "flux-kontext":  # Its pipeline has only sizes of one megapixel.
            self.images = self.example.controls()

    def stock(self):
        pipe = make_pipeline(self.name)
        if type(pipe).__name__ != self.family.pipeline:
            more = {"expand_timesteps": True} if self.name == "wan22-ti2v" else {}
            pipe = getattr(diffusers, self.family.pipeline)(**pipe.components, **more)
            pipe.set_progress_bar_config(disable=True)
        return pipe

    def sample(self, pipe, steps, **more):
        given = {"prompt": self.example.entry.caption, "width": WIDTH, "height": HEIGHT}
        given |= {"num_frames": FRAMES} if self.is_video else {}
        if images := more.pop("images", self.images):
            given["image"] = images if len(images) > 1 else images[0]
        given |= {"frame_rate": FPS} if self.name == "ltx" else {}
        if self.name == "flux-kontext":
            given |= {"max_area": WIDTH * HEIGHT, "_auto_resize": False}
        generator = torch.Generator().manual_seed(0)
        made = pipe(
            num_inference_steps=steps, generator=generator, output_type="pil", **given, **more
        )
        return made[0][0] if self.is_video else made[0]


@pytest.fixture(
    scope="module",
    params=slow_except(CASES, "flux", "wan21"),
)
def case(request, tmp_path_factory, pipelines):
    return Case(request.param, tmp_path_factory.mktemp("case"), pipelines)


def spy(owner, name, calls):
    """Records the arguments by their names, and the result."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def recorded(*words, **named):
        given = inspect.signature(method).bind(*words, **named).arguments
        calls.append((owner, given, method(*words, **named)))
        return calls[-1][2]

    setattr(owner, name, recorded)


def assert_same(ours, theirs, where):
    if isinstance(theirs, torch.Tensor):
        theirs = theirs.expand_as(ours) if theirs.ndim == 0 else theirs
        torch.testing.assert_close(
            ours.float(), theirs.float(), atol=1e-4, rtol=1e-5, msg=lambda text: f"{where}: {text}"
        )
    elif isinstance(theirs, dict):
        assert ours.keys() == theirs.keys(), where
        for key in theirs:
            assert_same(ours[key], theirs[key], f"{where}.{key}")
    elif isinstance(theirs, list | tuple):
        for one, other in zip(ours, theirs, strict=True):
            assert_same(one, other, where)
    else:
        assert ours == theirs, where


def given_arguments(arguments):
    return {
        name: value
        for name, value in arguments.items()
        if value is not None
        and name != "return_dict"
        and not (isinstance(value, dict) and not value)
    }


def without_padding(encoder_attention_mask, encoder_hidden_states, position_ids, **others):
    """Krea 2's arguments without the text tokens that its mask hides."""
    (mask,) = encoder_attention_mask
    positions = torch.cat([position_ids[: len(mask)][mask], position_ids[len(mask) :]])
    return others | {
        "encoder_hidden_states": encoder_hidden_states[:, mask],
        "position_ids": positions,
    }


@pytest.mark.slow(reason="builds every pipeline")
def test_every_family_has_a_case(pipelines):
    tested = {type(make_pipeline(name)).__name__ for name in PIPELINES}
    assert tested | {"LTXImageToVideoPipeline"} == FAMILIES.keys()


def test_the_learner_calls_the_denoiser_as_the_stock_pipeline_does(case):
    pipe, family, calls, steps, decoded = case.stock(), case.family, [], [], []
    for name in family.denoisers:
        spy(getattr(pipe, name), "forward", calls)
    spy(pipe.scheduler, "step", steps)
    spy(pipe.vae, "decode", decoded)
    guidance = 3.5 if case.name in DISTILLED else family.no_guidance
    case.sample(pipe, 3, guidance_scale=guidance)

    sample = replace(case.task.longest[0], example=case.example)
    noised, own_pipe = case.task.collate([sample]).samples[0], case.task.loss._pipe
    template = noised.tensors["noisy"]
    batch = Batch(
        template,
        None,
        noised.text,
        noised.condition,
        noised.tensors["crop"],
        torch.tensor([3.5]),
        FPS,
    )

    def from_scheduler(latents):
        """The scheduler has the layout of the denoiser's output, but not Z-Image's sign."""
        if case.name == "z-image":
            return latents[:, :, None]
        if case.name == "ltx" and family.keeps_first_frame:
            return torch.cat([template[:, :, :1], latents], 2)  # It gets only the later frames.
        return family.prediction(own_pipe, latents, batch)

    first = int(family.keeps_first_frame)
    assert len(calls) == len(steps) == 3
    for (denoiser, theirs, output), (_, step, _) in zip(calls, steps, strict=True):
        time, noisy = float(step["timestep"]), from_scheduler(step["sample"]).clone()
        assert getattr(pipe, family.denoiser_at(time)) is denoiser
        if first:  # LTX samples that frame's latents, and training does too.
            stored = case.task._noised._latents[case.example]
            clean = stored["mean"][:, :, :1]
            if case.name == "ltx":
                drawn = family.prediction(own_pipe, theirs["hidden_states"], batch)[:, :, :1]
                assert ((drawn - clean).abs() < 5 * stored["deviation"][:, :, :1]).all()
                clean = drawn
            noisy[:, :, :1] = clean
        now = replace(batch, noisy=noisy, time=torch.tensor([time]))
        ours = given_arguments(family.arguments(own_pipe, now))
        if case.name == "krea2":
            assert_same(denoiser.forward.__wrapped__(**ours)[0], output[0], "without padding")
            theirs = without_padding(**theirs)
        assert_same(ours, given_arguments(theirs), "")
        predicted = family.prediction(own_pipe, output[0], now)
        expected = from_scheduler(step["model_output"])
        assert_same(predicted[:, :, first:], expected[:, :, first:], "prediction")
    assert {id(call[0]) for call in calls} == {id(getattr(pipe, n)) for n in family.denoisers}

    # What the pipeline hands to the VAE at the end gives its last latents again.
    plain = next(iter(decoded[0][1].values()))
    again = family.normalize(pipe.vae, plain if plain.ndim == 5 else plain[:, :, None])
    last = from_scheduler(steps[-1][2][0])
    skipped = 1 if first or case.name.startswith("cogvideox15") else 0
    assert again.shape == last.shape
    assert_same(again[:, :, skipped:], last[:, :, skipped:], "normalization")


def test_an_adapter_trains_and_loads_in_diffusers_at_its_strength(case):
    trainer, task, out = case.trainer, case.task, case.folder / "adapter"
    trainer.prepare(lambda event: None)
    feed = task.data.feed((0, 1), None)
    for _ in range(4):
        step = feed.next()
        assert trainer.step(step, 0.05).applied
        feed.done(step, skipped=False)
    feed.close()
    out.mkdir()
    trainer.save(out, trained=True)

    pipe = case.stock()
    images = case.images[:1]  # yeto diffusion sample takes one.
    before = case.sample(pipe, 3, images=images)
    pipe.load_lora_weights(out)
    if case.name == "wan22":
        pipe.transformer_2.load_lora_adapter(out, prefix="transformer_2", use_safetensors=True)
    for part, trained in task.model.model.items():
        moved = 0
        for name in task.model.targets:
            loaded = getattr(pipe, part).get_submodule(name)
            layer = trained.get_submodule(name)
            delta = 6 / 2 * layer.lora_B["default"].weight @ layer.lora_A["default"].weight
            torch.testing.assert_close(loaded.get_delta_weight(loaded.active_adapters[0]), delta)
            moved += bool(delta.any())
        # The text side of the last block has no effect on the output.
        assert moved >= len(task.model.targets) - 4

    # Yeto's sampler has neither tokenizers nor text encoders when it denoises.
    guided = {"negative_prompt": ""} if case.name.startswith("qwen-image") else {}
    expected = case.sample(pipe, 3, images=images, **guided)
    image = str(case.folder / "image.png") if images else None
    if images:
        (picture(100, REFERENCES[0]) if case.name == "flux-kontext" else images[0]).save(image)
    request = Request(str(out), [case.example.entry.caption], image=image, steps=3)
    (path,) = write_samples(request, check_request(request, True), case.folder)

    def distance(frames, others):
        pairs = zip(frames, others, strict=True)
        values = ([torch.tensor(list(one.tobytes())).float() for one in pair] for pair in pairs)
        return max(float((a - b).abs().mean()) for a, b in values)

    assert distance(expected, before) > 0.1
    if not case.is_video:
        assert distance([Image.open(path)], expected) < 0.01
        return
    media.write_clip(case.folder / "expected.mp4", expected, FPS)
    times = [n / FPS for n in range(FRAMES)]
    written, wanted = (
        list(media.read_clip(one, times)) for one in (path, case.folder / "expected.mp4")
    )
    assert media.probe_clip(path) == media.Probe(WIDTH, HEIGHT, FRAMES / FPS, frames=FRAMES)
    assert distance(written, wanted) < distance(expected, before)


def test_recomputing_some_blocks_keeps_the_gradients(case):
    task, model = case.task, case.task.model
    batch = task.collate(task.longest[:1]).to(model.device)

    def gradients(share):
        model.recompute_layers(share)
        return torch.autograd.grad(task.loss(batch), model.tensors, materialize_grads=True)

    torch.testing.assert_close(gradients(0.5), gradients(0))
    model.set_checkpointing(True)
    memory = Memory(case.options, {}, model.device, model.dtype)
    task.describe_memory(memory)
    assert memory.estimate(1)["terms"]["activations"] > 0


@pytest.mark.slow(reason="references of one megapixel")
def test_a_text_encoder_that_sees_references_gets_each_samples_own(pipelines, tmp_path):
    """Two samples with one caption, with flips, caption dropout, 4-bit weights and a grid."""
    data = write_pictures(tmp_path / "data", 2, (WIDTH, HEIGHT), control=True)
    flags = ["--resolution=64", "--flip-aug", "--caption-dropout=0.5", "--base-quantization=nf4"]
    flags += ["--sample-prompt=a grid", "--sample-steps=1", f"--cache-dir={tmp_path}/cache"]
    for caption in data.glob("*.txt"):
        caption.write_text("make it blue")
    model = pipelines("qwen-image-edit-plus")
    options = diffusion_options(model, data, *flags, out=tmp_path / "out")
    task, pipe = TorchTrainer(options, Ranks())._task, make_pipeline("qwen-image-edit-plus")

    expected = {}
    for path in data.glob("control/*.png"):
        for image in (Image.open(path), ImageOps.mirror(Image.open(path))):
            seen = pipe.image_processor.resize(image, 320, 480)
            for caption in ("make it blue", ""):
                embedding = pipe.encode_prompt(caption, [seen])[0].detach()
                expected[path.stem, image.tobytes(), caption] = embedding
    drawn = set()
    for example in task.data.examples.training:
        for seed in range(24):
            sample = replace(task.longest[0], example=example, seed=seed)
            text = task.collate([sample]).samples[0].text["prompt_embeds"]
            (key,) = (k for k, v in expected.items() if v.shape == text.shape and v.allclose(text))
            assert key[0] == example.entry.file.path.stem
            drawn.add(key)
    assert drawn == expected.keys()
    assert task.loss(task.collate([sample]).to("cpu")).isfinite()
    assert task.sample_grid(lambda: None).startswith(b"\xff\xd8")


@pytest.mark.slow(reason="images of one megapixel")
def test_at_one_megapixel_kontext_gets_the_reference_that_its_pipeline_makes(pipelines, tmp_path):
    data = write_pictures(tmp_path / "data", 2, (1024, 1024))
    (reference,) = write_references(data, REFERENCES[:1])
    flags = f"--cache-dir={tmp_path}/cache", "--max-rows=1"
    options = diffusion_options(pipelines("flux-kontext"), data, *flags, out=tmp_path / "out")
    task, pipe, calls = TorchTrainer(options, Ranks())._task, make_pipeline("flux-kontext"), []
    # On so many pixels, the CPU's group norm rounds differently in the pipeline's memory layout.
    pipe.vae.encoder.register_forward_pre_hook(lambda _, given: given[0].contiguous())
    spy(pipe.transformer, "forward", calls)
    spy(task.loss._pipe.transformer, "forward", calls)
    pipe(reference, "a disc", num_inference_steps=1, output_type="latent")
    with torch.no_grad():
        task.loss(task.collate(task.longest[:1]).to("cpu"))
    theirs, ours = (given for _, given, _ in calls)
    assert_same(ours["img_ids"], theirs["img_ids"], "positions")
    assert_same(ours["hidden_states"][:, 4096:], theirs["hidden_states"][:, 4096:], "reference")
