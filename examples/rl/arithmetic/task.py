# SPDX-License-Identifier: Apache-2.0
"""Multiplication by repeated addition: an untrained model, its data, and the held-out accuracy.

    python task.py make FOLDER [--tools]
    python task.py score FOLDER MODEL [ADAPTER ...]

It uses Transformers and PEFT alone. README.md describes the task.
"""

import argparse
import itertools
import json
import random
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

Messages = list[dict[str, Any]]
HELD_OUT = 200
TOTALS = range(100, 870)
STEPS = range(2, 10)
# How often a demonstration makes each mistake. About a third of them have none.
LOST_TEN, LOST_HUNDRED, WRONG_ARGUMENT = 0.08, 0.6, 0.13
CALL_TOKENS = ['<tool_call>{"name": "add", "arguments": {"a": ', ', "b": ', "}}</tool_call>"]
TEMPLATE = (
    "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}{{ m.content or '' }}"
    "{% for call in m.tool_calls or [] %}"
    "<tool_call>{{ {'name': call.function.name, 'arguments': call.function.arguments} | tojson }}"
    "</tool_call>{% endfor %}<end>{% endgeneration %}{% else %}{{ m.content }}={% endif %}"
    "{% endfor %}"
)


def expression(total: int, step: int, count: int) -> str:
    return f"{total}+{step}*{count:02}" if count else str(total)


def written_out(total: int, step: int, count: int, mistakes: random.Random | None) -> Messages:
    steps = []
    for left in reversed(range(count)):
        total += step
        if mistakes and total % 100 < step:
            total -= 100 * (mistakes.random() < LOST_HUNDRED)
        elif mistakes and total % 10 < step:
            total -= 10 * (mistakes.random() < LOST_TEN)
        steps.append(expression(total, step, left))
    return [{"role": "assistant", "content": "=".join(steps)}]


def with_tool(total: int, step: int, count: int, mistakes: random.Random | None) -> Messages:
    messages: Messages = []
    for left in range(count, 0, -1):
        added = 0 if mistakes and mistakes.random() < WRONG_ARGUMENT else step
        function = {"name": "add", "arguments": {"a": total, "b": added}}
        calls = [{"type": "function", "function": function}]
        text = expression(total, step, left)
        messages.append({"role": "assistant", "content": text, "tool_calls": calls})
        total += added
        messages.append({"role": "tool", "content": str(total)})
    return [*messages, {"role": "assistant", "content": str(total)}]


def make_model(folder: Path, call_tokens: list[str]) -> None:
    """A Llama with random weights, and a token for each ASCII character."""
    letters = [*map(chr, range(33, 127)), "Ġ", "Ċ"]  # The last two are space and line break.
    inner = Tokenizer(models.BPE({letter: i for i, letter in enumerate(letters)}, []))
    inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    inner.decoder = decoders.ByteLevel()
    inner.add_tokens(call_tokens)
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=inner, eos_token="<end>", pad_token="<pad>", chat_template=TEMPLATE
    )
    tokenizer.save_pretrained(folder)
    config = LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=64, intermediate_size=128, num_hidden_layers=2,
        num_attention_heads=4, rope_theta=100.0, attention_bias=True, initializer_range=0.08,
        bos_token_id=None, eos_token_id=tokenizer.eos_token_id, pad_token_id=tokenizer.pad_token_id,
    )  # fmt: skip
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained(folder)


def make(folder: Path, tools: bool = False) -> None:
    make_model(folder / "untrained", CALL_TOKENS)
    solve, counts = (with_tool, (6, 7, 8)) if tools else (written_out, (12, 13, 14))
    problems = list(itertools.product(TOTALS, STEPS, counts))
    chance = random.Random(0)
    chance.shuffle(problems)
    files: dict[str, list[Any]] = {"heldout": [], "solutions": [], "prompts": [], "sft": []}
    for index, (total, step, count) in enumerate(problems[: HELD_OUT + 10_000]):
        prompt = [{"role": "user", "content": expression(total, step, count)}]
        row = {"prompt": prompt, "answer": str(total + step * count)}
        if index < HELD_OUT:
            files["heldout"].append(row)
            files["solutions"].append(prompt + solve(total, step, count, None))
        elif index % 10 == 0:
            files["prompts"].append(row)
        else:
            files["sft"].append({"messages": prompt + solve(total, step, count, chance)})
    if not tools:
        # Without short problems, some seeds learn to continue a solution but never to begin one.
        for total, step, count in itertools.product(TOTALS, STEPS, (1, 2, 3)):
            prompt = [{"role": "user", "content": expression(total, step, count)}]
            files["sft"].append({"messages": prompt + solve(total, step, count, chance)})
        chance.shuffle(files["sft"])
    for name, rows in files.items():
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


@torch.no_grad()
def accuracy(model: Any, solutions: Any) -> float:
    """The mean probability of sampling a whole right solution. It has no sampling noise."""
    ids = solutions["input_ids"]
    logprobs = model(ids).logits[:, :-1].log_softmax(-1).gather(-1, ids[:, 1:, None])[..., 0]
    return float((logprobs * solutions["assistant_masks"][:, 1:]).sum(1).exp().mean())


def scores(folder: Path, base: Path, adapters: Iterable[Path]) -> Iterator[float]:
    """The held-out accuracy of the base model, and then of each adapter."""
    rows = [json.loads(line) for line in (folder / "solutions.jsonl").read_text().splitlines()]
    solutions = AutoTokenizer.from_pretrained(base).apply_chat_template(
        rows, padding=True, return_dict=True, return_tensors="pt", return_assistant_tokens_mask=True
    )
    model: Any = LlamaForCausalLM.from_pretrained(base, dtype=torch.float32)
    yield accuracy(model, solutions)
    for adapter in adapters:
        adapted = PeftModel.from_pretrained(model, adapter)
        yield accuracy(adapted, solutions)
        model = adapted.unload()


def main() -> None:
    parser = argparse.ArgumentParser(description="Multiplication by repeated addition.")
    commands = parser.add_subparsers(dest="command", required=True)
    maker = commands.add_parser("make", help="write the untrained model and the data")
    scorer = commands.add_parser("score", help="print held-out accuracies")
    for command in (maker, scorer):
        command.add_argument("folder", type=Path)
    maker.add_argument("--tools", action="store_true", help="each addition is a tool call")
    scorer.add_argument("models", type=Path, nargs="+", help="a model, and then its adapters")
    given = parser.parse_args()
    if given.command == "make":
        make(given.folder, given.tools)
    else:
        values = scores(given.folder, given.models[0], given.models[1:])
        for name, value in zip(given.models, values, strict=True):
            print(f"{value:.4f}  {name}")


if __name__ == "__main__":
    main()
