# SPDX-License-Identifier: Apache-2.0
"""`yeto doctor --self-test` passes on right paths, and fails on ones that are broken on purpose."""

import re
import shutil
import sys
from dataclasses import replace

import pytest
import torch
from shared.combinations import VARIANT, variant
from shared.models.kernel_fixtures import available
from shared.training.forked_ranks import on_ranks
from shared.training.self_test_inputs import BY_NAME, inputs

from yeto.backends.torch import nf4
from yeto.backends.torch._context_parallel import RowGroup
from yeto.backends.torch.cuda import Cuda
from yeto.backends.torch.optimizer import Gradients
from yeto.errors import install_hint
from yeto.kernels.flash_attention import VARLEN
from yeto.learner.fast_paths import FastPath
from yeto.learner.ranks import Ranks
from yeto.self_test import __main__ as program
from yeto.self_test import cases, launch
from yeto.self_test.cases import CASES, Case, skipped
from yeto.self_test.compare import run_case
from yeto.tasks.causal_lm import task
from yeto.tasks.causal_lm.placement import Placement

assert inputs  # fixtures


def leak_between_examples(monkeypatch):
    def one_example(sequences):
        batch = honest(sequences)
        positions = torch.arange(batch.tokens)[None]
        return replace(batch, cu_seqlens=(0, batch.tokens), position_ids=positions)

    honest = task.pack
    monkeypatch.setattr(task, "pack", one_example)


def wrong_nf4_level(monkeypatch):
    honest = nf4._pairs("cpu")
    monkeypatch.setattr(nf4, "_pairs", lambda _: honest.clamp(max=0.7229568362236023))


def lose_one_gradient(monkeypatch):
    honest = Gradients.scale

    def scale(self, factor):
        honest(self, factor)
        self._views[0].zero_()

    monkeypatch.setattr(Gradients, "scale", scale)


def not_finite(monkeypatch):
    monkeypatch.setattr(Gradients, "reduce", lambda _: (float("nan"), 1.0))


@pytest.mark.parametrize(
    "name, damage",
    [
        variant("packing, 16-bit", leak_between_examples),
        variant("NF4", wrong_nf4_level),
        ("bf16", lose_one_gradient),
        variant("long rows", lose_one_gradient),
        variant("stored FP8", lose_one_gradient),
        variant("stored MXFP4", lose_one_gradient),
        variant("AdamW", not_finite),
    ],
)
def test_a_path_passes_until_it_is_broken(inputs, monkeypatch, name, damage):
    assert run_case(BY_NAME[name], inputs, Ranks()).verdict == "ok"
    damage(monkeypatch)
    finding = run_case(BY_NAME[name], inputs, Ranks())
    assert finding.verdict == "bad" and "(limit " in finding.found


@VARIANT
def test_fsdp_passes_until_one_rank_loads_wrong_rows(inputs):
    case, honest = BY_NAME["FSDP, experts"], Placement.fill

    def main(ranks):
        def fill(self, model):
            for rows in self._rows.values():
                if ranks.rank == 1 and rows.dim() == 3:
                    rows.copy_(rows.flip(0))
            honest(self, model)

        assert run_case(case, inputs, ranks).verdict == "ok"
        Placement.fill = fill  # in a forked process
        assert run_case(case, inputs, ranks).verdict == "bad"

    assert on_ranks(2, main) == [0, 0]


@VARIANT
def test_split_rows_pass_until_a_gradient_is_not_sent_back(inputs):
    case = BY_NAME["FSDP, split rows"]

    def main(ranks):
        finding = run_case(case, inputs, ranks)
        assert finding.verdict == "ok" and "warning" not in finding.found
        honest = RowGroup.exchange

        def exchange(group, rows, *counts):  # Gives zeros in a backward pass.
            return honest(group, rows, *counts) * (torch._C._current_graph_task_id() < 0)

        RowGroup.exchange = exchange  # In a forked process.
        assert run_case(case, inputs, ranks).verdict == "bad"

    assert on_ranks(2, main) == [0, 0]


@VARIANT
def test_a_rejected_kernel_is_named_in_the_row_of_the_path_that_replaced_it(inputs):
    with available(FastPath.FLASH_ATTENTION):  # which a CPU cannot run
        finding = run_case(BY_NAME["packing, 16-bit"], inputs, Ranks())
    assert finding.verdict == "warning" and f"warning: {VARLEN} is not used" in finding.found


@pytest.mark.slow(reason="a run saves its first snapshot after 30 s")
def test_the_launch_fails_if_the_merge_loses_the_adapter(inputs, tmp_path, monkeypatch):
    def copy_the_base(_result, out):
        shutil.copytree(inputs / "llama", out)

    monkeypatch.setenv("YETO_HOME", str(tmp_path))
    monkeypatch.setattr(launch.yeto, "merge", copy_the_base)
    finding = launch.run_launch(inputs, "local:1xcpu")
    assert finding.verdict == "bad"
    assert re.match(r"resumed from step [1-9]\d*; loss (\S+) before, \1 when merged", finding.found)


def test_a_launch_that_is_refused_fails_with_its_reason(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", str(tmp_path))
    (finding,) = program._run_launch(tmp_path, None)
    assert finding.verdict == "bad" and "does not exist" in finding.found


def test_a_path_that_raises_fails_and_the_others_still_run(tmp_path, monkeypatch):
    broken = Case("broken", "fp32", "--optimizer adamw-8bit")
    monkeypatch.setattr(program, "CASES", [broken, BY_NAME["Liger"], BY_NAME["fp32"]])
    device, failed, left_out, passed = program.run_all(tmp_path)
    assert device.found.startswith("CPU")
    assert (failed.verdict, failed.next) == ("bad", "use --optimizer adamw")
    assert (left_out.verdict, left_out.found) == ("skipped", "needs a GPU")
    assert passed.verdict == "ok"


@pytest.mark.parametrize(
    "script, why",
    [("exit 3", "a rank exited with code 3"), ("read line", "did not finish within 0 s")],
)
def test_ranks_that_crash_or_hang_fail_their_paths(tmp_path, monkeypatch, script, why):
    python = tmp_path / "python"
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    if "read" in script:
        monkeypatch.setattr(program, "_RANKS_TIMEOUT_S", 0)
    (finding,) = program.run_on_ranks([BY_NAME["DDP"]], tmp_path)
    assert finding.verdict == "bad" and why in finding.found


def test_one_old_gpu_without_extras_skips_paths_with_the_reason(monkeypatch):
    class T4(Cuda):
        def count(self):
            return 1

        def default_dtype(self):
            return torch.float16

    monkeypatch.setattr(cases, "find_spec", lambda _: None)
    found = {case.name: skipped(case, T4()) for case in CASES}
    assert found["bf16"].found == "this GPU has no bf16"
    assert found["FSDP, LoRA"].found == "needs 2 GPUs, and this machine has 1"
    assert found["NF4"].next == install_hint("qlora")
    assert found["packing, 16-bit"] is None and BY_NAME["packing, 16-bit"].dtype_on(T4()) == "fp16"
