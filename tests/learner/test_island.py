# SPDX-License-Identifier: Apache-2.0
"""A whole island on a tiny model: loop against a scripted boundary, evaluation, artifact, ends."""

import hashlib
import json
import shutil
import signal
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from shared.combinations import VARIANT
from shared.models.chat_fixtures import TEMPLATES, talk, write_rows
from shared.models.saved_models import publish
from shared.training.fake_boundary import FakeBoundary
from shared.training.loading import collate, rows_of
from shared.training.scripted_island import Lab, flags, handlers, lab, poison
from shared.training.updates import train

from yeto.backends.pretrained import load_tokenizer
from yeto.backends.torch.mirrors import Mirrors
from yeto.backends.torch.optimizer import Optimizer
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.learner.data.feed import Feed
from yeto.learner.dataset import open_dataset
from yeto.learner.exchange.boundary import METRIC_BYTES_MAX
from yeto.learner.manifest import Provenance
from yeto.learner.options import parse
from yeto.learner.reporting.metrics import Metrics, Progress, log_interval, read_metrics
from yeto.learner.snapshots.recipe import contract
from yeto.learner.training.loop import TrainingLoop
from yeto.tasks.causal_lm.loss import TargetLoss
from yeto.tasks.causal_lm.model import load_adapted
from yeto.tasks.causal_lm.sample import Speaker

assert handlers and lab  # fixtures


@pytest.fixture
def judged(heldout_file: Path) -> tuple[str, str]:
    """The flags of an island that scores held-out rows."""
    return "--val-data", str(heldout_file)


