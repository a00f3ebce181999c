# SPDX-License-Identifier: Apache-2.0
"""SFT, DPO and KTO deliver the weights of a plain loop, which is written from the manual.

Only the random draws come from Yeto: the adapter's first values, the order of the rows, the
dropout masks, and which answer KTO puts after another row's prompt. They are checked here too.
"""

import json
import math
from functools import cache
from itertools import combinations
from typing import NamedTuple

import pytest
import torch
from shared.combinations import pairs, variant
from shared.models.chat_fixtures import make_model
from shared.runs.islands import RunOf, islands
from shared.runs.resuming import succeed
from shared.training.plain_loop import PlainTrainer, rate_share, read_adapter
from shared.training.watched_learner import WatchedLearner
from torch.nn.functional import cross_entropy, logsigmoid
from transformers import AutoTokenizer

assert islands  # a fixture
PROMPTS = [letter + " is" * (row % 3) for row, letter in enumerate("ABCDEFGHI")]
ROWS = len(PROMPTS)
CHOSEN = [f" ok{row}" + "!" * (row % 4) for row in range(ROWS)]
REJECTED = [f" no{row}" + "?" * (row % 5) for row in range(ROWS)]
IS_GOOD = [row % 4 > 0 for row in range(ROWS)]
EPOCHS_MAX = 3


class Case(NamedTuple):
    """The defaults are Yeto's."""

    precision: str = "fp32"
    schedule: str = "cosine"
    warmup_steps: int | None = None
    dropout: float = 0.0
    weighted: bool = False  # Tokens in SFT, losses in DPO, and labels in KTO.
    epochs: float | None = None
    resumed: bool = False
    batch: int | None = None
    lr: float | None = None
    micro_batch: int | None = None  # Then the batch is given as in TRL.

    def flags(self):
        values = {
            "dtype": self.precision != "fp32" and self.precision,
            "schedule": self.schedule != "cosine" and self.schedule,
            "warmup-steps": self.warmup_steps,
            "lora-dropout": self.dropout,
            "epochs": self.epochs,
            "batch-examples": not self.micro_batch and self.batch,
            "micro-batch-size": self.micro_batch,
            "gradient-accumulation-steps": self.micro_batch and self.batch // self.micro_batch,
            "lr": self.lr,
        }
        return [f"--{name}={value}" for name, value in values.items() if value]


def cases(precisions, schedules):
    both, sizes = (False, True), ((None, None), (4, 0.003))
    found = pairs(precisions, schedules, (0.0, 0.25), both, (None, 2.5), both, sizes)
    return [Case(dtype, *schedule, *rest, *size) for dtype, schedule, *rest, size in found]


SCHEDULES = [("cosine", None), ("linear", 2), ("wsd", None), ("constant", 3)]
QUICK = [*cases(("fp32", "fp16"), SCHEDULES[:2]), Case(batch=6, micro_batch=2)]
WIDE = cases(("fp32", "fp16", "bf16"), SCHEDULES)


class Setup:
    """A tiny model, and what Yeto draws for it and the rows of a kind of job."""

    def __init__(self, folder, kind):
        self.folder = folder
        # Without a BOS token, rows share no prefix, and so each has dropout masks of its own.
        self.model = make_model(folder / "model", "qwen3", num_hidden_layers=1)
        self.tokenizer = AutoTokenizer.from_pretrained(self.model)
        self.markers = [self.tokenizer.encode(prompt) for prompt in PROMPTS]
        learner, inputs = WatchedLearner(self.markers), self.inputs(kind(self, Case()))
        learner.run(*inputs, f"--out-dir={folder}", "--lr=0", f"--epochs={EPOCHS_MAX}")
        self.first_values = read_adapter(folder / "adapter")
        self.order = [list(rows)[-1] for rows in learner.steps]
        self.scored = "".join(map(self.tokenizer.decode, learner.scored))

    def inputs(self, job):
        data, held_out = self.folder / f"{job.case.weighted}.jsonl", self.folder / "held-out.jsonl"
        if not data.exists():
            data.write_text("".join(json.dumps(job.row(row)) + "\n" for row in range(ROWS)))
        flags = [f"--training-mode={job.mode}", f"--model={self.model}", f"--data={data}"]
        if job.case.dropout:  # An evaluation must leave dropout as it was.
            held_out.write_text(json.dumps(type(job)(self, Case()).row(0, "held out")))
            flags += [f"--val-data={held_out}", "--eval-every=50%"]
        flags += job.weight_flags * job.case.weighted
        return [*flags, f"--cache-dir={self.folder}/cache", *job.case.flags()]


