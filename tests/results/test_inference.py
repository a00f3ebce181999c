# SPDX-License-Identifier: Apache-2.0
"""`yeto chat` and `yeto eval`, against plain Transformers and PEFT."""

import json
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import astuple, replace
from functools import partial
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from shared import engine_envs
from shared.hub_server import hub
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.openai_server import completion, server
from transformers import AutoModelForCausalLM, AutoTokenizer

from yeto.api.command import program
from yeto.engines import hf_decoder
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.inference.chat import Conversation, reply_of
from yeto.inference.models import Models, fitting_answers
from yeto.inference.request import Request
from yeto.inference.rows import read_rows
from yeto.inference.scoring import answer_limits, is_match
from yeto.inference.server_rows import ServerReader
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import parse
from yeto.rl.ports import Sampling
from yeto.rl.rewards.conventions import answer_of
from yeto.rl.scoring.intervals import compare

__all__ = ["hub", "server"]

slow = pytest.mark.slow(reason="starts one more engine")
TALKS = [talk("hello", "one"), talk("tell \x1b[2J", "a longer one"), talk("a", "b", "and?", "c")]
PAIR = {"prompt": talk("q"), "chosen": talk("q", "yes")[1:], "rejected": talk("q", "no")[1:]}


def yeto(*words, text="", code=0, before=()):
    command = [*before, program(), *map(str, words)]
    done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=900)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout) if "--json" in words else done


def write(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def make_adapter(base, folder, **config):
    torch.manual_seed(1)
    config = dict(r=4, target_modules="all-linear", init_lora_weights=False) | config
    model = AutoModelForCausalLM.from_pretrained(base)
    get_peft_model(model, LoraConfig(**config)).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = dict(hidden_size=64, head_dim=32, intermediate_size=64, max_position_embeddings=9000)
    return make_model(tmp_path_factory.mktemp("base"), "smollm2", initializer_range=0.2, **sizes)


@pytest.fixture(scope="module")
def adapter(base, tmp_path_factory):
    return make_adapter(base, tmp_path_factory.mktemp("adapter"))


class Plain:
    """The same figures without Yeto."""

    def __init__(self, base, adapter):
        self.tokenizer = AutoTokenizer.from_pretrained(base)
        self.model = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), adapter)

    def sides(self):
        for name, context in (("base", self.model.disable_adapter), ("result", nullcontext)):
            with context(), torch.no_grad():
                yield name

    def prompt(self, messages):
        return self.tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids

    def generate(self, ids):
        new = self.model.generate(input_ids=torch.tensor([ids]), max_new_tokens=6, do_sample=False)
        return new[0, len(ids) :].tolist()

    def answer(self, messages):
        text = self.tokenizer.decode(self.generate(self.prompt(messages)))
        return text.removesuffix("<|im_end|>")

    def losses(self, talks):
        found = []
        for messages in talks:
            for turn in range(1, len(messages), 2):
                answer = self.tokenizer.encode(messages[turn]["content"] + "<|im_end|>")
                ids = torch.tensor([self.prompt(messages[:turn]) + answer])
                logprobs = self.model(ids).logits[0, -len(answer) - 1 : -1].log_softmax(-1)
                found.append(-logprobs[range(len(answer)), answer])
        return torch.cat(found)


def check_evaluation(plain, result, folder, *flags, before=()):
    data, out = write_rows(folder / "rows.jsonl", TALKS), folder / "answers.jsonl"
    flags += "--data", data, "--out", out, "--max-new-tokens=6", "--json"
    report = yeto("eval", result, *flags, before=before)
    records = [json.loads(line) for line in out.read_text().splitlines()]
    for side in plain.sides():
        loss = report["metrics"]["loss"][side]["value"]
        assert loss == pytest.approx(float(plain.losses(TALKS).mean()), abs=1e-4)
        answers = [one["answers"][side][0] for one in records]
        assert [one["text"] for one in answers] == [plain.answer(one[:-1]) for one in TALKS]
        assert report["cut_answers"][side] == sum(one["cut"] for one in answers) > 0
    assert abs(report["metrics"]["loss"]["difference"]["value"]) > 0.01
    assert [one["reference"] for one in records] == [one[-1]["content"] for one in TALKS]


