# SPDX-License-Identifier: Apache-2.0
"""`yeto eval` and `yeto chat` with the first 4 layers of the demo's model, which rarely stop, and
`yeto generate` with all of them."""

import os
import random
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from bench.everyday.harness import Cost, Costs, Work, case
from bench.everyday.inputs import chats, first_layers, read_lines, sentence, write_lines

_LAYERS, _ALL_LAYERS = 4, 30
_BATCH_TOKENS = 1024
_NEW_TOKENS = 128
_ASKED_ROWS, _ASKED_TOKENS = 20, 8
_MESSAGE = "Tell me a long story."
_JOB_BATCH_TOKENS, _JOB_NEW_TOKENS = 2048, 32
_REQUESTS = ("What is {} + {}?", "Is {} more than {}?", "Write a story.", "Give me some advice.")


def mixed_prompts(path: Path, count: int) -> None:
    """Questions of 12 words, of which one in 32 is a document of 900."""
    dice = random.Random(0)
    questions = (sentence(dice, 12 if number % 32 else 900) for number in range(count))
    rows = ({"prompt": [{"role": "user", "content": one}], "answer": "No."} for one in questions)
    write_lines(path, rows)


def mixed_requests(path: Path, count: int) -> None:
    """A note of 1 to 20 words, or of 150 in one row of 50, before a request. Half of the requests
    call for a short answer, and half for a long one."""
    dice, rows = random.Random(0), []
    for number in range(count):
        note = sentence(dice, dice.randint(1, 20) if number % 50 else 150)
        request = dice.choice(_REQUESTS).format(dice.randrange(10), dice.randrange(10))
        turns = ("system", "Be brief."), ("user", f"{note} {request}")
        rows.append({"prompt": [{"role": role, "content": text} for role, text in turns]})
    write_lines(path, rows)


class _Transformers:
    """Rows sorted by length, in batches that are padded on the left."""

    def __init__(self, folder: Path, batch_tokens: int = _BATCH_TOKENS) -> None:
        import torch
        from transformers import AutoModelForCausalLM, AutoTokenizer

        torch.set_grad_enabled(False)
        self._batch_tokens = batch_tokens
        self._tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
        self._model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)

    def score(self, conversations: list[Any]) -> None:
        for batch in self._batches(conversations, add_generation_prompt=False):
            self._model(**batch, labels=batch.input_ids, use_cache=False)

    def answer(self, prompts: list[Any], tokens: int) -> None:
        for batch in self._batches(prompts, add_generation_prompt=True):
            self._model.generate(**batch, max_new_tokens=tokens, do_sample=False)

    def _batches(self, conversations: list[Any], **settings: bool) -> Iterator[Any]:
        rows = self._tokenizer.apply_chat_template(conversations, return_dict=False, **settings)
        batches: list[list[Any]] = [[]]
        for ids in sorted(rows, key=len):
            if batches[-1] and (len(batches[-1]) + 1) * len(ids) > self._batch_tokens:
                batches.append([])
            batches[-1].append(ids)
        return (self._tokenizer.pad({"input_ids": one}, return_tensors="pt") for one in batches)


def _eval(work: Work, data: Path, *flags: str) -> Cost:
    model = work.input(first_layers, _LAYERS)
    return work.yeto("eval", model, "--no-compare", f"--data={data}", *flags)


def answer_all(model: Path, data: Path, tokens: int, batch_tokens: int = _BATCH_TOKENS) -> None:
    _Transformers(model, batch_tokens).answer([row["prompt"] for row in read_lines(data)], tokens)


@case(32, 128, limit=1.0, unit="x Transformers' batched generate")
def eval(work: Work, count: int) -> Costs:  # noqa: A001
    data = work.input(mixed_prompts, count, suffix=".jsonl")
    ours = _eval(work, data, f"--max-new-tokens={_NEW_TOKENS}")
    return ours, work.python(answer_all, work.input(first_layers, _LAYERS), data, _NEW_TOKENS)


@case(500, limit=0.8, unit="x Transformers' batched generate")
def generate(work: Work, count: int) -> Costs:
    model = work.input(first_layers, _ALL_LAYERS)
    data = work.input(mixed_requests, count, suffix=".jsonl")
    flags = f"--data={data}", "--out=answers.jsonl", f"--max-new-tokens={_JOB_NEW_TOKENS}"
    ours = work.yeto("generate", model, *flags)
    return ours, work.python(answer_all, model, data, _JOB_NEW_TOKENS, _JOB_BATCH_TOKENS)


def score(model: Path, data: Path) -> None:
    _Transformers(model).score([row["messages"] for row in read_lines(data)])


@case(20, 200)
def eval_loss(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    ours = _eval(work, data, "--loss-only")
    return ours, work.python(score, work.input(first_layers, _LAYERS), data)


def score_and_answer_some(model: Path, data: Path) -> None:
    rows = [row["messages"] for row in islice(read_lines(data), _ASKED_ROWS)]
    library = _Transformers(model)
    library.score(rows)
    library.answer([messages[:-1] for messages in rows], _ASKED_TOKENS)


@case(2_000, 20_000)
def eval_val_rows(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    ours = _eval(work, data, f"--val-rows={_ASKED_ROWS}", f"--max-new-tokens={_ASKED_TOKENS}")
    return ours, work.python(score_and_answer_some, work.input(first_layers, _LAYERS), data)


def answer_message(model: Path, tokens: int) -> None:
    _Transformers(model).answer([[{"role": "user", "content": _MESSAGE}]], tokens)


@case(100, 400)
def chat(work: Work, tokens: int) -> Costs:
    model = work.input(first_layers, _LAYERS)
    words = os.environ["YETO_BIN"], "chat", model, f"--max-new-tokens={tokens}"
    ours = work.command("sh", "-c", f'echo "{_MESSAGE}" | "$@"', "sh", *words)
    return ours, work.python(answer_message, model, tokens)