class Job:
    """A kind of training: its rows for Yeto, and its loss for the plain loop."""

    weight_flags = []

    def __init__(self, setup, case):
        self.setup, self.case = setup, case
        self.reference = {}  # The base model's log-probs.

    def tokens(self, prompt, answer):
        """All ids, and how many are the answer's."""
        encode = self.setup.tokenizer.encode
        answer = [*encode(answer), self.setup.tokenizer.eos_token_id]
        return torch.tensor(encode(prompt) + answer), len(answer)

    def logprobs(self, model, prompt, answer):
        ids, length = self.tokens(prompt, answer)
        logits = model(ids[None]).logits[0, :-1]
        return -cross_entropy(logits, ids[1:], reduction="none")[-length:]

    def log_ratio(self, prompt, answer):
        if (prompt, answer) not in self.reference:
            self.reference[prompt, answer] = self.logprobs(self.trainer.base, prompt, answer).sum()
        policy = self.logprobs(self.trainer.model, prompt, answer).sum()
        return policy - self.reference[prompt, answer]

    def train(self, masks=None):
        """The plain loop. `masks` has those of each step and row."""
        case, setup = self.case, self.setup
        self.trainer = self.make_trainer()
        size = case.batch or 1
        rows = setup.order[: math.ceil((case.epochs or 2) * ROWS)]
        batches = [rows[first : first + size] for first in range(0, len(rows), size)]
        peak = case.lr or float(f"{self.automatic_rate(size):.2g}")
        for step, batch in enumerate(batches):
            self.masks = masks and masks[step]
            share = rate_share(step, len(batches), case.schedule, case.warmup_steps)
            self.trainer.step(self.loss(batch), peak * share)
        return self.trainer

    def make_trainer(self):
        """DPO and KTO turn dropout off."""
        return PlainTrainer(self.setup.model, self.setup.first_values, self.case.precision)

    def automatic_rate(self, batch):
        return 1e-5 * (batch / 4) ** 0.25


class Sft(Job):
    mode = "sft"

    def weights(self, length):
        return [(1, 0.5, 1, 0.25, 0)[at % 5] if self.case.weighted else 1 for at in range(length)]

    def row(self, row, prompt=None):
        prompt = prompt or PROMPTS[row]
        if not self.case.weighted:
            return {"prompt": prompt, "completion": CHOSEN[row]}
        ids, length = self.tokens(prompt, CHOSEN[row])
        weights = [0] * (len(ids) - length) + self.weights(length)
        return {"input_ids": ids.tolist(), "loss_weights": weights}

    def automatic_rate(self, batch):
        return 5e-4 * (2000 / 64) ** 0.781 * (batch / 128) ** 0.25

    def make_trainer(self):
        case, setup = self.case, self.setup
        trainer = PlainTrainer(setup.model, setup.first_values, case.precision, case.dropout)
        for layer in trainer.model.modules():
            if isinstance(layer, torch.nn.Dropout):
                layer.register_forward_hook(self.drop)
        return trainer

    def drop(self, layer, inputs, output):
        return output * next(self.row_masks)[: output.shape[1]] / (1 - self.case.dropout)

    def loss(self, batch):
        logprobs = []
        for row in batch:
            self.row_masks = iter(self.masks[row] if self.masks else ())
            logprobs.append(self.logprobs(self.trainer.model, PROMPTS[row], CHOSEN[row]))
        weights = torch.tensor([weight for one in logprobs for weight in self.weights(len(one))])
        return -(weights * torch.cat(logprobs)).sum() / weights.sum()


class Dpo(Job):
    mode = "dpo"
    weight_flags = ["--loss-type=sigmoid,sigmoid_norm,ipo,sft", "--loss-weights=1.5,4,0.02,0.2"]

    def row(self, row, prompt=None):
        return {"prompt": prompt or PROMPTS[row], "chosen": CHOSEN[row], "rejected": REJECTED[row]}

    def loss(self, batch):
        chosen, rejected = (
            torch.stack([self.log_ratio(PROMPTS[row], answers[row]) for row in batch])
            for answers in (CHOSEN, REJECTED)
        )
        loss = -logsigmoid(0.1 * (chosen - rejected)).mean()
        if not self.case.weighted:
            return loss
        lead = chosen / self.lengths(CHOSEN, batch) - rejected / self.lengths(REJECTED, batch)
        normed, ipo = -logsigmoid(0.1 * lead).mean(), (lead - 1 / (2 * 0.1)).square().mean()
        logprobs = [self.logprobs(self.trainer.model, PROMPTS[row], CHOSEN[row]) for row in batch]
        return 1.5 * loss + 4 * normed + 0.02 * ipo - 0.2 * torch.cat(logprobs).mean()

    def lengths(self, answers, batch):
        return torch.tensor([self.tokens(PROMPTS[row], answers[row])[1] for row in batch])