def test_loss_and_answers_are_those_of_peft(base, adapter, tmp_path):
    check_evaluation(Plain(base, adapter), adapter, tmp_path)
    assert not list(Path(os.environ["YETO_HOME"]).glob("eval-*"))


@slow
@pytest.mark.parametrize("config", [{"use_dora": True}, {"alpha_pattern": {"v_proj": 32}}])
def test_an_adapter_that_engines_cannot_apply_is_merged(base, tmp_path, config):
    adapter = make_adapter(base, tmp_path / "adapter", **config)
    check_evaluation(Plain(base, adapter), adapter, tmp_path)


@slow
def test_a_temporary_merge_into_bf16_keeps_a_small_update(base, tmp_path):
    half = shutil.copytree(base, tmp_path / "half")
    AutoModelForCausalLM.from_pretrained(base).bfloat16().save_pretrained(half)
    adapter = make_adapter(half, tmp_path / "a", lora_alpha=0.01, alpha_pattern={"v_proj": 0.02})
    done = yeto("chat", adapter, "--dtype=bf16", "--max-new-tokens=1", text="hello\n")
    kept = re.search(r"rounding to bf16 keeps ([\d.]+)%", done.stderr)
    assert float(kept[1]) == pytest.approx(100, abs=10)


@slow
def test_a_merged_model_is_compared_with_its_base(base, adapter, tmp_path):
    yeto("merge", "--adapter", adapter, "--out", tmp_path / "merged")
    check_evaluation(Plain(base, adapter), tmp_path / "merged", tmp_path, "--base", base)


@slow
@pytest.mark.parametrize("engine", engine_envs.ENGINES)
def test_other_engines_agree(base, adapter, tmp_path, monkeypatch, engine):
    monkeypatch.delenv("TRITON_INTERPRET")
    flags = "--engine", engine, "--rollout-python", engine_envs.engine_python(engine)
    plain = Plain(base, adapter)
    check_evaluation(plain, adapter, tmp_path, *flags, before=engine_envs.LOOPBACK_ONLY)


@slow
def test_the_margin_of_a_pair_is_its_difference_of_log_probs(base, adapter, tmp_path):
    data, plain = write(tmp_path / "pairs.jsonl", PAIR), Plain(base, adapter)
    metrics = yeto("eval", adapter, "--data", data, "--loss-only", "--json")["metrics"]
    for side in plain.sides():
        good, bad = (float(plain.losses([talk("q", one)]).sum()) for one in ("yes", "no"))
        assert metrics["margin"][side]["value"] == pytest.approx(bad - good, abs=1e-4)
        assert metrics["chosen_wins"][side]["value"] == (good < bad)


@slow
def test_rewards_get_the_columns_and_their_failures_are_said(adapter, tmp_path):
    data = write(tmp_path / "r.jsonl", *({"messages": m, "n": n} for n, m in enumerate(TALKS)))
    (tmp_path / "mine.py").write_text("def f(sample): return 1 / sample.columns['n']\n")
    flags = "--data", data, "--max-new-tokens=2", f"--reward-function={tmp_path}/mine.py:f"
    text = " ".join(yeto("eval", adapter, *flags).stdout.split())
    assert "reward 2 0.750 [" in text and text.count("got no reward") == 2 and "exact" not in text
    assert "answers were cut at 2 tokens" in text and "␛[2J" in text and "\x1b" not in text
    write(data, {"messages": TALKS[0], "n": 0})
    failed = yeto("eval", adapter, *flags, "--out", tmp_path / "out", code=65)
    assert "ZeroDivisionError" in failed.stderr
    assert json.loads((tmp_path / "out").read_text())["answers"]["result"][0]["tokens"] == 2


def rewarded(adapter, folder, numbers, source, *flags):
    rows = ({"prompt": talk(f"q{n}"), "n": n, "id": at} for at, n in enumerate(numbers))
    (folder / "mine.py").write_text(source)
    flags += "--data", write(folder / "r.jsonl", *rows), f"--reward-function={folder}/mine.py:f"
    return yeto("eval", adapter, "--max-new-tokens=6", *flags)


@slow
def test_copies_of_a_row_do_not_narrow_the_interval(adapter, tmp_path):
    report = rewarded(
        adapter, tmp_path, [1, 2, 3, 4, 5] * 8, "def f(sample, n): return n", "--json"
    )
    reward = report["metrics"]["reward"]
    assert list(reward["result"].values()) == pytest.approx([3, 1.037, 4.963], abs=2e-3)
    assert reward["rows"] == 5


