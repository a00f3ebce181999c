# SPDX-License-Identifier: Apache-2.0
"""Commands and calls that read a language model's rows, with the tokenizer of the demo's model."""

import csv
import json
import random
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import Path

from shared.engine_envs import install

from bench.everyday import inputs
from bench.everyday.harness import Cost, Costs, Work, case
from bench.everyday.inputs import Row, chats, conversation, read_lines, write_lines
from scripts import demo_model

_BATCH_ROWS = 1000
_ISLAND = "--gpu=local:1xcpu"


def _run(work: Work, data: Path, *words: str) -> Cost:
    return work.yeto(*words, f"--model={demo_model.fetch()}", f"--data={data}")


def _rows(data: Path) -> Iterator[Row]:
    if data.suffix == ".csv":
        with open(data, newline="") as file:
            yield from (conversation(*row.values()) for row in csv.DictReader(file))
    elif data.suffix == ".parquet":
        from pyarrow.parquet import ParquetFile

        for batch in ParquetFile(data).iter_batches(_BATCH_ROWS):
            yield from batch.to_pylist()
    else:
        for path in sorted(data.iterdir()) if data.is_dir() else [data]:
            yield from read_lines(path)


def _tokenize(rows: Iterable[Row]) -> None:
    from jinja2.sandbox import ImmutableSandboxedEnvironment
    from tokenizers import Tokenizer

    model = demo_model.fetch()
    source = json.loads((model / "tokenizer_config.json").read_text())["chat_template"]
    template = ImmutableSandboxedEnvironment().from_string(source)
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    texts = map(template.render, rows)
    while batch := list(islice(texts, _BATCH_ROWS)):
        tokenizer.encode_batch(batch)


def tokenize_all(data: Path) -> None:
    _tokenize(_rows(data))


def _check(work: Work, count: int, suffix: str) -> Costs:
    data = work.input(chats, count, suffix=suffix)
    return _run(work, data, "data", "check"), work.python(tokenize_all, data)


@case(2_000, 20_000)
def check_jsonl(work: Work, count: int) -> Costs:
    return _check(work, count, ".jsonl")


@case(2_000, 20_000)
def check_csv(work: Work, count: int) -> Costs:
    return _check(work, count, ".csv")


@case(2_000, 20_000)
def check_parquet(work: Work, count: int) -> Costs:
    return _check(work, count, ".parquet")


@case(2_000, 20_000)
def check_single_files(work: Work, count: int) -> Costs:
    return _check(work, count, "")


@case(2_000, 20_000, limit=1.1, unit="x the check without it")
def one_long_row(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    without = _run(work, data, "data", "check")
    work.forget_caches()
    longer = Path(shutil.copy(data, work.folder))
    with open(longer, "a") as file:
        row = conversation(inputs.sentence(random.Random(0), 9000), "That is a long question.")
        print(json.dumps(row), file=file)
    return _run(work, longer, "data", "check"), without


@case(2_000, 20_000)
def cached_stats(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    _run(work, data, "data", "build")
    return _run(work, data, "data", "stats"), None


def tokenize_last(data: Path, count: int) -> None:
    _tokenize(islice(read_lines(data), count - 1, None))


@case(2_000, 20_000)
def preview_row(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    ours = _run(work, data, "data", "preview", f"--row={count}")
    return ours, work.python(tokenize_last, data, count)


@case(200_000, limit=1.3, unit="x a tenth of the rows")
def shape_data(work: Work, count: int) -> Costs:
    def shape(rows: int) -> Cost:
        data = work.input(chats, rows, suffix=".jsonl")
        return _run(work, data, "shape", "--offline", "--gpu=aws:1xl4")

    tenth = shape(count // 10)
    work.forget_caches()
    return shape(count), tenth


def prepare_with_transformers(data: Path, column: str) -> None:
    """What a training script does before it loads the weights."""
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

    folder = demo_model.fetch()
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder))
        get_peft_model(model, LoraConfig(r=16, target_modules="all-linear"))
    tokenizer, rows = AutoTokenizer.from_pretrained(folder), read_lines(data)
    while batch := [row[column] for row in islice(rows, _BATCH_ROWS)]:
        tokenizer.apply_chat_template(batch)


@case(2_000, 20_000)
def dry_run(work: Work, count: int) -> Costs:
    data = work.input(chats, count, suffix=".jsonl")
    ours = _run(work, data, "launch", _ISLAND, "--dry-run")
    return ours, work.python(prepare_with_transformers, data, "messages")


def sums(path: Path, count: int) -> None:
    def row(number: int, story: str) -> Row:
        prompt = [{"role": "user", "content": f"{story} What is {number} + 17?"}]
        return {"prompt": prompt, "answer": str(number + 17)}

    write_lines(path, (row(n, story) for n, (_, story) in enumerate(inputs.exchanges(count))))


@case(2_000, 20_000)
def rl_dry_run(work: Work, count: int) -> Costs:
    data = work.input(sums, count, suffix=".jsonl")
    flags = "--training-mode=rl", "--reward-function=math", "--dry-run"
    ours = _run(work, data, "launch", _ISLAND, *flags)
    return ours, work.python(prepare_with_transformers, data, "prompt")


def launch_one_step(model: Path, data: Path) -> None:
    import yeto

    yeto.launch(gpu="local:1xcpu", model=model, data=data, max_steps=1, batch_examples=8).wait()


def train_one_step(model: Path, data: Path) -> None:
    import torch
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, AutoTokenizer

    base = AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)
    adapted = get_peft_model(base, LoraConfig(r=16, target_modules="all-linear"))
    rows = [row["messages"] for row in read_lines(data)]
    tokenizer = AutoTokenizer.from_pretrained(model)
    batch = tokenizer.apply_chat_template(rows[:8], padding=True, return_tensors="pt")
    adapted(**batch, labels=batch["input_ids"]).loss.backward()
    torch.optim.AdamW(adapted.parameters()).step()
    adapted.save_pretrained("adapter")


@case(2_000, 20_000)
def cached_launch(work: Work, count: int) -> Costs:
    model, data = work.input(inputs.first_layers, 4), work.input(chats, count, suffix=".jsonl")
    work.yeto("data", "build", f"--model={model}", f"--data={data}")
    return work.python(launch_one_step, model, data), work.python(train_one_step, model, data)


def save_list(count: int, with_yeto: bool) -> Callable[[], object]:
    from yeto.api.rows import as_sources

    rows = inputs.conversations(count)
    return lambda: as_sources("data", rows) if with_yeto else write_lines(Path("rows.jsonl"), rows)


@case(20_000, 200_000)
def list_rows(work: Work, count: int) -> Costs:
    return work.python(save_list, count, True), work.python(save_list, count, False)


def save_dataset(packages: Path, count: int, with_yeto: bool) -> Callable[[], object]:
    sys.path.append(str(packages))
    from datasets import Dataset

    from yeto.api.rows import as_sources

    rows = Dataset.from_list(inputs.conversations(count))
    return lambda: as_sources("data", rows) if with_yeto else rows.to_parquet("rows.parquet")


@case(20_000, 200_000)
def dataset_rows(work: Work, count: int) -> Costs:
    packages = install("datasets")
    ours = work.python(save_dataset, packages, count, True)
    return ours, work.python(save_dataset, packages, count, False)


def import_api() -> None:
    from yeto import launch  # noqa: F401


@case(1)
def import_yeto(work: Work, _: int) -> Costs:
    return work.python(import_api), None
