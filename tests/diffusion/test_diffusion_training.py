# SPDX-License-Identifier: Apache-2.0
"""Noise, targets, caches, precision and sample grids of diffusion training."""

import gc
import json
import math
import shutil
from dataclasses import replace
from statistics import NormalDist

import diffusers
import pytest
import torch
from diffusers.training_utils import compute_snr
from PIL import Image
from safetensors.torch import load_file
from shared.combinations import VARIANT, variant
from shared.diffusion.diffusion_fixtures import (
    diffusion_options,
    make_pipeline,
    picture,
)
from shared.diffusion.trainers import first_step, options, trainer_of
from tokenizers import Tokenizer

from yeto.backends.torch.trainer import TorchTrainer
from yeto.learner.batches import Step
from yeto.learner.island import run_island
from yeto.learner.process.signals import Preempted
from yeto.learner.ranks import Ranks
from yeto.tasks.diffusion import encodings
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.objective import NoiseSchedule
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
from yeto.tasks.diffusion.sampling import Sampler

assert options  # fixtures


def events(options, kind):
    lines = map(json.loads, open(f"{options.out_dir}/metrics.jsonl").read().splitlines())
    return [line for line in lines if line.get("event") == kind]


def schedule_of(pipeline, scheduler, *flags):
    return NoiseSchedule(diffusion_options("m", "d", *flags), FAMILIES[pipeline]({}), scheduler)


@pytest.mark.parametrize("predicts", ["epsilon", "v_prediction", "cogvideox", "flow"])
def test_the_stock_scheduler_gets_the_clean_latent_from_the_target(predicts):
    if predicts == "flow":
        pipeline, scheduler = "WanPipeline", diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0)
    elif predicts == "cogvideox":
        pipeline, scheduler = "CogVideoXPipeline", make_pipeline("cogvideox").scheduler
    else:
        pipeline = "StableDiffusionPipeline"
        scheduler = diffusers.DDIMScheduler(prediction_type=predicts, clip_sample=False)
    schedule = schedule_of(pipeline, scheduler, "--timestep-sampling=uniform")
    clean, epsilon = torch.randn(2, 1, 4, 3, 3, generator=torch.Generator().manual_seed(0))
    for quantile in (0.02, 0.5, 0.9):
        level = schedule.level(quantile, tokens=256)
        noisy, target = (
            level.signal * clean + level.noise * epsilon,
            schedule.target(level, clean, epsilon),
        )
        if predicts == "flow":
            scheduler.set_timesteps(sigmas=[quantile])
            assert level.time == pytest.approx(float(scheduler.timesteps[0]))
            found = scheduler.step(target, scheduler.timesteps[0], noisy).prev_sample
        else:
            scheduler.set_timesteps(10)
            found = scheduler.step(target, level.time, noisy).pred_original_sample
        torch.testing.assert_close(found.float(), clean, atol=1e-4, rtol=0)


@pytest.mark.parametrize("predicts", ["epsilon", "v_prediction"])
def test_min_snr_weights_are_those_of_the_diffusers_scripts(predicts):
    scheduler = diffusers.DDPMScheduler(prediction_type=predicts)
    flags = "--diffusion-loss-weighting=min-snr", "--diffusion-min-snr-gamma=3"
    schedule = schedule_of("StableDiffusionPipeline", scheduler, *flags)
    for quantile in (0.01, 0.1, 0.5, 0.999):
        level = schedule.level(quantile, 1)
        snr = float(compute_snr(scheduler, torch.tensor([level.time])))
        expected = min(snr, 3) / (snr if predicts == "epsilon" else snr + 1)
        assert schedule.weight(level) == pytest.approx(expected, rel=1e-3)


# By pipeline, the shifts of published training at 1,024 and at 4,096 tokens.
FLUX_SHIFTS = 1.878, 3.158
SHIFTS = {
    "StableDiffusion3": (3, 3),
    **dict.fromkeys(["Flux", "FluxKontext", "Flux2", "Flux2Klein", "ZImage"], FLUX_SHIFTS),
    **dict.fromkeys(["QwenImage", "QwenImageEdit", "QwenImageEditPlus"], (2.2, 2.2)),
    "Krea2": (1.788, 2.475),
    **dict.fromkeys(["Wan", "WanImageToVideo"], (3, 3)),
    **dict.fromkeys(["LTX", "LTXImageToVideo"], (2.586, 7.768)),
    "HunyuanVideo": (7, 7),
}