@slow
def test_each_reward_counts_the_rows_that_it_applies_to(adapter, tmp_path):
    source = "def f(completions, n, **_): return [1 if n[0] >= 70 else None]\n"
    source += "def g(completions, n, **_): return [2 if n[0] >= 90 else None]\n"
    flags = f"--reward-function={tmp_path}/mine.py:g", "--rollout-concurrency=8", "--json"
    metrics = rewarded(adapter, tmp_path, range(100), source, *flags)["metrics"]
    rows = {name: one["rows"] for name, one in metrics.items()}
    assert rows == {"reward": 30, "reward/f": 30, "reward/g": 10, "answer_tokens": 100}


@slow
def test_a_reward_that_fails_only_for_the_base_is_shown(base, adapter, tmp_path):
    plain = Plain(base, adapter)
    ids = plain.generate(plain.prompt(talk("q0")))
    source = f"def f(sample): return 2 / (sample.response_ids == {ids})"
    text = " ".join(rewarded(adapter, tmp_path, [0] * 40, source).stdout.split())
    assert "reward 1 - 2.000 -" in text and "40 of the base's 40 answers got no reward" in text


@pytest.mark.parametrize("label", [True, pytest.param(7, marks=slow)])
def test_a_label_beside_a_response_is_not_the_answer(base, tmp_path, label):
    row = {"prompt": "q=", "completion": "4", "label": label}
    models = models_of(base, tmp_path, [row, row | {"solution": "5"}], "--reward-function=math")
    first, second = (one.prompt.columns for one in read_rows(models).questions)
    assert (answer_of(first), answer_of(second)) == ("4", "5")
    assert first["label"] == label and first["solution"] is None


@pytest.mark.parametrize("column", ["completion", "answer"])
def test_an_ambiguous_reference_is_named_and_not_asked(base, tmp_path, column):
    rows = [{"prompt": f"q{n}=", column: one} for n, one in enumerate(("1e-05", "2,5", "7"))]
    found = read_rows(models_of(base, tmp_path, rows, "--reward-function=math"))
    assert [answer_of(one.prompt.columns) for one in found.questions] == ["1e-05", "7"]
    assert ":2: the reference `2,5` may be 2.5 or a list" in "\n".join(found.notes)


@slow
def test_rows_that_were_trained_get_a_note(base, tmp_path):
    own, rows = trained_with(base, tmp_path), [{"text": f"row {n}"} for n in range(9)]

    def read(rows, *flags):
        return read_rows(models_of(own, tmp_path, rows, *flags, loss_only=True))

    sources = read(rows).scored[0][0].data.sources()
    write(own / "yeto_manifest.json", {"recipe": {"val_rows": "2"}, "data": sources})
    for flags in ([], ["--val-rows=3"], ["--val-rows=2", "--max-rows=5"]):
        assert read(rows, *flags).notes[-1].endswith("only with --val-rows 2")
    assert not read(rows, "--val-rows=2").notes and not read([{"text": "another"}]).notes


def test_a_completion_is_asked_with_the_tokens_of_its_prompt_alone(llama_folder, tmp_path):
    parts = [("Say:", " this"), ("Say: ", "this"), ("Say: t", "his")]
    rows = [{"prompt": prompt, "completion": answer} for prompt, answer in parts]
    found = read_rows(models_of(llama_folder, tmp_path, rows))
    tokenizer = AutoTokenizer.from_pretrained(llama_folder)
    asked = [(one.prompt.ids, one.reference) for one in found.questions]
    assert asked == [(tokenizer.encode(prompt), answer) for prompt, answer in parts]
    assert not any("other tokens alone" in note for note in found.notes)
    found = read_rows(models_of(llama_folder, tmp_path, rows, "--conventions=trl"))
    assert [(one.prompt.ids, one.reference) for one in found.questions] == asked
    reported = re.findall(r"jsonl:(\d): the prompt has other tokens alone", "".join(found.notes))
    assert reported == ["2", "3"]