class Kto(Job):
    mode = "kto"
    weight_flags = ["--desirable-weight=0.7", "--undesirable-weight=2"]

    def answer(self, row):
        return (CHOSEN if IS_GOOD[row] else REJECTED)[row]

    def row(self, row, prompt=None):
        prompt = prompt or PROMPTS[row]
        return {"prompt": prompt, "completion": self.answer(row), "label": IS_GOOD[row]}

    def neighbour(self, row):
        """The other row whose answer follows this row's prompt in the estimate of the KL."""
        others = set(range(ROWS)) - {row}
        (other,) = (one for one in others if PROMPTS[row] + self.answer(one) in self.setup.scored)
        return other

    @torch.no_grad()
    def kl(self, batch):
        ratios = [self.log_ratio(PROMPTS[row], self.answer(self.neighbour(row))) for row in batch]
        return torch.stack(ratios).mean().clamp(min=0)

    def loss(self, batch):
        good_weight, bad_weight = (0.7, 2) if self.case.weighted else (1, 1)
        kl, losses = self.kl(batch), []
        for row in batch:
            lead = 0.1 * (self.log_ratio(PROMPTS[row], self.answer(row)) - kl)
            if IS_GOOD[row]:
                losses.append(good_weight * (1 - torch.sigmoid(lead)))
            else:
                losses.append(bad_weight * (1 - torch.sigmoid(-lead)))
        return torch.stack(losses).mean()


@pytest.fixture(scope="module")
def setup_of(tmp_path_factory):
    return cache(lambda kind: Setup(tmp_path_factory.mktemp(kind.mode), kind))


@pytest.mark.parametrize("kind", [Sft, Dpo, Kto])
def test_each_epoch_has_every_row_once_in_a_new_order(setup_of, kind):
    order = setup_of(kind).order
    epochs = [tuple(order[first : first + ROWS]) for first in range(0, len(order), ROWS)]
    assert [sorted(epoch) for epoch in epochs] == [list(range(ROWS))] * EPOCHS_MAX
    assert len({*epochs, tuple(range(ROWS))}) == EPOCHS_MAX + 1


def test_the_first_values_are_distributed_like_those_of_peft(setup_of):
    for name, values in setup_of(Sft).first_values.items():
        bound = values.shape[1] ** -0.5 if "lora_A" in name else 0
        assert values.abs().max() <= bound
        assert values.std() == pytest.approx(bound / 3**0.5, rel=0.1)


def test_kto_gives_each_answer_to_one_other_prompt(setup_of):
    job = Kto(setup_of(Kto), Case())
    assert sorted(map(job.neighbour, range(ROWS))) == list(range(ROWS))


def expect_independent_masks(steps, dropout):
    """Those of the first token in each step's pass, which a repeated seed would repeat."""
    # A row's masks reach to the end of the pass, so the first row has the longest.
    firsts = [max(rows.values(), key=lambda masks: len(masks[0])) for rows in steps]
    masks = [torch.cat([mask[0] for mask in layers]) for layers in firsts]
    assert torch.stack(masks).float().mean() == pytest.approx(1 - dropout, abs=0.04)
    for one, other in combinations(masks, 2):
        assert not torch.equal(one[:32], other[:32])


def name_of(value):
    if isinstance(value, Case):
        marks = ["weighted"] * value.weighted + ["resumed"] * value.resumed
        words = [flag[2:] for flag in value.flags()] + marks
        return ",".join(words) or "defaults"
    return value.mode


@pytest.mark.parametrize(
    ("kind", "case"),
    [(kind, case) for kind in (Sft, Dpo, Kto) for case in QUICK]
    + [variant(kind, case) for kind in (Sft, Dpo, Kto) for case in WIDE if case not in QUICK],
    ids=name_of,
)
def test_the_learner_delivers_the_weights_of_a_plain_loop(setup_of, tmp_path, kind, case):
    setup = setup_of(kind)
    job, learner = kind(setup, case), WatchedLearner(setup.markers)
    flags = *setup.inputs(job), f"--out-dir={tmp_path}"
    if case.resumed:
        learner.run(*flags, stop_after=3)
    learner.run(*flags)
    trainer = job.train(learner.steps)
    assert len(learner.steps) == len(trainer.history)
    trainer.expect_adapter(tmp_path / "adapter")
    trainer.expect_metrics(tmp_path / "metrics.jsonl")
    if case.dropout and kind is Sft:
        expect_independent_masks(learner.steps[1:], case.dropout)


@pytest.mark.parametrize("kind", [Sft, Dpo, variant(Kto)], ids=name_of)
def test_a_launch_with_default_flags_delivers_them_too(setup_of, islands, kind):
    setup = setup_of(kind)
    job = kind(setup, Case())
    islands.use_torch()
    flags = "--gpu=local:1xcpu", "--name=plain", "--output=out"
    succeed(islands, "launch", *flags, *setup.inputs(job))
    run = RunOf(islands, "plain", islands.folder / "out")
    run.expect_end("SUCCEEDED")
    trainer = job.train()
    trainer.expect_adapter(run.output)
    trainer.expect_metrics(run.folder / "islands/0/metrics.jsonl")
    assert not run.status()["problems"]