@pytest.mark.parametrize("pipeline", FAMILIES)
def test_default_noise_levels_are_those_of_published_training_whatever_the_sampler(pipeline):
    if not FAMILIES[pipeline].flow_matching:
        schedule = schedule_of(pipeline, diffusers.DDPMScheduler())
        assert [schedule.level(share, 1).time for share in (0.125, 0.5, 0.75)] == [125, 500, 750]
        return
    schedule = schedule_of(pipeline, diffusers.FlowMatchEulerDiscreteScheduler(shift=12.0))
    for tokens, shift in zip((1024, 4096), SHIFTS[pipeline.removesuffix("Pipeline")], strict=True):
        for normal in (-2, 0, 1):
            level = schedule.level(NormalDist().cdf(normal), tokens)
            odds = level.noise / level.signal
            assert odds == pytest.approx(shift * math.exp(normal), rel=1e-3)


@pytest.mark.parametrize("dynamic", [False, True])
def test_a_family_without_a_training_shift_takes_that_of_its_scheduler(dynamic):
    class Own(FAMILIES["FluxPipeline"]):
        training_shift = None

    scheduler = diffusers.FlowMatchEulerDiscreteScheduler(
        shift=5.0, use_dynamic_shifting=dynamic, max_shift=0.9
    )
    scheduler.set_timesteps(sigmas=[0.5], mu=0.9)
    schedule = NoiseSchedule(diffusion_options("m", "d"), Own({}), scheduler)
    assert schedule.level(0.5, 4096).time == pytest.approx(float(scheduler.timesteps[0]))


def test_logit_normal_timesteps_and_a_shift_of_ones_own():
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler(shift=3.0)
    schedule = schedule_of("FluxPipeline", scheduler, "--flow-shift=1")
    one_deviation = 0.8413447
    assert schedule.level(one_deviation, 1).noise == pytest.approx(1 / (1 + math.exp(-1)))


@VARIANT
def test_noise_depends_only_on_the_seed_and_the_position(options):
    def drawn(seats, *flags):
        given = options("--epochs=2", f"--seats={seats}", "--caption-dropout=0.5", *flags)
        task, found = TorchTrainer(given, Ranks())._task, set()
        for seat in range(seats):
            torch.manual_seed(seat)
            feed = task.data.feed((seat, seats), None)
            for step in iter(feed.next, None):
                for one in task.collate(step.bins).samples:
                    sums = one.tensors["noisy"].sum(), one.text["prompt_embeds"].sum()
                    found.add((one.level.time, *map(float, sums)))
            feed.close()
        return found, float(task._texts[""]["prompt_embeds"].sum())

    alone, empty = drawn(1)
    assert len({time for time, *_ in alone}) == 8
    assert 0 < sum(text == empty for *_, text in alone) < 8
    assert drawn(2, "--grad-accum=2")[0] == alone
    assert not drawn(1, "--seed=1")[0] & alone


@VARIANT
def test_an_update_depends_on_neither_micro_batches_nor_caches_nor_checkpointing(options, tmp_path):
    picture(9, (128, 48)).save(tmp_path / "data/0.png")  # Another bucket.
    expected, _ = first_step(options("--micro-batch-size=4"))
    for flags in (
        ["--micro-batch-size=1", "--grad-accum=4", "--gradient-checkpointing=on"],
        ["--micro-batch-size=4", "--no-cache-latents", "--no-cache-text-embeds"],
    ):
        found, _ = first_step(options(*flags))
        assert (found.loss, found.grad_norm) == pytest.approx(
            (expected.loss, expected.grad_norm), rel=1e-5
        )


@pytest.mark.parametrize(
    ("model", "flag"),
    [
        ("flux", "--base-quantization=nf4"),
        variant("flux", "--dtype=bf16"),
        variant("sdxl", "--dtype=fp16"),
        variant("sdxl", "--base-quantization=nf4"),
        variant("wan21", "--dtype=bf16"),
        variant("z-image", "--dtype=bf16"),
    ],
)
def test_lower_precision_gives_nearly_the_same_step(options, model, flag):
    expected, plain = first_step(options(model=model))
    found, trainer = first_step(
        options(flag, "--sample-prompt=x", "--sample-steps=1", "--num-frames=1", model=model)
    )
    assert found.loss != expected.loss and found.loss == pytest.approx(expected.loss, rel=0.03)
    assert found.grad_norm == pytest.approx(expected.grad_norm, rel=0.3)
    assert trainer.sample_grid(lambda: None).startswith(b"\xff\xd8")
    if "nf4" in flag:
        layer = (
            trainer.parameters()
            .model[plain.base.family.denoiser]
            .get_submodule(plain.parameters().targets[0])
        )
        assert layer.base_layer.codes.numel() == layer.in_features * layer.out_features // 2