def test_only_held_out_rows_are_rendered_and_they_are_those_of_training(base, tmp_path):
    template = tmp_path / "template.jinja"
    refusal = "{% if messages[0].content == 'bad' %}{{ raise_exception('no') }}{% endif %}"
    template.write_text(refusal + (base / "chat_template.jinja").read_text())
    rows = [{"messages": talk("bad" if n % 3 else f"q{n}", f"a{n}")} for n in range(90)]
    flags = "--val-rows=4", f"--chat-template={template}", "--max-dropped=100"
    models = models_of(base, tmp_path, rows, *flags)
    found = read_rows(models)
    options = replace(models.options, training_mode="sft", seq_len=400)
    whole = open_dataset(options)
    held_out = plan(options, whole, validation=True).at(range(4))
    places = {whole.cache.place(row) for one in held_out for row in one.rows}
    assert {one.prompt.place for one in found.questions} == places and len(places) == 4
    assert found.scored[0][0].data.cache.rows < whole.cache.rows / 2


def test_eval_and_chat_use_the_form_that_was_trained(base, tmp_path):
    own, tokenizer = shutil.copytree(base, tmp_path / "own"), AutoTokenizer.from_pretrained(base)
    in_template = tokenizer.apply_chat_template(talk("Why?"), add_generation_prompt=True)
    forms = {"text": tokenizer.encode("Why?"), "chat": in_template.input_ids}
    row = {"prompt": "Why?", "completion": "So."}
    for recipe, source, flags, in_eval, in_chat in [
        ({"prompt_format": "text"}, {"prompt_format": "text"}, [], "text", "text"),
        ({"prompt_format": "text"}, {"prompt_format": "chat"}, [], "chat", "chat"),
        ({}, {"prompt_format": "text"}, ["--prompt-format=chat"], "chat", "chat"),
        ({"tuning": "lora", "recipe_version": "5"}, {}, [], "text", "chat"),  # Of 0.6.0.
    ]:
        write(own / "yeto_manifest.json", {"recipe": recipe, "data": [source]})
        models = models_of(own, tmp_path, [row], *flags)
        assert read_rows(models).questions[0].prompt.ids == forms[in_eval]
        assert Conversation(models)._prompt(talk("Why?")) == forms[in_chat]


@slow
@pytest.mark.parametrize("shape", ["qwen", "llama3", "smollm2"])
def test_a_conversation_is_asked_as_transformers_renders_it(tmp_path, shape):
    folder = make_model(tmp_path / "model", shape)
    tools = [{"type": "function", "function": {"name": "f", "parameters": {}}}]
    rows = [
        {"messages": talk("a", "b", "c", "\nd", system="s")},
        {"messages": talk("a", "b"), "tools": tools},
        {"messages": talk("a", "b"), "chat_template_kwargs": {"enable_thinking": False}},
    ]
    render = partial(
        AutoTokenizer.from_pretrained(folder).apply_chat_template, add_generation_prompt=True
    )
    questions = read_rows(models_of(folder, tmp_path, rows, seq_len=2000)).questions
    for row, question in zip(rows, questions, strict=True):
        arguments = row.get("chat_template_kwargs", {})
        wanted = render(row["messages"][:-1], tools=row.get("tools"), **arguments)
        assert question.prompt.ids == wanted.input_ids


@slow
def test_a_row_of_token_ids_is_cut_before_its_answer(base, tmp_path):
    row = {"input_ids": [5, 6, 7, 8], "labels": [-100, -100, 7, 8]}
    (question,) = read_rows(models_of(base, tmp_path, [row])).questions
    assert question.prompt.ids == [5, 6]


@slow
@pytest.mark.parametrize("flag", ["--val-rows=3", "--val-fraction=0.3"])
def test_a_server_alone_gets_the_rows_that_training_holds_out(base, tmp_path, flag):
    rows = [{"messages": talk(f"q{n}", "a")} for n in range(20)]
    models = models_of(base, tmp_path, rows, flag, "--val-seed=5")
    alone = ServerReader(models.request, models.options).read().questions
    assert [one.prompt.place for one in alone] == [row[0].place for row in read_rows(models).scored]


