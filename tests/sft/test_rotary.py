# SPDX-License-Identifier: Apache-2.0
"""A row has the rotary frequencies that Transformers gives it alone, whatever shares its pass."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from yeto.engines import hf_model
from yeto.engines.hf_decoder import Decoder, Request
from yeto.rl.ports import Sampling
from yeto.tasks.causal_lm.batch import pack, pad
from yeto.tasks.causal_lm.loss import TargetLoss

SIZES = dict(vocab_size=50, hidden_size=16, intermediate_size=16, num_hidden_layers=1)
SIZES |= dict(num_attention_heads=2, initializer_range=0.5, pad_token_id=0, eos_token_id=1)
LONGROPE = dict(rope_type="longrope", short_factor=[1.0] * 4, long_factor=[2.0, 4.0, 8.0, 16.0])
FAMILIES = {
    "phi3": dict(rope_parameters=LONGROPE, original_max_position_embeddings=20),
    "llama": dict(
        rope_parameters=dict(rope_type="dynamic", factor=4.0), max_position_embeddings=20
    ),
}


@pytest.mark.parametrize("collate", [pack, pad])
@pytest.mark.parametrize("family", FAMILIES)
def test_a_long_row_does_not_change_the_positions_of_others(family, collate):
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(
        AutoConfig.for_model(family, **SIZES, **FAMILIES[family])
    )
    rows = [np.random.default_rng(length).integers(2, 50, length) for length in (9, 20, 21, 45)]
    alone = [torch.from_numpy(row)[None] for row in rows]
    expected = sum(model(ids, labels=ids).loss.item() * (ids.numel() - 1) for ids in alone)
    bins = [
        SimpleNamespace(
            ids=row,
            weights=np.ones(len(row)),
            position_ids=np.arange(len(row)),
            cu_seqlens=np.array([0, len(row)]),
        )
        for row in reversed(rows)
    ]
    loss = TargetLoss(model)
    for loss.selective in (True, False):
        assert loss(collate(bins)).item() == pytest.approx(expected, rel=1e-5)


@torch.no_grad()
def test_the_engine_generates_and_scores_each_row_as_it_is_alone(tmp_path, monkeypatch):
    torch.manual_seed(0)
    config = AutoConfig.for_model("phi3", **SIZES | {"num_hidden_layers": 2}, **FAMILIES["phi3"])
    judge = AutoModelForCausalLM.from_config(config).eval()
    judge.save_pretrained(tmp_path)
    model = hf_model.Model(tmp_path, "cpu", "float32")
    monkeypatch.setattr("yeto.engines.hf_decoder._PREFILL_PADDING", 8)  # Prefixes are shared.
    decoder = Decoder(model, batch_size=8, prefill_tokens=1000)
    text = np.random.default_rng(0).integers(2, 50, 45).tolist()

    def logprobs(ids):
        return judge(torch.tensor([ids])).logits[0].log_softmax(-1)

    for lengths in ((9, 17, 17, 20, 21, 45), (30, 5, 19)):  # The second finds keys of the first.
        sampling = [Sampling(6, stop_ids=(), seed=seed) for seed in range(len(lengths))]
        new = [Request(text[:length], own) for length, own in zip(lengths, sampling, strict=True)]
        tokens = decoder.step(new)
        while tokens:
            for token in tokens:
                alone = logprobs(token.request.ids[:-1])[-1, token.id].item()
                assert token.logprob == pytest.approx(alone, abs=1e-4)
            tokens = decoder.step()
        assert [request.generated for request in new] == [6] * len(new)

    monkeypatch.setattr(hf_model, "_SCORE_POSITIONS", 8)
    whole = logprobs(text[:-1])[range(44), text[1:]].tolist()
    assert model.score(text) == pytest.approx(whole, abs=1e-4)
