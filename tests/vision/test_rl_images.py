# SPDX-License-Identifier: Apache-2.0
"""Prompts with images: engines and trainer compute what the whole model of Transformers does."""

import asyncio
from collections import defaultdict
from dataclasses import replace

import pytest
import torch
from peft import LoraConfig, get_peft_model
from shared import engine_envs
from shared.combinations import slow_except
from shared.models.vision_fixtures import VISION_FAMILIES, make_vision_model, picture
from shared.rl import rl_image_checks
from shared.rl.isolation import run_isolated
from shared.rl.rl_image_checks import Job, check_engine, image_options, write_prompts
from shared.rl.rl_trainer_fixtures import make_sample
from transformers import AutoModelForImageTextToText

from yeto.engines.hf_decoder import Decoder, Request
from yeto.engines.hf_model import Model
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.rl.check import check
from yeto.rl.ports import Sampling
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.samples import Episode, Group
from yeto.text.processor import ImageProcessor

slow = pytest.mark.slow(reason="a server that takes long to start")


@pytest.mark.parametrize("family", slow_except(VISION_FAMILIES, "qwen3_vl"))
def test_a_batch_of_responses_is_generated_and_scored_with_its_images(family, tmp_path):
    job = Job(tmp_path, family)
    model, policy = Model(job.base, "cpu", "float32"), job.release(0)
    model.set_adapter(policy.folder)
    prompts = [job.prompts.at(position) for position in range(4)]
    requests = [
        Request(
            [*p.ids],
            Sampling(6, job.stop_ids(), seed=s),
            images=p.images.inputs if p.images else (),
        )
        for p in prompts
        for s in (1, 2)
    ]
    decoder, logprobs, new = Decoder(model, 6, 4096), defaultdict(list), requests
    with torch.no_grad():
        while tokens := decoder.step(new):
            new = []
            for token in tokens:
                logprobs[token.request].append(token.logprob)
    groups = []
    for number, one in enumerate(requests):
        mask = [0] * (len(one.ids) - one.generated) + [1] * one.generated
        episode = Episode([make_sample(one.ids, mask, logprobs[one])], "stop")
        groups.append(Group(number // 2, [episode]))
    job.expect_equal(policy, groups, 1e-4)


@slow
@pytest.mark.parametrize("flags", [[], ["--train-vision=all"]])
def test_the_hf_server_takes_images_and_the_probe_has_one(flags, tmp_path):
    asyncio.run(check_engine(Job(tmp_path, "qwen3_vl", *flags)))


@slow
@pytest.mark.parametrize(
    ("name", "family", "use"),
    [
        ("vllm", "qwen3_vl", "results"),
        ("vllm", "qwen2_5_vl", "training"),
        ("sglang", "qwen3_vl", "training"),
        ("sglang", "qwen3_vl", "results"),  # It then has its tokenizer, and another code path.
    ],
)
def test_an_engine_takes_images(name, family, use, tmp_path, monkeypatch):
    vision = f"{engine_envs.LISTS / 'vision_shims'}:{engine_envs.install('vision')}"
    monkeypatch.setenv("YETO_TEST_VLLM_PATH", vision)
    flags = f"--rollout-engine={name}", f"--rollout-python={engine_envs.engine_python(name)}"
    run_isolated(rl_image_checks.__file__, tmp_path, family, use, *flags)


def test_an_engine_on_the_trainers_weights_takes_images(tmp_path):
    job = Job(tmp_path, "qwen3_vl")
    assert (model := job.trainer.share_base())
    asyncio.run(check_engine(job, shared_model=model))


def test_image_features_follow_an_adapter_that_trains_the_tower(tmp_path):
    job = Job(tmp_path, "qwen3_vl")
    prompt = next(one for one in map(job.prompts.at, range(4)) if one.images)
    asked = [*prompt.ids, 5, 6, 7], prompt.images.inputs, len(prompt.ids)
    tower = LoraConfig(target_modules=["qkv"], init_lora_weights=False, lora_alpha=64)
    whole = AutoModelForImageTextToText.from_pretrained(job.base)
    get_peft_model(whole, tower).save_pretrained(tmp_path / "tower")
    model, fresh = (Model(job.base, "cpu", "float32") for _ in range(2))
    plain = model.score_response(*asked)
    fresh.set_adapter(tmp_path / "tower")
    adapted = fresh.score_response(*asked)
    assert adapted != pytest.approx(plain, abs=1e-4)
    model.add_adapter("tower", tmp_path / "tower")
    for name, expected in (("tower", adapted), (None, plain)):
        model.choose_adapter(name)
        assert model.score_response(*asked) == pytest.approx(expected, abs=1e-5)


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return make_vision_model(tmp_path_factory.mktemp("base"), "idefics3")


def test_the_digest_covers_pictures_and_processor_settings(base, tmp_path):
    data, folder = write_prompts(tmp_path), open_base(str(base), fetch_weights=False)

    def digest(*flags):
        return Prompts(image_options(base, data, *flags), folder).digests()["data"]

    found = {digest(), digest(), digest("--image-max-tokens=4")}
    picture(24, 12, 9).save(tmp_path / "1.png")
    assert len(found | {digest()}) == 3


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--rollout-engine=sglang"], "sglang does not take images for idefics3"),
        (["--rl-env=game:Game"], "--rl-env does not take prompts with images"),
        (["--rl-backend=verl"], "verl"),
    ],
)
def test_what_cannot_see_is_refused(base, tmp_path, flags, text):
    with pytest.raises(YetoError, match=text):
        check(replace(image_options(base, write_prompts(tmp_path), *flags), out_dir=""))


@slow
@pytest.mark.parametrize(("family", "engine"), [("mistral3", "vllm"), ("qwen2_vl", "sglang")])
def test_an_engine_refuses_a_family_before_launch(tmp_path, family, engine):
    model = make_vision_model(tmp_path / "model", family)
    options = image_options(model, write_prompts(tmp_path), f"--rollout-engine={engine}")
    with pytest.raises(YetoError, match=f"{engine} does not take images for {family}"):
        check(replace(options, out_dir=""))


def test_the_check_tells_the_planner_the_size_of_the_images(base, tmp_path):
    options = image_options(base, write_prompts(tmp_path), "--image-max-tokens=4")
    found = check(replace(options, out_dir="", n_samples_per_prompt=2))
    assert found["image_tokens_max"] == 4 and found["image_share"] == 4 / (4 + 2 * 16)


@pytest.mark.parametrize("size", [(400, 300), (997, 211), (3, 5), (600, 4)])
def test_qwens_engine_gets_a_photo_at_the_size_that_is_trained(tmp_path, size):
    processor = ImageProcessor(make_vision_model(tmp_path, "qwen3_vl"))
    small = processor.scaled_down(photo := picture(*size))
    assert (
        processor.pixels(small)["pixel_values"] == processor.pixels(photo)["pixel_values"]
    ).all()
    assert small.width * small.height <= 384 or size == (600, 4)  # That would shrink again.


def test_a_broken_image_and_a_long_prompt_are_named(base, tmp_path):
    options = replace(image_options(base, write_prompts(tmp_path)), rollout_max_prompt_len=45)
    (tmp_path / "1.png").write_text("no image")
    with pytest.raises(YetoError) as caught:
        Prompts(options, open_base(str(base), fetch_weights=False))
    broken, long = caught.value.where.splitlines()[-2:]
    assert "prompts.jsonl:2" in broken and "1.png" in broken and "broken" in broken
    assert "prompts.jsonl:3" in long and "--image-max-tokens" in caught.value.hint