@slow
def test_a_server_is_compared_with_the_result(base, adapter, server, tmp_path):
    plain = Plain(base, adapter)

    def respond(body):
        messages = body["messages"]
        if len(messages) > 1:
            return completion("wrong", usage={"prompt_tokens": 1})
        usage = {"prompt_tokens": len(plain.prompt(messages))}
        return completion(plain.answer(messages), usage=usage)

    server.respond = respond
    flags = "--data", write_rows(tmp_path / "rows.jsonl", TALKS), "--url", server.url
    report = yeto("eval", adapter, *flags, "--max-new-tokens=6", "--json")
    assert report["models"] == {"base": f"mine at {server.url}", "result": str(adapter)}
    loss, found = report["metrics"]["loss"], report["server"]
    assert loss["base"] is None and loss["result"]["value"] > 0 and "loss" in found["unknown"]
    assert found["different_answers"] == found["different_prompt_lengths"] == 1
    server.respond = lambda body: completion("12")
    source = "def f(sample): return len(sample.response_ids)"
    text = rewarded(adapter, tmp_path, [0], source, "--url", server.url).stdout
    assert (
        "server result difference reward 1 3.000 6.000 +3.000 answer_tokens 1 unknown"
        in " ".join(text.split())
    )


@slow
def test_chat_and_eval_take_hub_ids(base, adapter, hub, tmp_path, monkeypatch):
    for name, value in hub.environment(tmp_path / "hf").items():
        monkeypatch.setenv(name, value)
    for name, folder in ("org/mine", base), ("org/mine@tuned", adapter):
        hub.add(name, {path.name: path.read_bytes() for path in folder.iterdir()})
    plain = Plain(base, adapter)
    check_evaluation(plain, "org/mine@tuned", tmp_path, "--against=hf://org/mine")
    answers = yeto("chat", "org/mine@tuned", "--max-new-tokens=6", "--json", text="hello")
    assert answers["result"]["content"] == plain.answer(talk("hello"))


def test_thinking_stays_on_for_a_reference_without_reasoning(tmp_path):
    rows, qwen_folder = [{"question": "q", "answer": 4.0}], make_model(tmp_path / "model", "qwen")
    found = read_rows(models_of(qwen_folder, tmp_path, rows))
    assert "thinking is on" in found.notes[-1] and found.questions[0].prompt.content.endswith(CHAT)
    models = models_of(qwen_folder, tmp_path, rows, "--rl-prompt-format=chat")
    (question,) = read_rows(models).questions
    assert models.chat.reasons_after(question.prompt.ids)
    assert is_match("4", question.reference) and not is_match("1.4", "1.4.0")


def test_a_system_prompt_is_part_of_each_question(qwen_folder, tmp_path):
    rows = [{"question": "q", "answer": 4.0}]
    models = models_of(qwen_folder, tmp_path, rows, "--system-prompt=Be kind.")
    (question,) = read_rows(models).questions
    assert "system\nBe kind." in models.chat.decode(question.prompt.ids)


def test_greedy_takes_the_first_of_equal_logits():
    members = [
        (n % 2, hf_decoder.Request([1], Sampling(1, (), top_k=1, seed=n))) for n in range(20)
    ]
    tokens = hf_decoder._sample(torch.tensor([[0.0, 2, 2, 2], [1, 0, 3, 3]]), members)
    assert [one.id for one in tokens] == [1, 2] * 10