def test_an_island_alone_trains_scores_and_publishes(
    lab: Lab, judged: tuple[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    base_bytes = (lab.model / "model.safetensors").read_bytes()
    rows = lab.run(*judged, "--epochs", "4", "--sample-prompt", "say 3")
    out = capsys.readouterr().out
    steps = [row for row in rows if "event" not in row]
    assert [row["step"] for row in steps] == list(range(1, 27))
    assert steps[-1]["epoch"] == 3 and steps[-1]["loss"] < steps[0]["loss"]
    evals = {row["when"]: row for row in rows if row.get("event") == "eval"}
    assert steps[0]["work"].endswith("/lora/none/auto") and steps[0]["tflops"] > 0, "FLEET 5.2"
    assert evals["after"]["loss"] < evals["before"]["loss"]
    assert evals["after"]["targets"] == evals["before"]["targets"] > 0
    samples = {row["when"]: row for row in rows if row.get("event") == "sample"}
    assert set(samples) == {"before", "after"} and samples["after"]["prompt"] == "say 3"
    assert "step 26/26 100%" in out and "adapter saved in" in out
    assert "optimizer steps: 26, batch size 2, a snapshot every 300 s" in out
    assert "learning rate 0.01, weight decay 0, LoRA target modules: down_proj, " in out
    assert "16 bytes per trainable parameter" in out
    assert "GB of tensors (weights " in out and "peak memory: " in out
    assert (lab.model / "model.safetensors").read_bytes() == base_bytes
    assert lab.manifest()["score"] == {
        "eval_loss": evals["after"]["loss"],
        "eval_targets": evals["after"]["targets"],
        "heldout": {
            "metric": "loss",
            "scores": evals["after"]["row_scores"],
            "start": evals["before"]["row_scores"],
        },
    }
    assert lab.manifest()["run"]["tokens"] == steps[-1]["tokens"]


def test_an_island_finds_its_micro_batch(lab: Lab) -> None:
    batch = "--micro-batch-size=auto", "--grad-accum=10", "--packing=auto", "--seq-len=96"
    steps = lab.run(*batch, "--local-steps=2")
    assert [row["micro_batch"] for row in steps] == [4, 4], "a power of two, of six sequences"


def test_deterministic_takes_the_librarys_slower_ways(lab: Lab) -> None:
    for name in ("CUDA", "ASCEND"):  # what it sets is put back afterwards
        lab.patch.setenv(f"{name}_LAUNCH_BLOCKING", "")
    for name in ("CUBLAS_WORKSPACE_CONFIG", "HCCL_DETERMINISTIC", "FLASH_ATTENTION_DETERMINISTIC"):
        lab.patch.setenv(name, "")
    try:
        lab.run("--deterministic", "--local-steps", "2")
        assert torch.are_deterministic_algorithms_enabled()
    finally:
        torch.use_deterministic_algorithms(False)


def test_a_run_goes_on_where_memory_ends_in_a_step(lab: Lab) -> None:
    honest, steps = TargetLoss.__call__, iter(range(1, 99))

    def small(self: TargetLoss, batch: Any) -> torch.Tensor:
        if torch.is_grad_enabled() and len(batch.ids) > 1 and next(steps) == 5:
            raise torch.OutOfMemoryError("no room")
        return honest(self, batch)

    lab.patch.setattr(TargetLoss, "__call__", small)
    rows = lab.run("--epochs", "1")
    assert [row["micro_batch"] for row in rows] == [2, 2, 2, 2, 1, 1, 1]
    assert (
        rows[-1]["tokens"] == open_dataset(parse(flags(lab.model, lab.rows, lab.out))).cache.tokens
    )


def test_fewer_rows_than_a_step_wants_are_trained_all(lab: Lab) -> None:
    lab.rows = write_rows(lab.out / "two.jsonl", [talk("a?", "1"), talk("b?", "22")])
    (step,) = lab.run("--micro-batch-size", "8", "--grad-accum", "4", "--epochs", "1")
    assert step["tokens"] == open_dataset(parse(flags(lab.model, lab.rows, lab.out))).cache.tokens
    assert np.isfinite([step["lr"], step["loss"]]).all()


def test_rows_cut_before_their_answer_leave_and_the_others_are_trained(lab: Lab) -> None:
    cut = [talk("word " * 200, "yes")] * 3
    more = ("--seq-len", "64", "--overlong", "right", "--epochs", "1")
    lab.rows = write_rows(lab.out / "mixed.jsonl", [*cut, talk("a?", "1")])
    (step,) = lab.run(*more)
    assert step["tokens"] < 64 and np.isfinite(step["loss"])
    lab.rows = write_rows(lab.out / "cut.jsonl", cut)
    lab.run(*more, code=65, folder="none")
    assert not (lab.out / "none" / "adapter").exists()


def test_metrics_have_the_agreed_names(lab: Lab) -> None:
    _, rows = lab.join(drain_after=3)
    names = {
        "ts",
        "step",
        "global_step",
        "tokens",
        "targets",
        "tokens_global",
        "loss",
        "lr",
        "grad_norm",
        "clip_share",
        "tok_s",
        "target_tok_s",
        "tflops",
        "work",
        "step_s",
        "interval_s",
        "data_wait_s",
        "boundary_ms",
        "mem_bytes",
        "fill",
        "epoch",
        "nan_steps",
        "micro_batch",
        "versions",
        "staleness_max",
        "pushes",
        "push_bytes",
        "push_norm",
        "pulls_waiting",
        "blocked_ms",
    }
    for row in rows:
        assert set(row) == names
        assert row["pushes"] == 1 and row["push_bytes"] == 100 and 0 < row["fill"] <= 1


def test_the_last_steps_of_an_epoch_are_logged(lab: Lab) -> None:
    assert [row["step"] for row in lab.run("--epochs", "1", "--log-every", "5")] == [5, 7]


def test_the_result_has_the_template_that_it_was_trained_with(lab: Lab) -> None:
    template = lab.out / "own.jinja"
    template.write_text("{# our own #}" + TEMPLATES["llama3"])
    lab.run("--local-steps", "1", "--chat-template", str(template))
    assert (lab.out / "adapter" / "chat_template.jinja").read_text() == template.read_text()


@VARIANT
def test_a_smaller_micro_batch_after_a_snapshot_keeps_the_steps(lab: Lab) -> None:
    whole = lab.run("--local-steps", "4", folder="whole")
    lab.run("--local-steps", "2")
    last = lab.run("--local-steps", "4", "--micro-batch-size", "1")[-1]
    assert (last["micro_batch"], last["tokens"]) == (1, whole[-1]["tokens"])


def test_the_last_version_may_be_the_best(lab: Lab, judged: tuple[str, str]) -> None:
    rows = lab.run(*judged, "--local-steps", "4", "--eval-every", "50", "--inner-lr", "0.001")
    best = json.loads((lab.out / "best" / "adapter" / "yeto_manifest.json").read_text())
    assert rows[-1]["when"] == "after" and best["score"]["eval_loss"] == rows[-1]["loss"]


OWN_CODE = """
from transformers import LlamaConfig, LlamaForCausalLM
class OwnConfig(LlamaConfig):
    model_type = "own"
class OwnModel(LlamaForCausalLM):
    config_class = OwnConfig
"""


def test_a_models_own_code_runs_only_if_trusted_and_counts_as_its_content(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    lab.model = shutil.copytree(lab.model, lab.out / "own")
    ran = lab.out / "ran"
    (lab.model / "own.py").write_text(f"{OWN_CODE}open({str(ran)!r}, 'w').close()\n")
    config = json.loads((lab.model / "config.json").read_text()) | {"model_type": "own"}
    config["auto_map"] = {"AutoConfig": "own.OwnConfig", "AutoModelForCausalLM": "own.OwnModel"}
    (lab.model / "config.json").write_text(json.dumps(config))
    lab.patch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", str(lab.out / "code"))
    lab.run("--local-steps", "2", code=65)
    assert "--trust-remote-code" in capsys.readouterr().err and not ran.exists()
    lab.run("--local-steps", "2", "--trust-remote-code")
    base = open_base(str(lab.model), fetch_weights=True, code=True)
    assert ran.exists() and lab.manifest()["base"]["tree_sha256"] == base.digest()
    (lab.model / "own.py").write_text(OWN_CODE)
    assert lab.manifest()["base"]["tree_sha256"] != base.digest()


def test_log_every_joins_steps_into_one_line(lab: Lab) -> None:
    _, rows = lab.join("--log-every", "2", drain_after=5)
    assert [row["step"] for row in rows] == [2, 4, 5]
    assert [row["pushes"] for row in rows] == [2, 2, 1]


@pytest.mark.parametrize(
    ("asked", "steps", "every"),
    [(None, None, 10), (None, 26, 1), (None, 240, 4), (None, 100_000, 10), (7, 26, 7)],
)
def test_a_short_run_logs_more_often(asked: int | None, steps: int | None, every: int) -> None:
    assert log_interval(asked, steps) == every


def test_the_boundary_is_called_in_order_and_gets_raw_tokens(
    lab: Lab, judged: tuple[str, str]
) -> None:
    boundary, rows = lab.join(*judged, drain_after=4)
    kinds = [call[0] for call in boundary.calls]
    assert kinds == ["wait_ready", "phase", "step", "step", "step", "step", "finalize", "close"]
    assert ("finalize", "drain") in boundary.calls
    tokens = [row["tokens"] for row in rows if "event" not in row]
    steps = [call[1] for call in boundary.calls if call[0] == "step"]
    assert np.cumsum(steps).tolist() == tokens
    # The tape gets the objects of the file, those from before the join included.
    assert boundary.metrics == [{k: row[k] for k in row.keys() - {"row_scores"}} for row in rows]
    assert rows[0]["event"] == "eval" and rows[0]["when"] == "before"


def test_a_run_without_own_limit_goes_over_epochs_until_drained(lab: Lab) -> None:
    _, rows = lab.join(drain_after=15)
    assert rows[-1]["epoch"] == 2


@pytest.mark.parametrize(
    "limit, steps",
    [
        (["--local-steps", "3"], 3),
        (["--epochs", "1"], 7),
        (["--tokens", "100"], None),
    ],
)
def test_an_own_limit_is_told_to_the_syncer(lab: Lab, limit: list[str], steps: int | None) -> None:
    boundary, _ = lab.join(*limit)
    assert ("finalize", "limit") in boundary.calls
    if steps is None:  # the run's tokens decide, and the script counts each of ours twice
        taken = [call[1] for call in boundary.calls if call[0] == "step"]
        assert 2 * sum(taken) >= 100 > 2 * sum(taken[:-1])
    else:
        assert boundary.steps == steps


def test_leased_rows_end_by_the_syncer_and_not_by_epochs(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    boundary, _ = lab.join("--epochs", "9", leased=7)
    assert boundary.steps == 4  # two rows a step
    assert "--epochs is an estimate here" in capsys.readouterr().out


def test_two_seats_read_different_rows(lab: Lab) -> None:
    tokens = []
    for seat in (0, 1):
        more = ("--seats", "2", "--seat", str(seat), "--epochs", "1")
        _, rows = lab.join(*more, seat=seat, folder=str(seat))
        tokens.append(rows[-1]["tokens"])
    options = parse(flags(lab.model, lab.rows, lab.out))
    assert sum(tokens) == open_dataset(options).cache.tokens


def test_final_values_of_the_syncer_are_what_is_saved(lab: Lab, judged: tuple[str, str]) -> None:
    def final(index: int, tensor: np.ndarray) -> np.ndarray:
        return np.full(tensor.shape, 0.001 * (index + 1), np.float32)

    boundary, rows = lab.join(*judged, drain_after=2, final=final)
    saved = load_file(lab.out / "adapter" / "adapter_model.safetensors")
    assert len(saved) == len(boundary.tensors)
    for index, name in enumerate(sorted(saved)):
        assert (saved[name] == np.float32(0.001 * (index + 1))).all()
    assert lab.manifest()["run"]["global_step"] == 7
    after = [row for row in rows if row.get("when") == "after"]
    assert lab.manifest()["score"]["eval_loss"] == after[0]["loss"]


def test_only_seat_zero_scores_before_and_only_the_lowest_after(
    lab: Lab, judged: tuple[str, str]
) -> None:
    more = ("--seats", "2", "--seat", "1", *judged)
    _, rows = lab.join(*more, drain_after=2, seat=1, lowest=False)
    assert not any("event" in row for row in rows)
    assert lab.manifest()["score"] == {"eval_loss": None, "eval_targets": None}


def test_a_second_attempt_appends_and_scores_before_only_once(
    lab: Lab, judged: tuple[str, str]
) -> None:
    lab.join(*judged, drain_after=2)
    # A process that is killed while writing leaves half a line.
    with open(lab.out / "metrics.jsonl", "a", encoding="utf-8") as handle:
        handle.write('{"ts": 1, "st')
    _, rows = lab.join(*judged, drain_after=2)
    assert [row["when"] for row in rows if "when" in row] == ["before", "after", "after"]
    assert sum("event" not in row for row in rows) == 4


def test_a_skipped_step_is_counted_and_not_told_as_a_step(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    poison(lab.patch, {2, 3})
    boundary, rows = lab.join(drain_after=4)
    assert boundary.steps == 4
    calls = [call[0] for call in boundary.calls]
    assert calls[1:7] == ["phase", "step", "phase", "phase", "step", "step"]
    assert [row["after_step"] for row in rows if row.get("event") == "non_finite"] == [1, 1]
    rows = [row for row in rows if "event" not in row]
    assert [row["step"] for row in rows] == [1, 2, 3, 4]
    assert [row["nan_steps"] for row in rows] == [0, 2, 2, 2]
    out = capsys.readouterr().out
    assert out.count("skipped a step: the loss is not finite; rows ") == 2
    assert f"{lab.rows}:" in out


def test_leased_rows_of_a_skipped_step_go_to_nobody_else(lab: Lab) -> None:
    poison(lab.patch, {2})
    boundary, _ = lab.join(leased=8)
    assert (boundary.steps, boundary.told_rows) == (3, 8)


def test_three_bad_steps_end_the_island_with_80(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    poison(lab.patch, {2, 3, 4})
    boundary, _ = lab.join(code=80)
    err = capsys.readouterr().err
    assert err.startswith("error[E_NON_FINITE]: ") and err.count(f"{lab.rows}:") == 6
    assert ("leave", "error") in boundary.calls
    assert boundary.calls[-1] == ("close",)
    assert not (lab.out / "adapter").exists()


def test_an_error_of_the_boundary_keeps_its_exit_code(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    class Refused(RuntimeError):
        code = "E_REFUSED"
        exit_code = 65

    def wait_ready(self: FakeBoundary, timeout_s: float = 0.0) -> dict[str, Any]:
        raise Refused("recipe differs: r 4 here, 8 in the run")

    lab.patch.setattr(FakeBoundary, "wait_ready", wait_ready)
    lab.join(code=65)
    assert "error[E_REFUSED]: recipe differs" in capsys.readouterr().err


@pytest.mark.parametrize("method", ["wait_ready", "request_rows", "step", "finalize"])
def test_a_signal_ends_a_wait_in_the_boundary(lab: Lab, method: str) -> None:
    class Closed(RuntimeError):
        code = "E_CLOSED"
        exit_code = 69

    def wait(self: FakeBoundary, *args: Any) -> dict[str, Any]:
        self.calls.append((method,))
        signal.raise_signal(signal.SIGTERM)  # its handler has run when this returns
        assert ("leave", "preempted") in self.calls
        raise Closed("leave ended the wait")

    lab.patch.setattr(FakeBoundary, method, wait)
    boundary, _ = lab.join(code=81, drain_after=1, leased=7)
    assert ("leave", "preempted") in boundary.calls
    assert not (lab.out / "adapter").exists()


def test_a_signal_finishes_the_step_and_leaves(lab: Lab) -> None:
    honest = FakeBoundary.step

    def step(self: FakeBoundary, tokens: int, rows: Any = None) -> dict[str, Any]:
        report = honest(self, tokens)
        if self.steps == 3:
            signal.raise_signal(signal.SIGTERM)
        return report

    lab.patch.setattr(FakeBoundary, "step", step)
    boundary, rows = lab.join(code=81)
    assert boundary.steps == 3
    assert boundary.calls[-2:] == [("leave", "preempted"), ("close",)]
    assert [row["step"] for row in rows] == [1, 2, 3]


def test_no_step_begins_after_a_signal_that_came_while_its_rows_were_read(lab: Lab) -> None:
    honest, calls = Feed.next, count(1)

    def read(self: Feed) -> Any:
        if next(calls) == 3:
            signal.raise_signal(signal.SIGTERM)
        return honest(self)

    lab.patch.setattr(Feed, "next", read)
    assert lab.run(code=81)[-1]["step"] == 2


def test_a_step_that_a_signal_finds_running_is_told_to_the_syncer(lab: Lab) -> None:
    honest = TrainingLoop._step

    def train(self: TrainingLoop, *step: Any) -> Any:
        if self._state.counts.steps == 2:
            signal.raise_signal(signal.SIGTERM)
        return honest(self, *step)

    lab.patch.setattr(TrainingLoop, "_step", train)
    boundary, rows = lab.join(code=81)
    assert boundary.steps == 3 and boundary.tokens == rows[-1]["tokens"]
    assert boundary.calls[-2:] == [("leave", "preempted"), ("close",)]


def test_the_base_is_untouched_by_training(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options = parse(flags(llama_folder, rows_file, tmp_path))
    base = open_base(options.model, fetch_weights=True)
    adapted = load_adapted(options, base)
    frozen = {n: p for n, p in adapted.model.named_parameters() if not p.requires_grad}

    def digest() -> str:
        out = hashlib.sha256()
        for name in sorted(frozen):
            out.update(frozen[name].detach().numpy().tobytes())
        return out.hexdigest()

    before = digest()
    rows = rows_of(options)
    optimizer = Optimizer(adapted, TargetLoss(adapted.model), options)
    for index in range(5):
        assert train(optimizer, [rows[index : index + 2]], 0.01).applied
    for _ in range(3):
        publish(tmp_path, adapted, options, provenance(base))
    assert digest() == before


def provenance(base: Any, trained: bool = True) -> Provenance:
    digests = ("b" * 64, "d" * 64, "c" * 64)
    return Provenance(base, load_tokenizer(base), *digests, [], None, 100, 50, None, trained)


def trained_adapter(model: Path, data: Path, out: Path, steps: int = 3) -> tuple[Any, ...]:
    options = parse(flags(model, data, out))
    base = open_base(options.model, fetch_weights=True)
    adapted = load_adapted(options, base)
    rows = rows_of(options)
    optimizer = Optimizer(adapted, TargetLoss(adapted.model), options)
    for index in range(steps):
        train(optimizer, [rows[index : index + 2]], 0.01)
    return options, base, adapted, rows


@pytest.mark.parametrize("family", ["llama", "qwen"])
def test_the_adapter_loads_in_peft_with_equal_logits(
    request: pytest.FixtureRequest, rows_file: Path, tmp_path: Path, family: str
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model: Path = request.getfixturevalue(f"{family}_folder")
    options, base, adapted, rows = trained_adapter(model, rows_file, tmp_path)
    folder = publish(tmp_path, adapted, options, provenance(base))
    assert folder == tmp_path / "adapter"
    plain = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    ids = collate(rows[:2]).ids
    with torch.no_grad():
        bare = plain(ids).logits
        loaded = PeftModel.from_pretrained(plain, folder).eval()
        adapted.model.eval()
        ours, theirs = adapted.model(ids).logits, loaded(ids).logits
    stored = {name: one for name, one in loaded.named_parameters() if "lora_" in name}
    trained = {name: one for name, one in adapted.model.named_parameters() if one.requires_grad}
    torch.testing.assert_close(stored, trained, rtol=0, atol=0)
    torch.testing.assert_close(ours, theirs)
    assert not torch.allclose(ours, bare, atol=1e-3)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    own = load_tokenizer(base)
    assert tokenizer.chat_template == own.chat_template
    assert tokenizer("hello")["input_ids"] == own("hello")["input_ids"]


def test_the_manifest_has_all_keys_and_true_digests(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path)
    folder = publish(tmp_path, adapted, options, provenance(base))
    manifest = json.loads((folder / "yeto_manifest.json").read_text())
    assert list(manifest) == [
        "schema",
        "kind",
        "created_utc",
        "run",
        "base",
        "adapter",
        "data",
        "cache_sha256",
        "recipe",
        "parent",
        "score",
        "code",
        "files",
        "tree_sha256",
    ]
    assert manifest["schema"] == "yeto.manifest/1" and manifest["kind"] == "adapter"
    assert set(manifest["run"]) == {"id", "name", "global_step", "tokens", "targets", "islands"}
    assert set(manifest["base"]) == {
        "source",
        "id",
        "path",
        "revision",
        "tree_sha256",
        "tokenizer_sha256",
        "template_sha256",
        "tied_head",
    }
    assert manifest["adapter"] == {
        "type": "lora",
        "r": 4,
        "alpha": 32.0,
        "dropout": 0.0,
        "rslora": False,
        "dora": False,
        "targets": adapted.targets,
        "full_copies": [],
        "base_quant": {"kind": "none"},
        "tensors": 28,
        "values": adapted.trainable,
    }
    assert set(manifest["code"]) == {"yeto", "source_sha256", "torch", "transformers", "tokenizers"}
    assert manifest["base"]["tied_head"] is True and manifest["parent"] is None
    on_disk = {p.name for p in folder.iterdir()} - {"yeto_manifest.json"}
    assert (
        set(manifest["files"])
        == on_disk
        >= {"adapter_model.safetensors", "adapter_config.json", "tokenizer.json"}
    )
    lines = ""
    for name in sorted(on_disk):
        data = (folder / name).read_bytes()
        digest = hashlib.sha256(data).hexdigest()
        assert manifest["files"][name] == {"bytes": len(data), "sha256": digest}
        lines += f"{digest} {len(data)} {name}\n"
    assert manifest["tree_sha256"] == hashlib.sha256(lines.encode()).hexdigest()
    assert str(tmp_path) not in (folder / "yeto_manifest.json").read_text()
    assert len({(folder / name).stat().st_mode for name in on_disk}) == 1, "all as readable"


def test_what_cannot_be_sealed_is_an_error_like_any_other_and_leaves_nothing(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path, steps=1)
    with pytest.raises(YetoError, match="cache_sha256"):
        publish(tmp_path, adapted, options, replace(provenance(base), cache_sha256="none"))
    assert not list(tmp_path.glob("adapter*"))


def test_publishing_again_replaces_the_folder(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path)
    (tmp_path / "adapter.tmp-1").mkdir()
    first = publish(tmp_path, adapted, options, provenance(base))
    assert publish(tmp_path, adapted, options, provenance(base)) == first
    assert list(tmp_path.iterdir()) == [first]
    (first / "stray").write_text("x")
    second = publish(tmp_path, adapted, options, provenance(base))
    assert not (second / "stray").exists()
    assert [p.read_text() for p in tmp_path.glob("adapter.kept-*/stray")] == ["x"]


def test_an_adapter_that_does_nothing_is_not_published(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path, steps=0)
    with pytest.raises(YetoError, match="every LoRA B matrix is zero") as caught:
        publish(tmp_path, adapted, options, provenance(base))
    assert caught.value.exit_code == 82 and list(tmp_path.iterdir()) == []
    publish(tmp_path, adapted, options, provenance(base, trained=False))


def test_values_that_are_not_finite_are_not_published(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path)
    with torch.no_grad():
        adapted.tensors[3][0, 0] = float("inf")
    with pytest.raises(YetoError, match=f"{adapted.names[3]} has NaN or infinite values"):
        publish(tmp_path, adapted, options, provenance(base))
    assert list(tmp_path.iterdir()) == []


def test_an_output_folder_that_cannot_be_written(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, rows = trained_adapter(llama_folder, rows_file, tmp_path)
    blocked = tmp_path / "file"
    blocked.write_text("x")
    with pytest.raises(YetoError, match="cannot be written") as caught:
        publish(blocked, adapted, options, provenance(base))
    assert caught.value.exit_code == 1


def test_an_output_folder_that_cannot_be_made(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("x")
    assert main(flags(llama_folder, rows_file, tmp_path / "file" / "out")) == 1
    assert "error[E_IO]: the output folder cannot be written" in capsys.readouterr().err


def test_a_sample_is_repeatable_and_bounded(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    options, base, adapted, _ = trained_adapter(llama_folder, rows_file, tmp_path)
    speaker = Speaker(base, options.recipe)
    texts = {speaker.answer(adapted, "hello") for _ in range(2)}
    assert len(texts) == 1
    assert len(load_tokenizer(base)(texts.pop())["input_ids"]) <= 65 + 1


def test_the_contract_names_what_must_agree(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    facts = {
        "base": "b",
        "tokenizer": "t",
        "targets": "q_proj",
        "data": "d",
        "mixture": "{}",
    }
    one = contract(parse(flags(llama_folder, rows_file, tmp_path)), facts)
    assert set(one) == {"base-model", "tokenizer", "recipe", "data", "seq-len", "loss"}
    two = contract(parse(flags(llama_folder, rows_file, tmp_path, "--lora-alpha", "8")), facts)
    assert {name for name in one if one[name] != two[name]} == {"recipe"}
    other_rate = parse(flags(llama_folder, rows_file, tmp_path, "--micro-batch-size", "1"))
    assert contract(other_rate, facts) == one


def test_host_views_share_memory_with_the_parameters(
    llama_folder: Path, rows_file: Path, tmp_path: Path
) -> None:
    _, _, adapted, _ = trained_adapter(llama_folder, rows_file, tmp_path)
    views, mirrors = adapted.host_views()
    assert mirrors is None
    views[0][...] = 3.0
    assert bool((adapted.tensors[0] == 3.0).all())
    assert all(v.dtype == np.float32 and v.flags.c_contiguous and v.flags.writeable for v in views)


def test_mirrors_copy_the_named_tensors_both_ways(
    llama_folder: Path, rows_file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, adapted, _ = trained_adapter(llama_folder, rows_file, tmp_path)
    host = [torch.zeros_like(tensor.detach()) for tensor in adapted.tensors]
    waits: list[int] = []
    monkeypatch.setattr(torch.cpu, "synchronize", lambda: waits.append(1))
    mirrors = Mirrors(adapted.tensors, host)
    mirrors.refresh([0, 5])
    assert torch.equal(host[5], adapted.tensors[5]) and torch.equal(host[0], adapted.tensors[0])
    assert not host[1].any() and len(waits) == 1
    host[5].fill_(2.0)
    host[1].fill_(2.0)
    mirrors.push([5])
    assert bool((adapted.tensors[5] == 2.0).all()) and not bool((adapted.tensors[1] == 2.0).all())
    assert len(waits) == 2 and adapted.tensors[5].requires_grad
    adapted.tensors[5].detach().fill_(3.0)
    mirrors.stage([5])
    adapted.tensors[5].detach().fill_(4.0)
    mirrors.read_staged([5])
    assert bool((host[5] == 3.0).all()) and len(waits) == 2, "values of then, and nobody has waited"


def test_metrics_never_stop_a_run(tmp_path: Path) -> None:
    class Gone(FakeBoundary):
        def metric(self, text: str) -> None:
            raise RuntimeError("the session is over")

    metrics = Metrics(tmp_path)
    metrics.attach(Gone([]))
    metrics.emit({"step": 1, "loss": float("nan"), "none": None})
    metrics.emit({"text": "x" * (METRIC_BYTES_MAX + 1)})
    metrics.close()
    rows = read_metrics(tmp_path / "metrics.jsonl")
    assert set(rows[0]) == {"ts", "step"} and len(rows) == 2


def test_a_terminal_gets_a_bar(tmp_path: Path) -> None:
    import io

    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    screen = Terminal()
    progress = Progress(10, screen)
    line = {"step": 4, "loss": 1.5, "lr": 0.1, "target_tok_s": 12.0, "tokens": 99, "global_step": 2}
    progress.say("seat 0 begins")
    progress.step(line, 2, [1, 0])
    progress.close()
    shown = screen.getvalue()
    assert "4/10" in shown and "loss 1.5000" in shown and "islands 2" in shown
    assert "seat 0 begins" in shown


def test_unfit_devices_are_refused(
    llama_folder: Path,
    rows_file: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    code = main(flags(llama_folder, rows_file, tmp_path, "--device", "cuda"))
    assert code == 64 and "finds no CUDA device" in capsys.readouterr().err


def test_a_missing_weight_is_refused(
    llama_folder: Path, rows_file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    import shutil

    from safetensors.numpy import save_file

    model = Path(shutil.copytree(llama_folder, tmp_path / "model"))
    tensors = load_file(model / "model.safetensors")
    gone = sorted(tensors)[3]
    del tensors[gone]
    save_file(tensors, model / "model.safetensors", metadata={"format": "pt"})
    assert main(flags(model, rows_file, tmp_path / "out")) == 65
    assert f"1 weights are missing, starting with {gone}" in capsys.readouterr().err


def test_data_without_targets_leaves_no_adapter(llama_folder: Path, tmp_path: Path) -> None:
    data = write_rows(tmp_path / "d.jsonl", [talk("only a question")] * 3)
    assert main(flags(llama_folder, data, tmp_path / "out")) == 65
    assert not (tmp_path / "out" / "adapter").exists()
