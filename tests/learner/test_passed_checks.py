# SPDX-License-Identifier: Apache-2.0
"""A start-up check that has passed is skipped until something that it depends on changes."""

import shutil
from unittest.mock import Mock

import pytest
from shared.combinations import VARIANT
from shared.training.scripted_island import flags

from yeto.kernels.attention import Attention
from yeto.learner.cli import main
from yeto.tasks.causal_lm import _passed_checks, loss, packing_check, prefixes

CHECKS = (packing_check, "state_difference"), (loss, "probe_of"), (prefixes, "gives_same_states")


@pytest.fixture
def start(llama_folder, rows_file, tmp_path, monkeypatch):
    """Trains two steps, and returns how many checks ran."""
    model, out = shutil.copytree(llama_folder, tmp_path / "model"), tmp_path / "out"
    monkeypatch.setenv("YETO_HOME", str(tmp_path))
    for module, name in CHECKS:
        monkeypatch.setattr(module, name, Mock(wraps=getattr(module, name)))

    def calls():
        return sum(getattr(*check).call_count for check in CHECKS)

    def run(*more):
        before = calls()
        shutil.rmtree(out, ignore_errors=True)
        line = ["auto" if word == "off" else word for word in flags(model, rows_file, out)]
        assert main([*line, "--local-steps=2", "--lora-dropout=0.1", *more]) == 0
        return calls() - before

    return run


def test_a_second_start_skips_the_checks_and_trains_the_same(start, tmp_path, capsys):
    weights = tmp_path / "out/adapter/adapter_model.safetensors"
    assert start() == 3
    first = weights.read_bytes()
    assert start() == 0 and weights.read_bytes() == first
    log = capsys.readouterr().out
    assert log.count("attention: yeto_rows (scaled_dot") == log.count("compute them once") == 2


@VARIANT
def test_a_change_repeats_them(start, tmp_path, monkeypatch):
    assert start() == start("--dtype=bf16") == start("--dora") == 3
    (tmp_path / "model/model.safetensors").touch()
    assert start() == 3
    (tmp_path / "new-1.0.dist-info").mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(_passed_checks, "_software", _passed_checks._software.__wrapped__)
    assert start() == 3
    for file in (tmp_path / "cache/checks").iterdir():
        file.write_bytes(file.read_bytes()[:-1])
    assert start() == 3


def test_a_failure_is_not_remembered(start):
    prefixes.gives_same_states.return_value = False
    assert (start(), start()) == (3, 1)


def test_other_kernels_repeat_the_checks_of_the_layers(start, monkeypatch):
    assert start() == 3
    monkeypatch.setattr(Attention, "reference_name", "another kernel")
    assert start() == 2
