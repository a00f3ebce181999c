# SPDX-License-Identifier: Apache-2.0
"""Rows with images against the whole Transformers model, which gets one example at a time."""

import random
from dataclasses import replace
from functools import cache, partial
from itertools import cycle
from queue import SimpleQueue

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from shared.combinations import slow_except, variant
from shared.models.family_fixtures import make_published, open_published
from shared.models.model_fixtures import make_options, stir
from shared.models.vision_fixtures import (
    VARIANTS,
    VISION_FAMILIES,
    as_generated,
    make_vision_model,
    picture,
    whole_processor,
)
from shared.models.vision_rows import ANSWER_TOKENS, rows_of

from yeto.decoder.head import Sampler
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.tasks.causal_lm import attention, prefixes
from yeto.tasks.causal_lm.batch import pack, pad
from yeto.tasks.causal_lm.logprobs import TargetLogprobs
from yeto.tasks.causal_lm.model import load_adapted
from yeto.tasks.vision import encoder, parts
from yeto.tasks.vision.inputs import VisionInputs
from yeto.text.processor import ImageProcessor

slow = pytest.mark.slow(reason="a matrix of families and flags")
TRAIN_ALL = "--tuning full --train-vision all --gradient-checkpointing on"
FAMILIES = [*VISION_FAMILIES, *(pytest.param(name, marks=slow) for name in VARIANTS)]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    return cache(lambda family: make_vision_model(tmp_path_factory.mktemp(family), family))


def load(folder, *flags):
    base = open_base(str(folder), fetch_weights=True)
    adapted = load_adapted(make_options(folder, *flags), base, images=True)
    stir(adapted)
    return adapted, TargetLogprobs(adapted.model, None, adapted.compute)


def whole_logprobs(model, rows):
    found = []
    for row in rows:
        inputs, ids = dict(row.whole), row.whole["input_ids"][0]
        logits = model(**as_generated(model, inputs), use_cache=False).logits[0, :-1].float()
        found.append(logits.log_softmax(-1).gather(1, ids[1:, None])[-ANSWER_TOKENS:, 0])
    return torch.cat(found)


def with_gradients(adapted, loss):
    unused = getattr(adapted.base.config, "vision_feature_layer", -1) != -1  # LLaVA's last layer.
    return loss.detach(), *torch.autograd.grad(loss, adapted.tensors, materialize_grads=unused)


def reference(adapted, rows):
    before = adapted.base.config._attn_implementation
    attention._set(adapted.base, "eager")
    found = with_gradients(adapted, -whole_logprobs(adapted.model, rows).sum())
    attention._set(adapted.base, before)
    return found


def assert_same(found, expected):
    torch.testing.assert_close(found[0], expected[0], rtol=1e-6, atol=0)
    # A tiny gradient is a sum of larger terms, and has their rounding.
    rounding = torch.finfo().eps * max(one.norm() for one in expected[1:])
    for ours, theirs in zip(found[1:], expected[1:], strict=True):
        assert (ours - theirs).norm() <= 1e-4 * theirs.norm() + rounding


@pytest.mark.parametrize(
    ("family", "flags"),
    [
        ("qwen3_5", ""),
        ("gemma3", ""),
        ("qwen2_5_vl", ""),
        ("ministral3", ""),
        *(variant(family, "") for family in ("qwen3_vl", "gemma4", "gemma4_unified", "idefics3")),
        *(variant(family, TRAIN_ALL) for family in (*VISION_FAMILIES, *VARIANTS)),
        variant("gemma4", "--tuning full"),
        variant("qwen3_vl_moe", "--base-quantization nf4 --train-vision all"),
        variant("smolvlm", "--train-vision projector"),
    ],
)
def test_loss_and_gradients_equal_the_whole_model(models, family, flags):
    rows, (adapted, loss) = rows_of(models(family)), load(models(family), *flags.split())
    names = [name.removeprefix("base_model.model.") for name in adapted.names]
    assert any(map(parts.is_vision, names)) == ("--train-vision" in flags)
    expected = reference(adapted, rows)
    assert adapted.packs and loss.agrees(pack(rows))
    assert_same(with_gradients(adapted, loss(pad(rows))), expected)
    assert_same(with_gradients(adapted, loss(pack(rows))), expected)
    assert loss.share_prefixes()
    assert_same(with_gradients(adapted, loss(pack(rows))), expected)
    logprobs = loss.targets(pack(rows), Sampler()).logprobs
    assert_same(with_gradients(adapted, -logprobs.sum()), expected)


