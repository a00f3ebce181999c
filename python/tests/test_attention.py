# SPDX-License-Identifier: Apache-2.0
"""Attention by rows: windows in blocks, soft caps, sinks, and backends that are not there."""

from pathlib import Path
from typing import Any

import pytest
import torch
from model_fixtures import load, make_family

from yeto.errors import YetoError
from yeto.tasks.causal_lm import attention

HEADS, GROUPS, WIDTH = 4, 2, 8


def expected(
    q: torch.Tensor, k: torch.Tensor, v: torch.Tensor, ends: tuple[int, ...], more: dict[str, Any]
) -> torch.Tensor:
    """One L×L mask for everything."""
    at = torch.arange(q.shape[2])
    row = torch.bucketize(at, torch.tensor(ends[1:]), right=True)
    back = at[:, None] - at[None]
    mask = (row[:, None] == row[None]) & (back >= 0) & (back < (more["window"] or 10**6))
    scores = q @ k.repeat_interleave(HEADS // GROUPS, 1).transpose(2, 3) * WIDTH**-0.5
    if more["softcap"]:
        scores = torch.tanh(scores / more["softcap"]) * more["softcap"]
    scores = scores.masked_fill(~mask, float("-inf"))
    if more["s_aux"] is not None:
        sinks = more["s_aux"].view(1, -1, 1, 1).expand(*scores.shape[:3], 1)
        scores = torch.cat([scores, sinks], dim=-1)
    chances = scores.softmax(dim=-1)[..., : q.shape[2]]
    return (chances @ v.repeat_interleave(HEADS // GROUPS, 1)).transpose(1, 2)


@pytest.mark.parametrize("window", [None, 1, 5, 16, 40])
@pytest.mark.parametrize("softcap", [None, 0.7])
@pytest.mark.parametrize("sinks", [False, True])
def test_a_token_sees_its_row_within_the_window(
    window: int | None, softcap: float | None, sinks: bool
) -> None:
    ends = (0, 3, 20, 37)
    generator = torch.Generator().manual_seed(2)
    q = torch.randn(1, HEADS, ends[-1], WIDTH, generator=generator)
    k, v = torch.randn(2, 1, GROUPS, ends[-1], WIDTH, generator=generator)
    more = {"softcap": softcap, "s_aux": torch.randn(HEADS) if sinks else None}
    found, _ = attention._attend(None, q, k, v, attention.RowMask(ends, window), **more)
    torch.testing.assert_close(found, expected(q, k, v, ends, {"window": window, **more}))


def test_generation_with_a_cache_equals_one_pass(tmp_path: Path) -> None:
    folder = make_family(tmp_path / "m", "gemma2")
    model = load(folder).model.eval()
    ids = torch.arange(30, 45)[None]
    with torch.no_grad():
        made = model.generate(
            input_ids=ids, attention_mask=torch.ones_like(ids), max_new_tokens=12, do_sample=False
        )
        whole = model(input_ids=made[:, :-1], use_cache=False).logits[0, 14:].argmax(dim=-1)
    assert torch.equal(whole, made[0, 15:])


@pytest.mark.parametrize("backend", ["flash-attn-2", "flex"])
def test_a_backend_that_is_not_there_is_refused(tmp_path: Path, backend: str) -> None:
    folder = make_family(tmp_path / "m", "llama")
    with pytest.raises(YetoError, match="needs a CUDA device") as caught:
        load(folder, "--attention-backend", backend)
    assert caught.value.code == "E_CONFLICT" and "sdpa" in caught.value.hint


def test_masks_of_the_library_take_over_where_ours_do_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = make_family(tmp_path / "m", "llama")

    def refuse(*_: Any) -> Any:
        raise ValueError

    monkeypatch.setattr(attention, "_row", refuse)
    adapted = load(folder)
    assert adapted.packs and adapted.base.config._attn_implementation == "sdpa"
