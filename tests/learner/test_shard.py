# SPDX-License-Identifier: Apache-2.0
"""Ranks with a share of the model each (`--shard fsdp`): the same island as with one process."""

import copy
import importlib
import json
import os
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from shared.combinations import VARIANT
from shared.training.fake_boundary import FakeBoundary
from shared.training.forked_ranks import on_ranks, together
from shared.training.scripted_island import metrics_of, poison
from shared.training.sharding import FULL, apart, last_state, line
from shared.training.snapshots import losses
from transformers import AutoModelForCausalLM

from yeto.backends.torch.shard import Shards
from yeto.errors import YetoError
from yeto.learner.exchange import boundary as exchange
from yeto.learner.parameters import Slice
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots.snapshot import State, Writer, newest
from yeto.tasks.causal_lm.packing_check import PackingCheck

importlib.import_module("torch.distributed.fsdp")  # here, and not again in every forked rank


@VARIANT
@pytest.mark.parametrize("tuning", ["lora", "full"])
def test_a_shared_out_model_gets_the_update_of_one_process(
    llama_folder: Path, rows_file: Path, tmp_path: Path, tuning: str
) -> None:
    more = ["--local-steps", "4", *(FULL if tuning == "full" else [])]
    for ranks in (1, 2, 4):
        out = tmp_path / str(ranks)
        run = line(llama_folder, rows_file, out, ranks, 4 // ranks, *more)
        assert together(run, ranks) == [0] * ranks
    one, first = last_state(tmp_path / "1"), metrics_of(tmp_path / "1")
    # AdamW divides by a gradient's size, which magnifies the rounding of tiny gradients: even one
    # process moves the weights by 1e-6 if it adds up its rows in another order.
    limits = {"params-0.safetensors": 1e-5, "optimizer-0.safetensors": 1e-6}
    for ranks in (2, 4):
        other = last_state(tmp_path / str(ranks))
        for file, limit in limits.items():
            assert apart(one.tensors[file], other.tensors[file]) <= limit, (ranks, file)
        for a, b in zip(first, metrics_of(tmp_path / str(ranks)), strict=True):
            assert (a["tokens"], a["targets"]) == (b["tokens"], b["targets"])
            assert a["loss"] == pytest.approx(b["loss"], rel=1e-6)
            assert a["grad_norm"] == pytest.approx(b["grad_norm"], rel=1e-5)


def test_a_shared_out_model_is_judged_asked_and_saved_whole(
    llama_folder: Path, rows_file: Path, heldout_file: Path, tmp_path: Path
) -> None:
    """With blocks that are computed again, and a head and an embedding that are one."""
    from transformers import AutoModelForCausalLM

    more = ["--val-data", str(heldout_file), "--sample-prompt", "say 3", "--eval-every", "50"]
    more += ["--gradient-checkpointing", "on", "--epochs", "1", *FULL]
    for ranks in (1, 2):
        out = tmp_path / str(ranks)
        assert (
            together(line(llama_folder, rows_file, out, ranks, 4 // ranks, *more), ranks)
            == [0] * ranks
        )
    one, two = (metrics_of(tmp_path / name) for name in "12")
    events = [row for row in one if "event" in row]
    assert {"before", "during", "after"} == {row["when"] for row in events}
    for a, b in zip(one, two, strict=True):
        assert a.get("event") == b.get("event") and a.get("text") == b.get("text")
        assert a.get("loss", 0) == pytest.approx(b.get("loss", 0), rel=1e-5)
    for folder in ("model", "best/model"):
        saved = [load_file(tmp_path / name / folder / "model.safetensors") for name in "12"]
        assert apart(*saved) <= 1e-5
    opened = AutoModelForCausalLM.from_pretrained(tmp_path / "2" / "model")
    assert opened.get_output_embeddings().weight is opened.get_input_embeddings().weight
    manifest = json.loads((tmp_path / "2" / "model" / "yeto_manifest.json").read_text())
    assert manifest["score"]["eval_loss"] == two[-2]["loss"]


@VARIANT
def test_all_ranks_judge_what_the_first_has_received(
    llama_folder: Path,
    rows_file: Path,
    heldout_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The run's values in this script are zeros: an adapter that does nothing."""

    def session(options: Any, adapted: Any, *rest: Any, **more: Any) -> FakeBoundary:
        return FakeBoundary(adapted.host_views()[0], drain_after=6)

    monkeypatch.setattr(exchange, "_session", session)
    more = ["--val-data", str(heldout_file), "--eval-every", "40", "--epochs", "2"]
    run = line(llama_folder, rows_file, tmp_path, 2, 1, "--syncer", "h:1", *more)
    assert together(run, 2) == [0, 0]
    scores = {row["when"]: row["loss"] for row in metrics_of(tmp_path) if "event" in row}
    assert scores["during"] == pytest.approx(scores["before"], rel=1e-6)
    assert scores["after"] < scores["before"]


@VARIANT
def test_four_ranks_go_on_as_two_three_and_one(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    """The rows of a step stay those it began with; each rank reads its rows of the tensors."""
    whole, broken = tmp_path / "whole", tmp_path / "broken"
    more = ["--schedule", "constant", "--warmup", "0", *FULL]  # a curve goes by the limit
    assert together(line(llama_folder, rows_file, whole, 1, 4, "--local-steps", "8", *more), 1) == [
        0
    ]
    for ranks, steps in ((4, 2), (2, 4), (3, 6), (1, 8)):
        run = line(llama_folder, rows_file, broken, ranks, 1, "--local-steps", str(steps), *more)
        assert together(run, ranks) == [0] * ranks
    expected, found = losses(whole), losses(broken)
    assert list(found) == list(expected)
    assert list(found.values()) == pytest.approx(list(expected.values()), rel=1e-6)
    assert apart(last_state(whole).tensors["params-0.safetensors"],
                 last_state(broken).tensors["params-0.safetensors"]) <= 1e-6  # fmt: skip


@VARIANT
def test_a_step_that_is_not_finite_on_one_rank_changes_none(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    honest = os.fork

    def fork() -> int:
        """Only the second rank gets the bad loss, in the second step."""
        pid = honest()
        if pid == 0 and os.environ.get("RANK") == "1":
            poison(monkeypatch, {2})
        return pid

    monkeypatch.setattr(os, "fork", fork)
    run = line(llama_folder, rows_file, tmp_path, 2, 1, "--local-steps", "3", *FULL)
    assert together(run, 2) == [0, 0]
    rows = [row for row in metrics_of(tmp_path) if "event" not in row]
    assert [row["step"] for row in rows] == [1, 2, 3]
    assert [row["nan_steps"] for row in rows] == [0, 1, 1]
    for tensors in last_state(tmp_path).tensors.values():
        assert all(bool(torch.isfinite(tensor.double()).all()) for tensor in tensors.values())


@pytest.mark.parametrize(
    "more, code, part",
    [
        (["--base-quantization", "nf4"], "E_CONFLICT", "--ranks N"),
        ([], "E_CONFLICT", "--ranks N"),
    ],
)
def test_what_cannot_be_shared_out_is_refused_by_name(
    llama_folder: Path, more: list[str], code: str, part: str
) -> None:
    from shared.models.model_fixtures import load

    with pytest.raises(YetoError) as caught:
        load(llama_folder, "--shard", "fsdp", *more)
    assert caught.value.code == code and part in caught.value.text()


class Branches(torch.nn.Module):
    _no_split_modules = ["Branches"]

    def __init__(self):
        super().__init__()
        self.layers = torch.nn.ModuleList(torch.nn.Linear(4, 4) for _ in range(2))

    def forward(self, values, branch):
        return self.layers[branch](values)


def test_ranks_may_use_different_parameters_and_continue_after_an_error():
    def check(ranks):
        torch.manual_seed(0)
        model = torch.nn.Sequential(Branches(), torch.nn.Linear(4, 2))
        model._no_split_modules = Branches._no_split_modules
        plain, values = copy.deepcopy(model), torch.randn(3, 4)
        shards = Shards(model, torch.device("cpu"), [], None)
        with pytest.raises(IndexError):
            shards.run(lambda: model[0](values, 2))
        with torch.no_grad():  # A block that stayed gathered would miss this change.
            for shared, whole in zip(model.parameters(), plain.parameters(), strict=True):
                shared.to_local().mul_(2)
                whole.mul_(2)
        shards.run(lambda: model[1](model[0](values, ranks.rank)).square().sum()).backward()
        sum(plain[1](plain[0](values, branch)).square().sum() for branch in (0, 1)).backward()
        for shared, whole in zip(model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(shared.grad.to_local(), whole.grad.chunk(2)[ranks.rank])

    assert on_ranks(2, check) == [0, 0]


def test_ranks_still_train_after_a_kernel_has_failed_in_the_backward_pass_of_a_check(llama_folder):
    def fail(*_):
        raise RuntimeError("no kernel for this gradient")

    def check(ranks):
        model = AutoModelForCausalLM.from_pretrained(llama_folder)
        plain, ids, cpu = copy.deepcopy(model), torch.arange(8)[None], torch.device("cpu")
        shards = Shards(model, cpu, [], None)
        probe = PackingCheck(model, cpu, torch.float32, shards.run)
        with model.model.layers[0].mlp.register_full_backward_hook(fail):
            with pytest.raises(RuntimeError, match="no kernel"):
                probe.packed_problem()
        shards.run(lambda: model(ids, labels=ids).loss).backward()
        (2 * plain(ids, labels=ids).loss).backward()
        for shared, whole in zip(model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(shared.grad.to_local(), whole.grad.chunk(2)[ranks.rank])

    assert on_ranks(2, check) == [0, 0]


def test_each_rank_reads_its_rows_of_a_snapshot(tmp_path: Path) -> None:
    """Cut in two when it was taken, in three now. Moments of 8 bits lie in blocks that take no
    notice of rows, and stay with the old cut."""

    class Three(Ranks):
        size = 3

    whole = torch.arange(21.0).view(7, 3)
    tensors: dict[str, dict[str, torch.Tensor]] = {}
    for rank, rows in enumerate(whole.split(4)):
        tensors[f"params-{rank}.safetensors"] = {"a": rows}
        moments = {"a/exp_avg": -rows, "a/step": torch.tensor(5.0)}
        tensors[f"optimizer-{rank}.safetensors"] = moments
    writer = Writer(tmp_path, 2, {})
    writer.take(State(1, 10, tensors, {}))
    assert writer.wait()
    found, _ = newest(tmp_path)
    assert found is not None
    for first, rows in ((0, 3), (3, 3), (6, 1)):
        back = found.load({"a": Slice((7, 3), first, rows)}, Three()).tensors
        assert torch.equal(back["params-0.safetensors"]["a"], whole[first : first + rows])
        moments = back["optimizer-0.safetensors"]
        assert torch.equal(moments["a/exp_avg"], -whole[first : first + rows])
        assert moments["a/step"] == 5.0
    assert torch.equal(found.load().tensors["params-0.safetensors"]["a"], whole)

    tensors["optimizer-0.safetensors"]["a/absmax1"] = torch.ones(2)
    tensors["optimizer-1.safetensors"]["a/absmax1"] = torch.ones(1)
    writer.take(State(2, 20, tensors, {}))
    assert writer.wait()
    found, _ = newest(tmp_path)
    assert found is not None
    with pytest.raises(YetoError) as caught:
        found.load({"a": Slice((7, 3), 0, 3)}, Three())
    assert "resume with 2 ranks" in caught.value.text()
