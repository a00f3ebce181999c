# SPDX-License-Identifier: Apache-2.0
"""`yeto generate` and `yeto.generate`, against plain Transformers and PEFT."""

import csv
import datetime
import json
import os
import resource
import shutil
import signal
import subprocess
import time
import tracemalloc
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from shared.models.chat_fixtures import make_model, talk
from shared.models.family_fixtures import open_published
from shared.models.published import train
from shared.models.vision_fixtures import make_vision_model, whole_processor
from shared.models.vision_results import PICTURES, chat, write_rows
from shared.runs.islands import islands
from transformers import AutoModelForCausalLM, AutoTokenizer

import yeto
from yeto.api.command import program
from yeto.errors import YetoError
from yeto.inference import generate
from yeto.inference.answer_files import Table, write_table
from yeto.inference.asked_rows import AskedRows
from yeto.inference.models import Models
from yeto.inference.partial_file import open_partial
from yeto.inference.request import Request
from yeto.inference.rows import read_rows
from yeto.rl.ports import Generation

__all__ = ["islands"]  # a fixture

slow = pytest.mark.slow(reason="starts more engines")
TOKENS = 6
DIRECT = {"template_arg": {"enable_thinking": False}}
TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = dict(hidden_size=64, head_dim=32, max_position_embeddings=2000)
    return make_model(tmp_path_factory.mktemp("base"), "qwen", initializer_range=0.2, **sizes)


@pytest.fixture(scope="module")
def adapter(base, tmp_path_factory):
    folder = tmp_path_factory.mktemp("adapter")
    torch.manual_seed(1)
    config = LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)
    get_peft_model(AutoModelForCausalLM.from_pretrained(base), config).save_pretrained(folder)
    return folder


