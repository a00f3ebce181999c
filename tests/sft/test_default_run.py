# SPDX-License-Identifier: Apache-2.0
"""`yeto launch` with only --gpu, --model and --data learns as much as a plain PEFT loop with the
defaults of Transformers' Trainer: three epochs, batches of eight, and a linear decay to zero."""

import json
import random
import re
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from shared import warm_start
from shared.combinations import VARIANT
from shared.models.chat_fixtures import talk, write_rows
from shared.runs.islands import Islands, RunOf
from transformers import AutoModelForCausalLM, AutoTokenizer

ANIMALS, COLOURS = "cat dog owl fox eel".split(), "red green blue grey".split()


def rows_of(count: int, seed: int) -> list[list]:
    rng = random.Random(seed)
    pairs = ((rng.choice(ANIMALS), rng.choice(COLOURS)) for _ in range(count))
    return [talk(f"{rng.randrange(999)}: {a}?", f"The {a} is {c}.") for a, c in pairs]


class Contest:
    def __init__(self, folder: Path) -> None:
        self.islands = Islands(folder)
        rows = rows_of(200, 0)
        write_rows(self.islands.rows, rows)
        self._tokenizer = AutoTokenizer.from_pretrained(self.islands.model)
        self._held_out = [self._encode(row) for row in rows_of(40, 1)]
        self._before = self._loss(self._base(), self._held_out).item()
        self.plain_gain = self._gain(self._train_plainly([self._encode(row) for row in rows]))

    def launch(self, name: str, islands: int, *flags: str) -> tuple[RunOf, str]:
        lab = self.islands
        inputs = "--model", str(lab.model), "--data", str(lab.rows)
        done = lab("launch", "--gpu", f"{islands}*local:1xcpu", *inputs, "--name", name, *flags)
        assert done.returncode == 0, done.stderr
        run = RunOf(lab, name, lab.home / "runs" / name / "artifacts")
        try:
            run.expect_end("SUCCEEDED")
        finally:
            lab("down", name)
        return run, done.stdout

    def gain_of(self, adapter: Path) -> float:
        return self._gain(PeftModel.from_pretrained(self._base(), adapter))

    def _base(self):
        return AutoModelForCausalLM.from_pretrained(self.islands.model)

    def _gain(self, model) -> float:
        return self._before - self._loss(model, self._held_out).item()

    def _encode(self, row: list) -> tuple[list[int], list[int]]:
        render = self._tokenizer.apply_chat_template
        ids = render(row, return_dict=False)
        prompt = len(render(row[:-1], add_generation_prompt=True, return_dict=False))
        return ids, [-100] * prompt + ids[prompt:]

    def _loss(self, model, examples) -> torch.Tensor:
        width = max(len(ids) for ids, _ in examples)
        ids = torch.tensor([ids + [0] * (width - len(ids)) for ids, _ in examples])
        labels = torch.tensor([some + [-100] * (width - len(some)) for _, some in examples])
        return model(input_ids=ids, labels=labels).loss

    def _train_plainly(self, examples):
        torch.manual_seed(0)
        config = LoraConfig(r=16, lora_alpha=32, target_modules="all-linear")
        model = get_peft_model(self._base(), config)
        trained = [one for one in model.parameters() if one.requires_grad]
        optimizer = torch.optim.AdamW(trained, lr=3e-4, weight_decay=0)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 75)
        for _ in range(3):
            for batch in torch.randperm(len(examples)).split(8):
                self._loss(model, [examples[i] for i in batch]).backward()
                torch.nn.utils.clip_grad_norm_(trained, 1.0)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
        return model


@pytest.fixture(scope="module")
def contest(tmp_path_factory) -> Contest:
    return Contest(tmp_path_factory.mktemp("defaults"))


def slow(*case):
    return pytest.param(*case, marks=pytest.mark.slow(reason="another fleet or exchange"))


@pytest.mark.parametrize(
    ("islands", "flags"),
    # This model's steps are shorter than a merge, so with weights and without lockstep the
    # machine's load would decide how much work a broadcast overwrites.
    [slow(1, ""), (2, ""), slow(4, "--exchange=weights --lockstep")],
)
def test_default_flags_learn_as_much_as_a_plain_loop(contest, islands, flags, monkeypatch):
    monkeypatch.setitem(contest.islands.env, "PYTHONPATH", warm_start.python_path())
    run, said = contest.launch(f"islands{islands}", islands, *flags.split())
    assert ("differs from one machine's" in said) == ("weights" in flags)
    assert re.search(r"training  [23] epochs, about \d+ optimizer steps", said)
    assert contest.gain_of(run.output) >= contest.plain_gain > 0
    assert run.status()["progress"] == 1
    percents = []
    for seat in range(islands):
        log = contest.islands("logs", run.name, "--island", str(seat)).stdout
        percents.append(int(re.findall(r"step \d+/\d+ (\d+)%", log)[-1]))
        assert run.island(seat)["tokens"] > 0
    # With gradients, an island may have no part in the last step.
    assert (min if flags else max)(percents) == 100


@VARIANT
def test_islands_share_a_fraction_of_an_epoch(contest):
    run, _ = contest.launch("part", 2, "--epochs", "1.25", *contest.islands.backend)
    trained = [(epoch, position) for epoch, position, _ in run.positions("complete")]
    assert trained == [divmod(index, 200) for index in range(250)]
    assert json.loads((run.output / "yeto_manifest.json").read_text())["recipe"]["epochs"] == 1.25


@VARIANT
def test_every_island_gets_work_in_a_run_of_very_few_steps(contest):
    run, said = contest.launch("few", 2, "--batch-examples=50", *contest.islands.backend)
    assert "too short to learn" in said
    first, second = (run.island(seat)["tokens"] for seat in range(2))
    assert first == pytest.approx(second, rel=0.1) and first > 0


@VARIANT
def test_resuming_from_a_result_keeps_the_automatic_settings(contest):
    flags = "--local-steps=30", *contest.islands.backend
    parent, _ = contest.launch("parent", 2, *flags)
    child, _ = contest.launch(
        "child", 2, *flags, f"--resume-from={parent.output}", "--allow-weights-only"
    )
    for run in (parent, child):
        recipe = json.loads((run.output / "yeto_manifest.json").read_text())["recipe"]
        assert recipe["inner_lr"] == pytest.approx(1.4 * 3e-4)
        assert (recipe["betas"][0], recipe["sync_interval_steps"]) == (0.3, 6)
