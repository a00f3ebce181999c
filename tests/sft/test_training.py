# SPDX-License-Identifier: Apache-2.0
"""The step: adapter values from the seed, loss on targets, accumulation, non-finite numbers."""

import hashlib
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from shared.models.chat_fixtures import make_model
from shared.paths import PYTHON_SOURCES, TESTS
from shared.training.loading import collate, load, make_options, random_adapter
from torch.nn import functional

from yeto.learner.base import open_base
from yeto.learner.lora_init import initial_values
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted


def test_first_values_golden() -> None:
    values = initial_values(0, "base_model.model.x.lora_A.weight", (4, 16))
    assert values.dtype == np.float32 and values.shape == (4, 16)
    assert float(np.abs(values).max()) <= 0.25 and len(np.unique(values)) == 64
    assert hashlib.sha256(values.tobytes()).hexdigest() == (
        "5b8b52d7506be014e82ff877564c39d675bff618155603c08e7d15e7ddb82ff0"
    )
    assert not initial_values(0, "base_model.model.x.lora_B.weight", (16, 4)).any()


def test_first_values_are_uniform_and_apart() -> None:
    one = initial_values(0, "a.lora_A.weight", (64, 64)) * 8
    assert abs(float(one.mean())) < 0.03 and abs(float(one.var()) - 1 / 3) < 0.02
    for other in (
        initial_values(1, "a.lora_A.weight", (64, 64)),
        initial_values(0, "b.lora_A.weight", (64, 64)),
    ):
        assert abs(float(np.corrcoef(one.ravel(), other.ravel())[0, 1])) < 0.06


def test_first_values_do_not_depend_on_the_precision_of_the_base(
    llama_folder: Path, rows_file: Path
) -> None:
    found = []
    for flags in ((), ("--dtype", "bf16"), ("--base-quantization", "nf4")):
        options = make_options(llama_folder, rows_file, *flags)
        adapted = load_adapted(options, open_base(options.model, fetch_weights=True))
        found.append(dict(zip(adapted.names, adapted.tensors, strict=True)))
    for name, first in found[0].items():
        assert bool(first.any()) == (".lora_A." in name)
        assert all(torch.equal(first, other[name]) for other in found[1:])


@pytest.mark.slow(reason="imports PyTorch in two other processes")
def test_two_processes_and_seats_start_from_equal_bits(llama_folder: Path, rows_file: Path) -> None:
    code = (
        "import sys, hashlib; sys.path[:0] = sys.argv[1:3]\n"
        "from pathlib import Path; from shared.training.loading import make_options, load\n"
        "flags = ['--seats', '2', '--seat', sys.argv[5], '--seed', '7']\n"
        "adapted, _, _ = load(make_options(Path(sys.argv[3]), Path(sys.argv[4]), *flags))\n"
        "digest = hashlib.sha256()\n"
        "for name, tensor in zip(adapted.names, adapted.tensors):\n"
        "    digest.update(name.encode() + tensor.detach().numpy().tobytes())\n"
        "print(digest.hexdigest(), len(adapted.names), adapted.names[0])\n"
    )
    paths = [str(TESTS), str(PYTHON_SOURCES), str(llama_folder), str(rows_file)]
    running = [
        subprocess.Popen(
            [sys.executable, "-c", code, *paths, seat], stdout=subprocess.PIPE, text=True
        )
        for seat in ("0", "1")
    ]
    outs = [process.communicate()[0] for process in running]
    assert outs[0] == outs[1]
    assert outs[0].split()[1:] == [
        "28",
        "base_model.model.model.layers.0.mlp.down_proj.lora_A.weight",
    ]


def test_all_linear_layers_of_the_blocks_are_adapted(llama_folder: Path, rows_file: Path) -> None:
    adapted, _, _ = load(make_options(llama_folder, rows_file))
    assert adapted.targets == [
        "down_proj",
        "gate_proj",
        "k_proj",
        "o_proj",
        "q_proj",
        "up_proj",
        "v_proj",
    ]
    assert adapted.names == sorted(adapted.names)
    trainable = [p for p in adapted.model.parameters() if p.requires_grad]
    assert len(trainable) == len(adapted.tensors)
    assert all(t.dtype == torch.float32 for t in adapted.tensors)
    attention, _, _ = load(make_options(llama_folder, rows_file, "--lora-targets", "attention"))
    assert attention.targets == ["k_proj", "o_proj", "q_proj", "v_proj"]