def peft_answers(base, adapter, prompts, **template_args):
    """The text of each answer, and whether it was cut."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter)
    for prompt in prompts:
        if is_chat := not isinstance(prompt, str):
            prompt = tokenizer.apply_chat_template(
                prompt, add_generation_prompt=True, tokenize=False, **template_args
            )
        inputs = tokenizer(prompt, return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=TOKENS, do_sample=False)[0].tolist()
        is_cut = ids[-1] != tokenizer.eos_token_id
        text = tokenizer.decode(ids[inputs.input_ids.shape[1] : None if is_cut else -1])
        yield text.strip() if is_chat else text, is_cut


def command(result, data, out, *flags):
    words = "generate", result, "--data", data, "--out", out, *flags
    return [program(), *map(str, words)]


def run(*words, code=0, **options):
    done = subprocess.run(command(*words), capture_output=True, text=True, timeout=900, **options)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def write_csv(path, *rows):
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(rows)
    return path


def read_lines(path):
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def request_of(result, data, *flags, **own):
    request = Request("generate", list(flags), str(result), "table", "cpu", "hf", 1000)
    own = dict(column="generated", out=str(Path(data).with_name("out.jsonl"))) | own
    return replace(request, data=str(data), **own)


def prompts_of(request, scratch):
    rows = AskedRows(Models(request, scratch))
    rows.read()
    return [one.prompt.content for _, one in sorted(rows.unanswered(), key=lambda one: one[0])]


class Script:
    """In place of an engine. It answers with `text`, or else with the end of the prompt."""

    concurrency, context, text, calls, fails_at = 4, 2000, None, 0, None

    def __init__(self, models, *_):
        self.pool, self.sides, self._chat = self, models.sides, models.chat

    async def activate(self, side): ...

    async def close(self): ...

    async def generate(self, prompt, sampling):
        if Script.calls == Script.fails_at:
            raise YetoError("E_UNREACHABLE", "the engine died")
        Script.calls += 1
        text = Script.text or self._chat.decode(prompt).split()[-2]
        text = json.dumps(self._chat.decode(prompt)[-22:]) if sampling.schema else text
        ids = [*self._chat.encode(text), sampling.stop_ids[0]]
        return Generation(ids, [0.0] * len(ids), [], "stop")


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(generate, "Serving", Script)
    for name, value in dict(text=None, calls=0, fails_at=None).items():
        monkeypatch.setattr(Script, name, value)
    return Script


def test_a_table_without_labels_gets_the_answers_of_peft(base, adapter, tmp_path):
    texts = ["my card, please", 'a "long"\nstory ' * 9, "", "où est ma carte", "my card, please"]
    rows = [(f"00{number}", text) for number, text in enumerate(texts)]
    data, out = write_csv(tmp_path / "new.csv", ("id", "message"), *rows), tmp_path / "out.csv"
    done = run(
        adapter, data, out, "--system-prompt=Sort it.", f"--max-new-tokens={TOKENS}", "--json"
    )

    with out.open(newline="") as file:
        found = list(csv.DictReader(file))
    assert [(row["id"], row["message"]) for row in found] == rows
    empty = found.pop(2)
    assert empty["generated"] == "" and "`message` is empty" in empty["generated_error"]
    system = {"role": "system", "content": "Sort it."}
    wanted = list(peft_answers(base, adapter, ([system, *talk(one)] for one in texts if one)))
    assert [(row["generated"], row["generated_cut"] == "true") for row in found] == wanted
    report = json.loads(done.stdout)
    assert (report["rows"], report["failed_rows"]) == (5, 1)
    assert report["cut_answers"] == sum(cut for _, cut in wanted) > 0
    assert "answered 4 of 4" in done.stderr
    assert not list(tmp_path.glob("*out.csv.*"))


CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "add", "arguments": {"a": 1}}}]}
TURNS = [{"from": "human", "value": "q"}, {"from": "gpt", "value": "a"}]
PAIR = {"chosen": "yes", "rejected": "no"}


@pytest.mark.parametrize(
    ("row", "unanswered", "flags"),
    [
        ({"messages": talk("a", "b", "c", "d")}, {"messages": talk("a", "b", "c")}, ""),
        ({"conversations": TURNS, "system": "s"}, {"conversations": TURNS[:1]}, ""),
        ({"messages": [*talk("q"), CALL], "tools": [TOOL]}, {"messages": talk("q")}, ""),
        ({"instruction": "Say", "input": "it", "output": "it"}, {"output": None}, ""),
        ({"question": "q", "history": [["a", "b"]], "answer": "c"}, {"answer": None}, ""),
        ({"prompt": "2+2=", "completion": "4"}, {"completion": None}, ""),
        ({"prompt": "Why?", "completion": "So."}, {"completion": None}, "--system-prompt=s"),
        ({"prompt": "Why?", "completion": "So."}, {"completion": None}, "--prompt-format=text"),
        ({"prompt": talk("q"), **PAIR}, dict.fromkeys(PAIR), ""),
        ({"id": 7, "title": "A title", "text": "its text", "label": "a"}, {"label": None}, ""),
        ({"id": 7, "sentence": "it was good", "sentiment": "pos"}, {"sentiment": None}, ""),
        ({"Q": "q", "A": "a"}, {"A": None}, "--data-columns=instruction=Q,output=A"),
        ({"q": "Why?", "a": "So."}, {"a": None}, "#prompt=Q: {q}%0A,completion={a}"),
    ],
)  # fmt: skip
def test_a_row_is_asked_as_in_an_evaluation_also_without_its_answer(
    base, tmp_path, row, unanswered, flags
):
    data, options = tmp_path / "rows.jsonl", flags * flags.startswith("#")
    request = request_of(base, data, *[flags] * flags.startswith("--"))
    request = replace(request, data=f"{data}{options}")
    write_rows(data, [row])
    (question,) = read_rows(Models(replace(request, data_kind="auto"), tmp_path)).questions
    assert prompts_of(request, tmp_path) == [question.prompt.content]
    write_rows(data, [{key: one for key, one in (row | unanswered).items() if one is not None}])
    assert prompts_of(request, tmp_path) == [question.prompt.content]


def test_the_form_and_the_columns_of_training_are_inherited(adapter, tmp_path):
    result = shutil.copytree(adapter, tmp_path / "result")
    recipe = {"data_columns": ["prompt=short,completion=class"]}
    manifest = {"recipe": recipe, "data": [{"prompt_format": "text"}]}
    (result / "yeto_manifest.json").write_text(json.dumps(manifest))
    data = write_rows(tmp_path / "rows.jsonl", [{"short": "Why?", "text": "a much longer one"}])
    assert prompts_of(request_of(result, data), tmp_path) == ["Why?"]
    given = request_of(result, data, "--data-columns=prompt=text")
    assert prompts_of(given, tmp_path) == ["a much longer one"]


def test_a_row_that_cannot_be_asked_keeps_its_place(base, tmp_path, script):
    data = tmp_path / "rows.jsonl"
    long, last = json.dumps({"prompt": "x " * 999}), '{"prompt":"last","price":1.10}'
    data.write_text("\n".join(['{"prompt": "first"}', "{torn", long, '{"id": 4}', last]))
    with pytest.raises(YetoError, match="3 of 5 rows cannot be asked"):
        generate.run(request_of(base, data), tmp_path)
    assert [path.name for path in tmp_path.glob("*.json*")] == ["rows.jsonl"]

    generate.run(request_of(base, data, "--max-dropped=100"), tmp_path)
    rows = read_lines(tmp_path / "out.jsonl")
    assert [row["generated"] for row in rows] == ["first", None, None, None, "last"]
    for number, why in (2, ""), (3, "the prompt has more than 1,000"), (4, "the row has no prompt"):
        assert rows[number - 1]["generated_error"].startswith(f"{data}:{number}: {why}")
    assert last[:-1] in (tmp_path / "out.jsonl").read_text()


def test_reasoning_and_calls_get_their_own_columns(base, tmp_path, script):
    call = {"name": "add", "arguments": {"a": 1}}
    script.text = f"<think>\nhm\n</think>\n\nSure.\n<tool_call>\n{json.dumps(call)}\n</tool_call>"
    row = {"messages": talk("q"), "tools": [TOOL]}
    generate.run(request_of(base, write_rows(tmp_path / "rows.jsonl", [row]), column="a"), tmp_path)
    new = {"a": "Sure.", "a_cut": False, "a_reasoning": "hm", "a_tool_calls": [call]}
    assert read_lines(tmp_path / "out.jsonl") == [row | new]


@pytest.mark.parametrize(
    ("text", "reasoning", "before"),
    [
        ("<think>\nhm\n</think>\n\nProse.", "hm", "<think>\nhm\n</think>\n\n"),
        ("Prose.", None, "assistant\n"),
    ],
)
def test_a_schema_binds_only_what_follows_the_reasoning(
    base, tmp_path, script, text, reasoning, before
):
    script.text = text
    (schema := tmp_path / "schema.json").write_text('{"type": "string"}')
    data = numbered(tmp_path / "rows.jsonl", 1)
    generate.run(request_of(base, data, schema=str(schema), given="schema"), tmp_path)
    (row,) = read_lines(tmp_path / "out.jsonl")
    assert json.loads(row["generated"]).endswith(before)
    assert row.get("generated_reasoning") == reasoning


def test_an_answer_ends_before_a_stop_string(base, tmp_path, script):
    script.text = "4\nQ: next"
    data = numbered(tmp_path / "rows.jsonl", 1)
    generate.run(request_of(base, data, r"--rollout-stop=\nQ:"), tmp_path)
    (row,) = read_lines(tmp_path / "out.jsonl")
    assert (row["generated"], row["generated_cut"]) == ("4", False)


def numbered(path, count):
    rows = ({"prompt": "pad " * (number % 7) + f"n{number}"} for number in range(count))
    return write_rows(path, rows)


def interrupt(request, script, scratch, after):
    script.fails_at = script.calls + after
    with pytest.raises(YetoError, match="the engine died"):
        generate.run(request, scratch)
    script.fails_at = None
    assert not Path(request.out).exists()
    return Path(f"{request.out}.partial")


def test_the_same_command_continues_after_a_torn_line(base, tmp_path, script):
    request = request_of(base, numbered(tmp_path / "rows.jsonl", 40))
    partial = interrupt(request, script, tmp_path, after=20)
    os.truncate(partial, partial.stat().st_size - 9)
    kept = partial.read_bytes().count(b"\n") - 1
    kept += len(read_lines_after(interrupt(request, script, tmp_path, after=10), kept + 2))
    script.calls = 0
    generate.run(request, tmp_path)
    assert 0 < script.calls == 40 - kept < 20
    answers = [row["generated"] for row in read_lines(Path(request.out))]
    assert answers == [f"n{number}" for number in range(40)]
    assert not partial.exists()


def read_lines_after(path, count):
    return [json.loads(line) for line in path.read_bytes().splitlines()[count:]]


def test_answers_of_another_job_are_not_continued(base, adapter, tmp_path, script):
    data, result = numbered(tmp_path / "rows.jsonl", 20), shutil.copytree(adapter, tmp_path / "a")
    request = request_of(result, data)
    partial = interrupt(request, script, tmp_path, after=10)
    before = partial.read_bytes()
    (schema := tmp_path / "schema.json").write_text('{"type": "object"}')

    def refuse(changed, what):
        with pytest.raises(YetoError, match=f"changed: {what}$"):
            generate.run(changed, tmp_path)
        assert partial.read_bytes() == before

    refuse(replace(request, temperature=1.0), "--temperature")
    refuse(replace(request, max_new_tokens=9), "--max-new-tokens")
    refuse(replace(request, schema=str(schema), given="schema"), "--schema")
    refuse(request_of(result, data, "--system-prompt=s"), "the prompts")
    refuse(request_of(base, data), "the model")
    data.write_text(data.read_text().replace('"n7"', '"n7", "id": 1'))
    refuse(request, "the data")
    numbered(data, 20)
    weights = result / "adapter_model.safetensors"
    weights.write_bytes(weights.read_bytes()[:-4] + bytes(4))
    refuse(request, "the model")


def test_no_file_or_column_of_the_user_is_overwritten(base, tmp_path, script):
    request = request_of(base, numbered(tmp_path / "rows.jsonl", 9))
    for path, why in (Path(request.out), "exists"), (Path(f"{request.out}.partial"), "in the way"):
        path.write_text("mine")
        with pytest.raises(YetoError, match=why):
            generate.run(request, tmp_path)
        assert path.read_text() == "mine"
        path.unlink()
    with open_partial(Path(f"{request.out}.partial")), pytest.raises(YetoError, match="another"):
        generate.run(request, tmp_path)
    with pytest.raises(YetoError, match="a column `prompt` already"):
        generate.run(replace(request, column="prompt"), tmp_path)
    interrupt(request, script, tmp_path, after=5)
    Path(request.out).write_text("mine")
    with pytest.raises(YetoError, match="exists"):
        generate.run(request, tmp_path)
    assert Path(request.out).read_text() == "mine"


@pytest.mark.parametrize(
    ("flags", "own", "why"),
    [
        ([], {"samples": 2}, "need --temperature"),
        ([], {"out": "answers.xlsx"}, "no known format"),
        ([], {"out": "missing/answers.csv"}, "directory does not exist"),
        ([], {"schema": "missing.json", "given": "schema"}, "--schema: No such file"),
        (["--data-columns=input=contxt"], {}, "no row has the column `contxt`"),
        (["--data-columns=input=prompt."], {}, "no row has the column `prompt.`"),
    ],
)
def test_a_mistake_is_refused_before_the_model_loads(base, tmp_path, script, flags, own, why):
    with pytest.raises(YetoError, match=why):
        generate.run(request_of(base, numbered(tmp_path / "r.jsonl", 2), *flags, **own), tmp_path)
    assert not script.calls


def test_no_other_column_is_asked_in_place_of_the_text(base, tmp_path):
    def asked(rows, *flags):
        data = write_csv(tmp_path / "rows.csv", *rows)
        return "".join(prompts_of(request_of(base, data, *flags), tmp_path))

    gaps = [("id", "message"), (71, "my box"), (72, ""), (73, ""), (74, "it crashes")]
    for flags in [], ["--data-columns=prompt=message"]:
        with pytest.raises(YetoError, match="2 of 4 rows cannot be asked"):
            asked(gaps, *flags)
    with pytest.raises(YetoError, match="2 of 2 rows cannot be asked"):
        asked([("note", "message"), ("a b", ""), ("c d", "")], "--data-columns=prompt=message")
    assert "Refund" in asked([("id", "message"), (71, "Refund"), (72, "Password")])
    two = [("id", "message", "agent_note"), (71, "my box", "has asked about it before")]
    with pytest.raises(YetoError, match="may be the prompt"):
        asked(two)
    assert "my box" in asked(two, "--data-columns=prompt=message")


def test_the_first_row_of_a_table_is_not_taken_for_its_header(base, tmp_path):
    data = write_csv(tmp_path / "rows.csv", ["What did you buy?"], ["a hat and a coat"])
    with pytest.raises(YetoError, match="looks like a row"):
        prompts_of(request_of(base, data), tmp_path)
    named = request_of(base, data, "--data-columns=prompt=What did you buy?")
    assert len(prompts_of(named, tmp_path)) == 1


def test_each_format_keeps_the_cells(tmp_path):
    own = [{"a": 1, "b": 'x,"y"\n\té'}, {"b": 2, "c": {}, "d": [{"e": 1}]}, {}] * 300 + [{"a": 0.5}]
    new = {"new": ["u", "v"]}
    table = Table(lambda: ((json.dumps(row), new) for row in own), [*"abcd"], ["new"], "rows.jsonl")
    for suffix in "jsonl json tsv parquet".split():
        write_table(table, tmp_path / f"out.{suffix}")
    rows = [row | new for row in own]
    assert (
        read_lines(tmp_path / "out.jsonl")
        == json.loads((tmp_path / "out.json").read_text())
        == rows
    )
    with (tmp_path / "out.tsv").open(newline="") as file:
        cells = list(csv.reader(file, delimiter="\t"))
    assert cells[:2] == [[*"abcd", "new"], ["1", own[0]["b"], "", "", '["u", "v"]']]
    found = pq.read_table(tmp_path / "out.parquet").to_pylist()
    assert found[1] == {"a": None, "b": "2", "c": "{}", "d": [{"e": 1}]} | new
    assert (len(found), len(cells), found[-1]["a"]) == (901, 902, 0.5)


def test_parquet_keeps_the_types_that_json_lacks(base, tmp_path, script):
    columns = {"text": ["a b", "c d", "e f"], "day": [datetime.date(2020, 1, 2)] * 3}
    table = pa.table(columns | {"raw": [b"\0"] * 3, "small": pa.array([1, 2, 3], pa.int8())})
    pq.write_table(table, data := tmp_path / "rows.parquet")
    out = tmp_path / "out.parquet"
    generate.run(request_of(base, data, "--max-rows=2", out=str(out)), tmp_path)
    assert pq.read_table(out).select(table.column_names) == table[:2]
    assert pq.read_table(out)["generated"].to_pylist() == ["b", "d"]


@pytest.mark.slow(reason="reads 3,300 rows with traced allocations")
def test_memory_does_not_follow_the_number_of_rows(base, tmp_path, script):
    peaks = []
    for count in 10, 300, 3000:
        data = write_rows(tmp_path / "rows.jsonl", [{"prompt": "q", "note": "x" * 2000}] * count)
        tracemalloc.start()
        generate.run(request_of(base, data, out=str(tmp_path / f"{count}.csv")), tmp_path)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert script.calls == 3310
    assert peaks[2] < peaks[1] + 100_000, peaks


@slow
def test_signals_and_a_full_disk_change_no_sample(adapter, tmp_path):
    data, out = numbered(tmp_path / "rows.jsonl", 150), tmp_path / "out.jsonl"
    flags = "-n", 2, "--temperature=1", "--max-new-tokens=24", "--rollout-concurrency=4"
    run(adapter, data, tmp_path / "whole.jsonl", *flags)
    partial = tmp_path / "out.jsonl.partial"

    def small_files():
        resource.setrlimit(resource.RLIMIT_FSIZE, (12_000, 12_000))

    done = run(adapter, data, out, *flags, code=1, preexec_fn=small_files)
    assert "File too large" in done.stderr and "the same command continues" in done.stderr
    for number in signal.SIGINT, signal.SIGKILL:
        size = partial.stat().st_size
        with subprocess.Popen(command(adapter, data, out, *flags)) as process:
            while partial.stat().st_size < size + 2000 and process.poll() is None:
                time.sleep(0.01)  # Polls, since only the file shows that more rows are saved.
            process.send_signal(number)
        assert process.returncode in (130, -signal.SIGKILL)
    report = json.loads(run(adapter, data, out, *flags, "--json").stdout)
    assert 0 < report["resumed_rows"] < 150
    assert out.read_text() == (tmp_path / "whole.jsonl").read_text()
    assert all(len(set(row["generated"])) == 2 for row in read_lines(out)[:3])


class Order(pydantic.BaseModel, extra="forbid"):
    urgent: bool


@slow
def test_python_takes_strings_rows_and_a_schema(base, adapter, tmp_path):
    texts = ["2+2=", "The sky is"]
    rows = yeto.generate(adapter, texts, max_new_tokens=TOKENS, prompt_format="text")
    assert [row["prompt"] for row in rows] == texts
    answers = [(row["generated"], row["generated_cut"]) for row in rows]
    assert answers == list(peft_answers(base, adapter, texts))
    assert not list(Path(yeto.home(), "answers").iterdir())

    out, data = tmp_path / "out.jsonl", [{"id": 1, "question": "Now?"}]
    report = yeto.generate(adapter, data, out, schema=Order, n=3, temperature=1, **DIRECT)
    (row,) = read_lines(out)
    assert (report["cut_answers"], row["id"]) == (0, 1)
    assert len([Order.model_validate_json(text) for text in row["generated"]]) == 3


def test_python_explains_a_wrong_schema(adapter):
    with pytest.raises(YetoError, match="is not a valid JSON schema"):
        yeto.generate(adapter, ["q"], schema={"type": "text"})


@slow
def test_a_trained_classifier_labels_as_it_is_evaluated(base, islands, tmp_path):
    rows = [(f"order number {n}", "ab"[n % 2]) for n in range(4)]
    data = write_csv(tmp_path / "rows.csv", ("sentence", "label"), *rows)
    train(islands, base, data, "--system-prompt=Sort it.", "--max-steps=1")
    new = write_csv(tmp_path / "new.csv", ("id", "sentence"), (1, "order number 9"))
    result = islands.folder / "out"
    (row,) = yeto.generate(result, new, max_new_tokens=TOKENS)
    prompt = [{"role": "system", "content": "Sort it."}, *talk("order number 9")]
    (wanted,) = peft_answers(base, result, [prompt], enable_thinking=False)  # As launch chose.
    assert (row["generated"], row["generated_cut"]) == wanted


@slow
def test_images_are_seen_as_transformers_sees_them(tmp_path):
    folder = make_vision_model(tmp_path / "base", "qwen2_5_vl", initializer_range=0.2)
    rows = [{"question": "What?", "image": picture} for picture in PICTURES]
    found = yeto.generate(folder, rows, max_new_tokens=TOKENS)
    processor, model = whole_processor(folder), open_published(folder)
    tokenizer = processor.tokenizer
    text = tokenizer.apply_chat_template(chat(1)[:1], tokenize=False, add_generation_prompt=True)
    for row, picture in zip(found, PICTURES, strict=True):
        inputs = processor(text=[text], images=[picture], return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=TOKENS, do_sample=False)
        assert row["generated"] == tokenizer.decode(ids[0, inputs.input_ids.shape[1] :]).strip()
    assert found[0]["generated"] != found[1]["generated"]