@slow
@pytest.mark.parametrize("family", VISION_FAMILIES)
def test_fallbacks_for_head_and_attention_see_the_images(models, family):
    rows, (adapted, loss) = rows_of(models(family)), load(models(family))
    expected = reference(adapted, rows)
    loss.selective = False
    for name in (attention.OWN, "sdpa"):
        attention._set(adapted.base, name)
        assert_same(with_gradients(adapted, loss(pack(rows))), expected)


@slow
@pytest.mark.parametrize(("family", "tuning"), list(zip(VISION_FAMILIES, cycle(["lora", "full"]))))
def test_bf16_rounds_about_as_much_as_in_the_whole_model(models, family, tuning):
    def flat(found):
        return torch.cat([one.flatten() for one in found[1:]])

    rows, flags = rows_of(models(family)), ("--tuning", tuning, "--train-vision", "all")
    exact = flat(reference(load(models(family), *flags)[0], rows))
    adapted, loss = load(models(family), *flags, "--dtype", "bf16")
    ours = flat(with_gradients(adapted, loss(pack(rows))))
    with torch.autocast("cpu", enabled=tuning == "full"):
        theirs = flat(reference(adapted, rows))
    assert (ours - exact).norm() <= 2 * (theirs - exact).norm()


def test_gemma4_is_causal_unless_its_config_says_otherwise(tmp_path):
    folder = make_vision_model(tmp_path, "gemma4", use_bidirectional_attention=None)
    rows, (adapted, loss) = rows_of(folder)[:1], load(folder)
    assert_same(with_gradients(adapted, loss(pack(rows))), reference(adapted, rows))


def test_a_prefix_is_shared_up_to_the_first_different_image(models):
    batch = pack(rows_of(models("qwen3_5"))[:3])
    kept = prefixes.find(batch).kept.numpy()
    assert [np.isin(tokens, kept).mean() for _, tokens in batch.images] == [1, 0, 1]


def test_generated_placeholders_stay_text_and_missing_ones_are_an_error(models):
    row = rows_of(models("qwen3_5"))[0]
    ((image, tokens),) = pack([row]).images
    ids = row.ids.copy()
    ids[-3] = image.token_id
    assert list(pack([replace(row, ids=ids)]).images[0].tokens) == list(tokens)
    with pytest.raises(ValueError, match="0 of an image's 10 tokens"):
        pack([replace(row, images=[[image, image]])])


@pytest.mark.parametrize("family", FAMILIES)
@torch.no_grad()
def test_decoding_after_a_prompt_with_images(models, family):
    model, row = open_published(models(family)), rows_of(models(family))[-1]
    ids, cut = row.whole["input_ids"], len(row.ids) - 2
    with VisionInputs(model).prompt(ids[0, :cut].tolist(), row.images[0]) as shift:
        known = model(input_ids=ids[:, :cut], use_cache=True).past_key_values
    position = torch.tensor([[cut + shift]])
    logits = model(input_ids=ids[:, cut:-1], position_ids=position, past_key_values=known).logits
    found = logits[0, 0].log_softmax(0)[ids[0, -1]]
    torch.testing.assert_close(found, whole_logprobs(model, [row])[-1])


def test_only_a_frozen_tower_is_cached_and_the_cache_is_bounded(models, monkeypatch):
    model, calls = open_published(models("gemma3")), []
    model.model.vision_tower.register_forward_hook(lambda *_: calls.append(1))
    a, b, c = rows_of(models("gemma3"))[-1].images[0]
    monkeypatch.setattr(encoder, "CACHE_BYTES", 2 * a.tokens * 32 * 4)
    for trained, passes in ((True, 6), (False, 4)):
        calls.clear()
        encode = encoder.Encoder(model.requires_grad_(trained))
        for images in ([a, a, b], [a], [c], [a], [b]):
            encode(images, model.device)
        assert len(calls) == passes


