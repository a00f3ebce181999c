# SPDX-License-Identifier: Apache-2.0
"""LoRA learns to stop on a base model whose end-of-turn token was never trained, and rows are
compared with the model's context."""

import json
import subprocess

import pytest
import torch
from peft import PeftModel
from shared.combinations import VARIANT
from shared.models.chat_fixtures import talk, write_rows
from shared.models.family_fixtures import PUBLISHED, make_published, open_published
from shared.models.family_runs import YETO
from shared.models.model_fixtures import make_family, make_options, stir
from shared.models.stop_tokens import UNUSED, make_untrained, stop_probability
from shared.training.scripted_island import handlers
from transformers import AutoModelForCausalLM, AutoTokenizer

from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.learner.model.stop_rows import choose_stop_rows, inherited_rows
from yeto.learner.options import parse
from yeto.tasks.causal_lm.check import check
from yeto.tasks.causal_lm.model import load_adapted

__all__ = ["handlers"]  # a fixture


@VARIANT
@pytest.mark.parametrize("tied", [True, False])
def test_an_adapter_learns_to_stop_also_after_a_plain_one(tmp_path, tied, capsys):
    base, rows, stop = make_untrained(tmp_path / "base", tied)
    line = [f"--model={base}", f"--data={rows}", "--device=cpu", "--local-steps=250"]
    plain, adapter = tmp_path / "plain/adapter", tmp_path / "out/adapter"
    assert main([*line, f"--out-dir={plain.parent}", "--freeze-stop-tokens"]) == 0
    assert "the result may not stop" in capsys.readouterr().out
    assert stop_probability(base, plain, tmp_path / "a") < 1 / UNUSED
    assert (
        main(
            [*line, f"--out-dir={adapter.parent}", f"--resume-from={plain}", "--allow-weights-only"]
        )
        == 0
    )
    assert stop_probability(base, adapter, tmp_path / "b") > 0.8
    assert inherited_rows(make_options(base, f"--resume-from={adapter}")) == [stop]
    assert not inherited_rows(
        make_options(base, f"--resume-from={adapter}", "--island-backend=mlx")
    )


def test_frozen_rows_and_other_backends_keep_their_tensors_and_warn(tmp_path):
    base, _, stop = make_untrained(tmp_path / "base", False)
    known = open_base(str(base), fetch_weights=True), AutoTokenizer.from_pretrained(base), [stop]
    for flag in ("--freeze-stop-tokens", "--island-backend=mlx", "--island-backend=megatron"):
        rows = choose_stop_rows(make_options(base, flag), *known)
        assert not rows.ids and "--island-backend torch" in rows.notes[0]
    with pytest.raises(YetoError, match="may not stop"):
        choose_stop_rows(make_options(base, "--check", "--island-backend=mlx"), *known)
    assert not choose_stop_rows(make_options(base, "--train-modules=lm_head"), *known).notes


@pytest.mark.slow(reason="each check imports PyTorch")
@pytest.mark.parametrize("others", ["", "aws:1xl4,"])
def test_a_launch_whose_backend_cannot_learn_to_stop_is_refused(tmp_path, others):
    base, rows, _ = make_untrained(tmp_path / "base", False)
    line = [YETO, "launch", f"--gpu={others}aws:1xl4[backend=megatron]", "--dry-run", "--offline"]
    line += [f"--model={base}", f"--data={rows}"]
    done = subprocess.run(line, capture_output=True, text=True)
    assert done.returncode and "or pass --freeze-stop-tokens" in done.stderr
    subprocess.run([*line, "--freeze-stop-tokens"], check=True)


@pytest.mark.parametrize(
    "family", ["gemma2", "phi", "gpt2"]
)  # scaled and tied; a bias; other names
def test_the_rows_get_pefts_logits_and_gradients(tmp_path, family):
    base = make_family(tmp_path / "base", family)
    ours = load_adapted(
        make_options(base), open_base(str(base), fetch_weights=True), None, [41, 45]
    )
    stir(ours)
    ours.model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    plain = AutoModelForCausalLM.from_pretrained(base, attn_implementation="eager")
    ids, found = torch.arange(40, 50)[None], []
    for model in (
        ours.model,
        PeftModel.from_pretrained(plain, tmp_path / "adapter", is_trainable=True),
    ):
        out = model.eval()(ids, labels=ids)
        (rows,) = (one for name, one in model.named_parameters() if "tokens_delta" in name)
        found.append((out.logits, torch.autograd.grad(out.loss, rows)))
    torch.testing.assert_close(*found, rtol=1e-4, atol=1e-4)


@pytest.mark.slow(reason="a matrix of all families")
@pytest.mark.parametrize("family", PUBLISHED)
def test_the_rows_of_each_family_are_loaded_and_merged(tmp_path, family):
    base, adapter = make_published(tmp_path / "base", family), tmp_path / "adapter"
    ours = load_adapted(make_options(base), open_base(str(base), fetch_weights=True), None, [41])
    assert ours.kinds.count("head") == 1
    stir(ours)
    ours.model.save_pretrained(adapter, save_embedding_layers=False)
    line = ["merge", f"--adapter={adapter}", f"--out={tmp_path}/merged", "--dtype=fp32"]
    subprocess.run([YETO, *line], check=True)
    inputs = {"input_ids": torch.arange(40, 50)[None], "use_cache": False}
    expected = PeftModel.from_pretrained(open_published(base), adapter)(**inputs).logits
    for model in (ours.model.eval(), open_published(tmp_path / "merged")):
        torch.testing.assert_close(model(**inputs).logits, expected, rtol=1e-4, atol=1e-4)


def test_rows_beyond_the_context_do_not_reach_the_model(tmp_path):
    base = make_family(tmp_path / "base", "gpt2", n_positions=64, max_position_embeddings=64)
    rows = write_rows(tmp_path / "rows.jsonl", [talk("q", "a"), talk("q", "z " * 99)])
    line = [f"--model={base}", f"--data={rows}", f"--out-dir={tmp_path}/out", "--device=cpu"]
    line.append("--overlong=drop")
    report = check(parse(line))
    assert (report["max_length"], report["seq_len"], report["trainable_rows"]) == (64, 64, 1)
    assert main([*line, "--local-steps=2"]) == 0
    assert '"seq_len": 64' in json.dumps(
        json.loads((tmp_path / "out/adapter/yeto_manifest.json").read_text())
    )
    with pytest.raises(YetoError, match="context is 64"):
        check(parse([*line, "--seq-len=512"]))