def test_nf4_leaves_the_other_weights_in_the_types_that_diffusers_gives_them(options):
    given = options("--dtype=bf16", "--base-quantization=nf4", "--num-frames=1", model="wan21")
    components = Components(trainer_of(given).base, torch.device("cpu"), torch.bfloat16)
    plain, packed = (components.denoiser("transformer", on).state_dict() for on in (False, True))
    shared = plain.keys() & packed.keys()
    assert {plain[name].dtype for name in shared} == {torch.bfloat16, torch.float32}
    assert [name for name in shared if plain[name].dtype != packed[name].dtype] == []


def test_a_text_encoder_will_not_fetch_kernels_from_the_hub(pipelines):
    """By default Transformers would, once the model is on a GPU."""
    base = open_pipeline(Choice.of(diffusion_options(pipelines("sd15"), "d")), fetch_weights=True)
    loaded = Components(base, torch.device("cpu"), torch.float32).text_encoders()
    assert loaded[0]["text_encoder"].use_kernels is False


@pytest.mark.parametrize("model", ["qwen-image-edit", "qwen-image-edit-plus"])
def test_a_reference_gets_rows_and_columns_in_the_text_encoder(pipelines, model):
    base = open_pipeline(Choice.of(diffusion_options(pipelines(model), "d")), fetch_weights=True)
    components = Components(base, torch.device("cpu"), torch.float32)
    pipe, seen = components.pipeline(components.text_encoders()[0]), {}
    encoder = pipe.text_encoder
    for part in encoder, encoder.model.language_model:
        part.register_forward_pre_hook(
            lambda _, __, given: seen.update({k: v for k, v in given.items() if v is not None}),
            with_kwargs=True,
        )
    base.family.encode_text_with_images(pipe, "make it blue", [picture(0, (64, 96))], "cpu")
    is_image = seen["input_ids"][0] == encoder.config.image_token_id
    _, rows, columns = (seen["image_grid_thw"][0] // 2).tolist()
    grid = torch.cartesian_prod(torch.arange(rows), torch.arange(columns))
    first = int(is_image.nonzero()[0])
    assert rows > columns > 1
    assert torch.equal(seen["position_ids"][-2:, 0, is_image].t(), first + grid)


def test_a_llama_3_tokenizer_splits_words_as_its_file_says(pipelines, tmp_path):
    model = shutil.copytree(pipelines("hunyuan-video"), tmp_path / "model")
    for name, key, value in (
        ("model_index.json", "tokenizer", ["transformers", "LlamaTokenizerFast"]),
        ("tokenizer/tokenizer_config.json", "tokenizer_class", "LlamaTokenizer"),
    ):
        (model / name).write_text(json.dumps(json.loads((model / name).read_text()) | {key: value}))
    base = open_pipeline(Choice.of(diffusion_options(model, "d")), fetch_weights=True)
    loaded = Components(base, torch.device("cpu"), torch.float32).text_encoders()[0]["tokenizer"]
    stored = Tokenizer.from_file(str(model / "tokenizer/tokenizer.json"))
    assert loaded("a cat walks").input_ids == stored.encode("a cat walks").ids


@VARIANT
def test_with_both_caches_training_loads_neither_vae_nor_text_encoder(options, monkeypatch):
    loaded, load = [], Components._model
    monkeypatch.setattr(
        Components, "_model", lambda *given: loaded.append(given[1]) or load(*given)
    )

    def alive():
        gc.collect()
        kinds = ("AutoencoderKL", "CLIPTextModel")
        return sum(type(one).__name__ in kinds for one in gc.get_objects())

    before = alive()
    expected, _trainer = first_step(options())
    assert loaded == ["text_encoder", "vae", "unet"] and alive() <= before
    assert first_step(options())[0] == expected and loaded[3:] == ["unet"]


@VARIANT
def test_a_cache_entry_is_made_again_when_anything_that_affects_it_changes(
    options, pipelines, tmp_path, monkeypatch
):
    made, encode = [], encodings._on_host
    monkeypatch.setattr(
        encodings, "_on_host", lambda *given: made.append(given[1]) or encode(*given)
    )
    model = shutil.copytree(pipelines("sd15"), tmp_path / "model")

    def encoded(*flags):
        """How many captions and how many pictures."""
        made.clear()
        TorchTrainer(options(*flags, model=model), Ranks())
        texts = sum(isinstance(one, str) for one in made)
        return texts, len(made) - texts

    def change(name):
        content = bytearray((model / name).read_bytes())
        content[-3] ^= 1
        (model / name).write_bytes(content)

    assert [encoded(), encoded("--lora-r=2", "--seed=3")] == [(4, 4), (0, 0)]
    assert [encoded("--resolution=64"), encoded("--resize-mode=stretch")] == [(0, 4), (0, 4)]
    assert [encoded("--trigger-word=sks"), encoded("--dtype=bf16")] == [(4, 0), (4, 0)]
    picture(9).save(tmp_path / "data/0.png")
    (tmp_path / "data/1.txt").write_text("new")
    assert encoded() == (1, 1)
    change("vae/diffusion_pytorch_model.safetensors")
    assert encoded() == (0, 4)
    change("text_encoder/model.safetensors")
    assert encoded() == (4, 0)
    for path in (tmp_path / "cache").glob("*.ydc/" + "?" * 64):
        path.write_bytes(path.read_bytes()[:-1])
    assert encoded() == (4, 4)


@VARIANT
def test_heldout_loss_has_fixed_noise_and_falls(options):
    given = options("--val-rows=1", "--caption-dropout=1", "--local-steps=20", model="sd3")
    trainer = trainer_of(given)
    before = trainer.score()
    assert trainer.score() == before == trainer_of(replace(given, seed=5)).score()
    assert before.rows["loss"].weights == [4]  # One image at four noise levels.
    assert 0.1 < trainer.data.training.options.eval_every <= 0.5
    (steps,) = trainer.data.heldout.values()
    for _ in range(3):
        trainer.step(Step([step.bins[0] for step in steps]), 0.01)
    assert trainer.score().loss < before.loss


def test_a_resumed_island_ends_with_the_same_bits_and_grids_change_nothing(options):
    flags = "--schedule=constant", "--warmup=0", "--lora-dropout=0.1", "--lr=0.01"
    whole = options(
        *flags, "--local-steps=6", "--sample-prompt=a\nb", "--sample-steps=1", "--sample-every=50"
    )
    for given in whole, *(options(*flags, f"--local-steps={n}", out="parts") for n in (3, 6)):
        assert run_island(given) == 0
    assert events(given, "resume")[0]["from_step"] == 3
    first, second = (
        load_file(f"{o.out_dir}/adapter/adapter_model.safetensors") for o in (whole, given)
    )
    assert all(torch.equal(first[name], second[name]) for name in first)
    grids = events(whole, "sample")
    assert [(grid["when"], grid["step"]) for grid in grids] == [
        ("before", 0),
        ("during", 3),
        ("after", 6),
    ]
    for grid in grids:
        width, height = Image.open(f"{whole.out_dir}/adapter/{grid['image']}").size
        assert width > 4 * 128 and height > 2 * 128


@VARIANT
def test_a_failed_sample_never_stops_the_run(options, monkeypatch, capfd):
    def fail(*_):
        raise torch.OutOfMemoryError("no memory for the VAE")

    monkeypatch.setattr(Sampler, "frames", fail)
    given = options("--local-steps=4", "--sample-prompt=a")
    assert run_island(given) == 0 and not events(given, "sample")
    assert "".join(capfd.readouterr()).count("failed: no memory for the VAE") == 5


@VARIANT
def test_a_stop_during_the_last_grid_still_saves_the_adapter(options, monkeypatch):
    grids = iter([b"before"])

    def draw(*_):
        if (grid := next(grids, None)) is None:
            raise Preempted
        return grid

    monkeypatch.setattr(TorchTrainer, "sample_grid", draw)
    given = options("--local-steps=1", "--sample-prompt=a", "--sample-every=0")
    assert run_island(given) == 0
    assert load_file(f"{given.out_dir}/adapter/adapter_model.safetensors")


@VARIANT
def test_a_model_with_only_fp16_files_trains(options, tmp_path):
    make_pipeline("sd15").save_pretrained(tmp_path / "half", variant="fp16", max_shard_size="200KB")
    assert len(list((tmp_path / "half/unet").glob("*fp16*"))) > 2
    found, _ = first_step(options(model=tmp_path / "half"))
    expected, _ = first_step(options())
    # Weights are mapped from their files, and on some CPUs the rounding depends on their alignment.
    assert (found.loss, found.grad_norm) == pytest.approx(
        (expected.loss, expected.grad_norm), rel=1e-5
    )