def test_announced_images_are_decoded_ahead_once_and_only_a_few(models, monkeypatch):
    model, decoded = open_published(models("gemma3")).requires_grad_(False), SimpleQueue()
    (image,) = rows_of(models("gemma3"))[0].images[0]

    def pixels(key):
        decoded.put(key)
        return image.pixels()

    def expect(keys):
        assert {decoded.get(timeout=60) for _ in keys} == set(keys) and decoded.empty()

    a, b, c, d = (replace(image, key=key, pixels=partial(pixels, key)) for key in "abcd")
    monkeypatch.setattr(encoder, "AHEAD_TOKENS", 2 * image.tokens)
    encode = encoder.Encoder(model)
    encode.prefetch([a, b, c])
    expect("ab")
    encode([d, a], model.device)
    expect("dc")
    encode.prefetch([a, b, c])
    encode([a, b, c], model.device)
    expect("")


@pytest.mark.parametrize("family", slow_except([*VISION_FAMILIES, *VARIANTS], "qwen3_5"))
def test_tokens_and_pixels_equal_those_of_the_saved_processor(models, family, tmp_path):
    sizes = random.Random(0)
    for limit in (None, 150 if "gemma4" in family else 6):
        ours = ImageProcessor(models(family), limit)
        whole_processor(models(family)).tokenizer.save_pretrained(tmp_path)
        ours.write(tmp_path)
        theirs = whole_processor(tmp_path)
        drawn = [(sizes.randint(1, 90), sizes.randint(1, 90)) for _ in range(20)]
        for size in [(1, 1), (3, 40), (40, 3), *drawn]:
            try:
                expected = theirs(
                    text=[ours.marker], images=[[picture(*size)]], return_tensors="pt"
                )
            except ValueError:  # Pixtral scales a narrow image to no pixels.
                with pytest.raises(ValueError, match="too narrow"):
                    ours.expansion(size)
                continue
            ids = theirs.tokenizer.encode(ours.expansion(size), add_special_tokens=False)
            assert ids == expected["input_ids"][0].tolist(), size
            assert ours.tokens(size) == ids.count(ours.token_id)
            for name, array in ours.pixels(picture(*size)).items():
                np.testing.assert_array_equal(array, expected[name].numpy())
        largest = (
            (90, 90) if ours.marker == "[IMG]" else (90, 60)
        )  # Pixtral limits the longer side.
        assert limit is None or limit / 2 < ours.tokens(largest) <= limit


@torch.no_grad()
def test_mistral3_takes_an_image_of_one_token(models):
    model, processor = open_published(models("ministral3")), ImageProcessor(models("ministral3"))
    image = processor.image("dot", (3, 3), lambda: picture(3, 3))
    twice = {name: torch.tensor(np.concatenate([one, one])) for name, one in image.pixels().items()}
    expected = model.model.get_image_features(**twice).pooler_output[0]
    torch.testing.assert_close(
        encoder.Encoder(model)([image], model.device)["dot"].values[0], expected
    )


def test_unusable_models_and_limits_are_refused(models, tmp_path):
    with pytest.raises(YetoError, match="not supported for llama4 models"):
        ImageProcessor(make_published(tmp_path / "other", "llama4"))
    for family, least in (("gemma3", 4), ("gemma4", 70), ("idefics3", 4)):
        with pytest.raises(YetoError, match=f"needs {least} tokens"):
            ImageProcessor(models(family), least - 1)
    folder = make_vision_model(tmp_path / "stripped", "qwen3_5")
    (folder / "preprocessor_config.json").unlink()
    with pytest.raises(YetoError, match="image processor cannot be loaded"):
        ImageProcessor(folder)
    path = folder / "model.safetensors"
    save_file({k: v.clone() for k, v in load_file(path).items() if "visual" not in k}, path)
    with pytest.raises(YetoError, match="vision tower are missing"):
        load(folder)