@pytest.mark.parametrize(
    "shape, changes",
    [
        ("llama3", {}),
        ("llama3", {"tie_word_embeddings": False}),
        ("qwen3", {}),
        ("strict", {"final_logit_softcapping": 0.05, "attn_logit_softcapping": None}),
    ],
)
def test_loss_at_targets_equals_full_logits(
    tmp_path: Path, rows_file: Path, shape: str, changes: dict[str, Any]
) -> None:
    model = make_model(tmp_path / "m", shape, **changes)
    adapted, loss, rows = load(make_options(model, rows_file, "--max-dropped", "50"))
    random_adapter(adapted)
    batch = collate(rows[:4])
    assert loss.agrees(batch)
    ours = loss(batch)
    ours.backward()
    grads = [t.grad.clone() for t in adapted.tensors if t.grad is not None]
    adapted.model.zero_grad()
    logits = adapted.model(input_ids=batch.ids, use_cache=False).logits.flatten(0, 1)
    plain = functional.cross_entropy(logits[batch.positions], batch.labels, reduction="sum")
    plain.backward()
    assert float(ours.detach()) == pytest.approx(float(plain.detach()), rel=1e-6)
    for got, tensor in zip(grads, adapted.tensors, strict=True):
        assert tensor.grad is not None
        torch.testing.assert_close(got, tensor.grad, rtol=1e-4, atol=1e-5)


def test_small_chunks_change_nothing(llama_folder: Path, rows_file: Path) -> None:
    adapted, _, rows = load(make_options(llama_folder, rows_file))
    random_adapter(adapted)
    batch = collate(rows[:3])
    results = []
    for chunk_bytes in (64 << 20, 1, 5 * 320 * 4):
        adapted.model.zero_grad()
        value = TargetLoss(adapted.model, chunk_bytes)(batch)
        value.backward()
        results.append(
            (float(value.detach()), [t.grad.clone() for t in adapted.tensors if t.grad is not None])
        )
    for total, grads in results[1:]:
        assert total == pytest.approx(results[0][0], rel=1e-6)
        for got, want in zip(grads, results[0][1], strict=True):
            torch.testing.assert_close(got, want, rtol=1e-4, atol=1e-6)


def test_a_head_that_does_more_goes_the_plain_way(
    llama_folder: Path, rows_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    adapted, loss, rows = load(make_options(llama_folder, rows_file))
    assert loss.agrees(collate(rows[:1]))
    base = adapted.model.get_base_model()
    forward = base.forward

    def scaled(*args: Any, **kwargs: Any) -> Any:
        out = forward(*args, **kwargs)
        out.logits = out.logits * 0.5
        return out

    monkeypatch.setattr(base, "forward", scaled)
    assert not loss.agrees(collate(rows[:1])) and not loss.selective
    batch = collate(rows[:2])
    logits = base(input_ids=batch.ids).logits.flatten(0, 1)[batch.positions]
    want = functional.cross_entropy(logits, batch.labels, reduction="sum")
    assert float(loss(batch).detach()) == pytest.approx(float(want.detach()), rel=1e-6)


def test_padding_does_not_touch_real_tokens(llama_folder: Path, rows_file: Path) -> None:
    adapted, loss, rows = load(make_options(llama_folder, rows_file))
    random_adapter(adapted)
    some = sorted(rows, key=lambda row: row.tokens)
    some = [some[0], some[-1], some[3]]
    with torch.no_grad():
        apart = sum(float(loss(collate([row]))) for row in some)
        together = float(loss(collate(some)))
    assert together == pytest.approx(apart, rel=1e-6)


def test_batches_hold_each_target_once(llama_folder: Path, rows_file: Path) -> None:
    _, _, rows = load(make_options(llama_folder, rows_file))
    batch = collate(rows[:5])
    flat = batch.ids.flatten()
    assert torch.equal(flat[batch.positions + 1], batch.labels)
    assert len(batch.labels) == sum(row.targets for row in rows[:5])
    assert batch.tokens == sum(row.tokens for row in rows[:5])
    assert batch.ids.shape == (5, -(-max(row.tokens for row in rows[:5]) // 8) * 8)