@pytest.mark.usefixtures("warm_image_workers")
@slow
def test_rows_with_images_have_the_loss_of_transformers(tmp_path):
    from shared.models.vision_fixtures import make_vision_model, picture, whole_processor
    from transformers import AutoModelForImageTextToText

    folder, image = make_vision_model(tmp_path / "model", "idefics3"), picture(40, 30)
    image.save(tmp_path / "a.png")
    row = {"messages": talk("<image>what?", "noise"), "images": ["a.png"]}
    rows = read_rows(models_of(folder, tmp_path, [row]))
    ((example,),), (question,) = rows.scored, rows.questions
    ids, ((begin, end, _),) = torch.tensor([example.ids.tolist()]), example.spans
    labels = torch.full_like(ids, -100)
    labels[:, begin:end] = ids[:, begin:end]
    content = [{"type": "image"}, {"type": "text", "text": "what?"}]
    processor = whole_processor(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    text = tokenizer.apply_chat_template(talk(content), add_generation_prompt=True, tokenize=False)
    assert question.prompt.ids == list(processor(text=text, images=[image]).input_ids[0])
    pixels = processor.image_processor([[image]], return_tensors="pt")
    loss = AutoModelForImageTextToText.from_pretrained(folder)(ids, labels=labels, **pixels).loss
    report = yeto("eval", folder, "--data", tmp_path / "rows.jsonl", "--max-new-tokens=2", "--json")
    assert report["metrics"]["loss"]["result"]["value"] == pytest.approx(loss.item(), abs=1e-5)


@pytest.mark.slow(reason="installs lm-eval")
def test_lm_eval_runs_a_local_task(base, adapter, tmp_path, monkeypatch):
    for name in ("datasets", "lm_eval"):
        monkeypatch.setenv("PYTHONPATH", str(engine_envs.install(name)), prepend=os.pathsep)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    plain, letters = Plain(base, adapter), list("abcdefgh")
    prompts, choices = [f"row {n}:" for n in range(10)], plain.tokenizer.encode("abcdefgh")
    ids = torch.tensor(plain.tokenizer(prompts).input_ids)
    picks = {side: plain.model(ids).logits[:, -1, choices].argmax(1) for side in plain.sides()}
    rows = [{"q": q, "a": int(a)} for q, a in zip(prompts, picks["result"], strict=True)]
    files = {"data_files": {"test": str(write(tmp_path / "rows.jsonl", *rows))}}
    task = dict(dataset_path="json", dataset_kwargs=files, test_split="test", doc_to_text="q")
    task |= dict(doc_to_target="a", doc_to_choice=letters, target_delimiter="")
    kinds = {"pick": "multiple_choice", "say": "generate_until", "next": "loglikelihood"}
    paths = []
    for name, kind in kinds.items():
        own = {} if name == "pick" else {"doc_to_target": "q", "doc_to_choice": None}
        own |= {"task": name, "output_type": kind}
        paths.append(str(write(tmp_path / f"{name}.yaml", task | own)))
    flags = "--tasks", ",".join(paths), "--max-new-tokens=3", "--out", tmp_path / "out", "--json"
    for flag, value in ("--seed", "0"), ("--data-kind", "sft"):
        (error,) = yeto("eval", adapter, *flags, flag, value, code=64)["errors"]
        assert error["what"] == f"{flag} does not apply to --tasks"
    metrics = yeto("eval", adapter, *flags)["metrics"]
    same = float((picks["base"] == picks["result"]).double().mean())
    accuracy = metrics["pick/acc"]
    assert (accuracy["base"]["value"], accuracy["result"]["value"]) == (same, 1)
    assert accuracy["difference"]["low"] < 1 - same and same < 1
    assert metrics["say/exact_match"]["rows"] == 10
    assert metrics["next/perplexity"]["difference"]["low"] is None
    assert len((tmp_path / "out").read_text().splitlines()) == 60

    flags = "--apply-chat-template", "--max-new-tokens=6", "--examples=1", "--json"
    (shown,) = yeto("eval", adapter, "--tasks", paths[1], *flags)["examples"]
    question = talk(prompts[0])
    assert (shown["row"], shown["reference"]) == ("say:1", prompts[0])
    assert shown["prompt"] == plain.tokenizer.decode(plain.prompt(question))
    for side in plain.sides():
        assert shown["answers"][side][0]["text"] == plain.answer(question)

    opening = "{% if add_generation_prompt %}<think>{% endif %}"
    (thinking := tmp_path / "thinking.jinja").write_text(plain.tokenizer.chat_template + opening)
    line = "--tasks", paths[0], "--chat-template", thinking, *flags
    (error,) = yeto("eval", adapter, *line, code=64)["errors"]
    assert error["what"].startswith("pick scores given choices")


def test_chat_uses_the_delivered_template_and_stop_tokens(base, adapter, tmp_path):
    own, plain = shutil.copytree(adapter, tmp_path / "own"), Plain(base, adapter)
    plain.tokenizer.chat_template = "Another start. " + plain.tokenizer.chat_template
    plain.tokenizer.save_pretrained(own)
    ids = plain.generate(plain.prompt(talk("two\nlines", system="s")))
    write(own / "generation_config.json", {"eos_token_id": ids[4]})
    flags = "--system=s", "--compare", "--max-new-tokens=6", "--json"
    answers = yeto("chat", own, *flags, text="two\nlines\n")
    assert answers["result"]["content"] == plain.tokenizer.decode(ids[: ids.index(ids[4])])
    assert not answers["result"]["cut"] and answers["base"] != answers["result"]


@slow
def test_a_terminal_chat_keeps_each_sides_history(base, adapter):
    ours, theirs = pty.openpty()
    os.write(ours, b"hello\nand?\n/clear\nhello\n\x04")
    command = [program(), "chat", adapter, "--compare", "--max-new-tokens=6", "-o", "jsonl"]
    done = subprocess.run(command, stdin=theirs, capture_output=True, check=True, timeout=900)
    first, second, again = map(json.loads, done.stdout.splitlines())
    assert first == again and done.stderr.count(b"is ready") == 1
    plain = Plain(base, adapter)
    for side in plain.sides():
        assert second[side]["content"] == plain.answer(
            talk("hello", first[side]["content"], "and?")
        )


@slow
def test_an_interrupt_ends_only_the_answer_and_a_long_answer_is_safe_to_show(base, tmp_path):
    folder = shutil.copytree(base, tmp_path / "model")
    model = AutoModelForCausalLM.from_pretrained(base)
    (escape,) = AutoTokenizer.from_pretrained(base).encode("\x1b")
    model.lm_head.weight.data[:] = 100  # It is tied, so the model says only this token.
    model.lm_head.weight.data[escape] = 200
    model.save_pretrained(folder)
    ours, theirs = pty.openpty()
    command = [program(), "chat", folder]
    reset = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # A background job ignores it.
    pipes = dict(stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    with subprocess.Popen(command, stdin=theirs, preexec_fn=reset, **pipes) as child:
        os.write(ours, b"hello\nagain\n\x04")
        child.stdout.read(1)
        child.send_signal(signal.SIGINT)
        out, errors = child.communicate(timeout=900)
    assert child.returncode == 0 and b"stopped" in errors and b"cut after 8,192 tokens" in errors
    assert "␛".encode() * 8192 in out and b"\x1b" not in out


def test_a_worker_dies_of_a_sigterm_that_directly_follows_its_fork():
    code = """if True:
        import os, signal
        from yeto.inference.__main__ import clean_up_on_signals
        clean_up_on_signals()
        for _ in range(20):
            if (pid := os.fork()) == 0:
                signal.alarm(60)
                signal.pause()
            os.kill(pid, signal.SIGTERM)
            assert os.waitpid(pid, 0)[1] == signal.SIGTERM
        signal.raise_signal(signal.SIGTERM)
    """
    assert subprocess.run([sys.executable, "-c", code]).returncode == 128 + signal.SIGTERM


def models_of(result, folder, rows, *flags, seq_len=400, **own):
    own |= {"data": str(write(folder / "rows.jsonl", *rows)), "data_kind": "auto"}
    request = Request("eval", list(flags), str(result), "table", "cpu", "hf", seq_len, **own)
    return Models(request, folder)


def trained_with(adapter, folder, **recipe):
    own = shutil.copytree(adapter, folder / "own")
    write(own / "yeto_manifest.json", {"recipe": recipe})
    return own


CHAT = "q<|im_end|>\n<|im_start|>assistant\n"
FORMS = [
    ("sft", PAIR, "preference", CHAT, "yes"),
    ("rl", {"prompt": "q=", "answer": 4}, "prompts", "q=", "4"),
    ("sft", {"prompt": "q", "answer": 4}, "sft", CHAT, "4"),
    ("rl", PAIR, "preference", CHAT, "yes"),
    ("rl", {"prompt": "q=", "completion": "4"}, "sft", "q=", "4"),
    ("rl", {"prompt": "q=", "completion": "4", "label": True}, "preference", "q=", "4"),
    ("rl", {"messages": talk("q", "4")}, "sft", CHAT, "4"),
    ("sft", {"prompt": talk("q"), "reward_model": {"ground_truth": "4"}}, "prompts", CHAT, "4"),
    ("sft", {"messages": talk("q")}, "prompts", CHAT, None),
    ("sft", {"text": "only text"}, "sft", None, None),
]


@pytest.mark.parametrize("form", FORMS[:3] + [pytest.param(one, marks=slow) for one in FORMS[3:]])
def test_rows_are_read_as_training_reads_them(adapter, tmp_path, form):
    mode, row, kind, end, reference = form
    models = models_of(trained_with(adapter, tmp_path, training_mode=mode), tmp_path, [row])
    rows = read_rows(models)
    assert (rows.kind, len(rows.questions)) == (kind, bool(end))
    for one in rows.questions:
        assert models.chat.decode(one.prompt.ids, True).endswith(end) and one.reference == reference


@slow
def test_faulty_long_and_held_out_rows(base, tmp_path):
    rows = [{"prompt": f"q{n}", "answer": "a" * 100 * n} for n in range(1, 9)]
    found = read_rows(models_of(base, tmp_path, rows, seq_len=390))
    assert len(found.scored) == len(found.questions) == 3 and found.notes[-1].endswith(": 5")
    found = read_rows(models_of(base, tmp_path, rows, "--val-rows=2", seq_len=2000))
    places = [one.prompt.place for one in found.questions]
    assert len(places) == 2 and places == [row[0].place for row in found.scored]
    with pytest.raises(YetoError, match="invalid|dropped"):
        read_rows(models_of(base, tmp_path, rows + [{"prompt": "q", "answer": ""}] * 3))


def test_a_thinking_model_is_not_shown_the_reference_reasoning(qwen_folder, tmp_path):
    own = trained_with(qwen_folder, tmp_path, train_reasoning="no", template_arg=["a=1", "b=2"])
    row = {"messages": talk("q", "<think>\nsecret\n</think>\n\nFour.")}
    models = models_of(own, tmp_path, [row], "--template-arg=a=false")
    rows = read_rows(models)
    (question,), ((example,),) = rows.questions, rows.scored
    assert question.prompt.ids == models.chat.encode_chat(talk("q"))
    assert "secret" in models.chat.decode(example.ids[: example.spans[0][0]])
    assert answer_limits(models, rows) == [8192] and models.template_args == {"a": False, "b": 2}
    assert is_match("<think>five?</think> four", question.reference)
    assert not is_match("<think>four", question.reference)
    assert list(reply_of(question.reference).values()) == ["assistant", "Four.", "secret"]


def test_what_cannot_work_is_refused_before_a_model_loads(adapter, llama_folder, tmp_path):
    (error,) = yeto("chat", "nothing", "--json", code=66)["errors"]
    assert "neither a run" in error["what"]
    write(tmp_path / "yeto_manifest.json", {"kind": "diffusion-adapter"})
    with pytest.raises(YetoError) as refusal:
        models_of(tmp_path, tmp_path, [])
    assert refusal.value.hint.startswith("yeto diffusion sample")
    models = models_of(adapter, tmp_path, [], base=str(llama_folder))
    with pytest.raises(YetoError):
        models.servable(models.sides[0])


def test_long_answers_of_an_8b_model_fit_the_gpu():
    facts = ModelFacts("qwen3", 40960, 151936, False, False, 8.2e9, 2 * 36 * 8 * 128)
    flags = dict(device="cuda", dtype="bf16", rollout_engine="hf", rollout_max_response_len=8192)
    settings = Settings(
        replace(parse(["--model=m", "--data=d", "--check"]), **flags), Path(), facts
    )
    assert [fitting_answers(settings, 0.85 * size) for size in (24e9, 80e9)] == [1, 18]


def test_intervals():
    def rows(*values):
        return {row: (value, 1) for row, value in enumerate(values)}

    shifted = compare(rows(2, 3, 4, 5, 7), rows(1, 2, 3, 4, 5, 99))
    assert astuple(shifted.base) == pytest.approx((3, 1.037, 4.963), abs=2e-3)  # t is 2.776.
    assert astuple(shifted.difference) == pytest.approx((1.2, 0.645, 1.755), abs=2e-3)
    alike = compare(rows(0.3, 0.3, 0.3), rows(-1, -1, -1))
    assert shifted.rows == 5 and alike.result.low is alike.difference.low is None
    never = compare(rows(*[0] * 10), rows(*[0] * 10))
    assert astuple(never.result) == pytest.approx((0, 0, 0.2775), abs=1e-4)
    assert never.difference.low < 0 < never.difference.high
    assert compare({0: (9, 9), 1: (11, 1)}).result.value == 2
    assert compare(rows(3)).result.low is None and compare({}) is None
