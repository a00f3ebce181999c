# SPDX-License-Identifier: Apache-2.0
"""`yeto eval` with several results, judged by Transformers and PEFT."""

import json
import os
import shutil
import subprocess
from copy import deepcopy
from dataclasses import replace

import pytest
import torch
from shared import engine_envs
from shared.models.chat_fixtures import talk
from shared.openai_server import completion, server
from shared.serving.stages import TOKENS, make_stages, write_manifest

import yeto
from yeto.api.command import program
from yeto.inference.forms import read_forms
from yeto.inference.models import open_results
from yeto.inference.ranking import rank
from yeto.inference.report import Report
from yeto.inference.request import Request
from yeto.rl.scoring.intervals import compare

__all__ = ["server"]

slow = pytest.mark.slow(reason="starts more engines")
ROWS = [{"prompt": f"Why {n}?", "completion": "So" + "!" * n, "n": n} for n in range(8)]


def write(path, *rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def evaluate(stages, *words, code=0, before=()):
    command = [*before, program(), "eval", *map(str, words), f"--max-new-tokens={TOKENS}"]
    folder = stages["base"].folder.parent
    done = subprocess.run(command, capture_output=True, text=True, cwd=folder, timeout=900)
    assert done.returncode == code, done.stdout + done.stderr
    return done


def rankings(report, metric):
    return [one for one in report["rankings"] if one["metric"] == metric]


def names(ranking):
    return [one["model"] for one in ranking["models"]]


def loss(stage):
    return float(torch.cat([stage.losses(one["prompt"], one["completion"]) for one in ROWS]).mean())


@pytest.fixture(scope="module")
def stages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stages")
    stages = make_stages(folder)
    own = stages["own"]
    for part in deepcopy(own.model).merge_and_unload(), own.tokenizer:
        part.save_pretrained(folder / "merged")
    write(folder / "rows.jsonl", *ROWS)
    base = replace(stages["base"], tokenizer=own.tokenizer)  # It has the first result's form.
    return stages | {"base": base, "merged": replace(own, folder=folder / "merged")}


@pytest.fixture(scope="module")
def project(stages, tmp_path_factory):
    """The report, the records and the messages. The reward is for the answers of `kind`."""
    folder = tmp_path_factory.mktemp("project")
    wanted = [stages["kind"].generate(row["prompt"]) for row in ROWS]
    (folder / "mine.py").write_text(f"def f(sample, n): return sample.response_ids == {wanted}[n]")
    flags = "--data=rows.jsonl", f"--reward-function={folder}/mine.py:f", f"--out={folder}/out"
    done = evaluate(stages, "own", "merged", "plain", "kind", *flags, "--json")
    records = list(map(json.loads, (folder / "out").read_text().splitlines()))
    return json.loads(done.stdout), records, done.stderr


def test_each_result_answers_in_its_own_form(stages, project):
    report, records, _ = project
    assert list(report["models"]) == ["base", "own", "merged", "plain", "kind"]
    for row, record in zip(ROWS, records, strict=True):
        answers = {name: one["text"] for name, (one,) in record["answers"].items()}
        assert answers == {name: one.answer(row["prompt"]) for name, one in stages.items()}
        assert record["other_prompts"].keys() == {"plain", "kind"}
        assert record["other_prompts"]["plain"] == row["prompt"]


def test_losses_and_their_differences_are_those_of_peft(stages, project):
    (ranking,), losses = rankings(project[0], "loss"), {n: loss(one) for n, one in stages.items()}
    values = [one["score"]["value"] for one in ranking["models"]]
    assert values == sorted(values) and ranking["rows"] == len(ROWS)
    assert values == pytest.approx([losses[name] for name in names(ranking)], abs=1e-4)
    for one in ranking["models"]:
        found = {other: gap["value"] for other, gap in one["differences"].items()}
        wanted = {n: losses[one["model"]] - losses[n] for n in stages if n != one["model"]}
        assert found == pytest.approx(wanted, abs=1e-4)
    first = project[0]["metrics"]["loss"]["difference"]["value"]
    assert first == pytest.approx(losses["own"] - losses["base"], abs=1e-4)


def test_a_clear_lead_wins_and_length_has_no_winner(project):
    (reward,), (length,) = (rankings(project[0], one) for one in ("reward", "answer_tokens"))
    assert reward["winner"] == names(reward)[0] == "kind"
    assert length["winner"] is None and names(length) == list(project[0]["models"])


def test_a_shared_base_is_loaded_once(stages, project):
    loaded = [one.split()[1] for one in project[2].splitlines() if one.startswith("loading ")]
    assert loaded == [str(stages[name].folder) for name in ("base", "merged")]
    assert project[2].count("is ready") == 2


def test_only_a_lead_over_all_others_names_a_winner():
    scores = {"a": [1, 2, 3, 4, 5], "b": [2.1, 3, 3.9, 5.1, 6], "c": [4, 1, 7, 2, 5.9]}
    totals = {name: {at: (one, 1) for at, one in enumerate(own)} for name, own in scores.items()}

    def pair(model, other):
        return compare(totals[model], totals.get(other))

    assert rank("reward", "higher", "ab", pair).winner == "b"  # The two intervals overlap.
    assert rank("loss", "lower", "ab", pair).winner == "a"
    assert rank("reward", "higher", "b", pair).winner is None
    report = Report(dict.fromkeys(scores, "folder"), [])
    report.add("reward", "higher", "abc", pair)
    assert report.rankings[0].winner is None
    assert report.text().splitlines()[4:8] == [
        "        rows  model  score                 minus the best",
        "reward  5     b      4.020 [2.074, 5.966]  no clear winner",
        "              c      3.980 [0.839, 7.121]  -0.040 [-3.255, +3.175]",
        "              a      3.000 [1.037, 4.963]  -1.020 [-1.124, -0.916] *",
    ]


def forms_of(folders, data, *flags, **own):
    own = dict(data=str(data), data_kind="auto", names=tuple(one.name for one in folders)) | own
    results = tuple(map(str, folders))
    request = Request("eval", list(flags), results[0], "json", "cpu", "hf", 400, results, **own)
    return read_forms(request, open_results(request, data.parent))


def trained(stage, folder, recipe, data=()):
    shutil.copytree(stage.folder, folder)
    write_manifest(folder, recipe=recipe, data=data)
    return folder


def test_a_row_that_one_result_lacks_is_left_out_for_all(stages, tmp_path):
    long = {"prompt": "a" * 390, "completion": "b"}  # It fits only without a template.
    data = write(tmp_path / "rows.jsonl", long, *ROWS)
    for form in forms_of([stages["plain"].folder, stages["own"].folder], data):
        places = [f"{data}:{line}" for line in range(2, 10)]
        assert [one.prompt.place for one in form.rows.questions] == places
        assert [row[0].place for row in form.rows.scored] == places
        assert "prompts left out because not every result has them: 1" in form.rows.notes


def test_a_result_of_rl_gets_the_same_rows_as_prompts(stages, tmp_path):
    rl = trained(stages["plain"], tmp_path / "rl", {"training_mode": "rl"})
    data = write(tmp_path / "rows.jsonl", *({"prompt": f"q{n}=", "answer": n} for n in range(3)))
    tuned, rewarded = (one.rows for one in forms_of([stages["own"].folder, rl], data))
    assert (tuned.kind, len(tuned.scored), rewarded.kind) == ("sft", 3, "prompts")
    for n, (ours, theirs) in enumerate(zip(tuned.questions, rewarded.questions, strict=True)):
        assert ours.reference == theirs.reference == str(n)
        assert ours.prompt.ids == stages["own"].prompt(f"q{n}=")
        assert theirs.prompt.ids == stages["plain"].prompt(f"q{n}=")


@pytest.mark.parametrize(("second", "said"), [("own", "named twice"), ("base", "write ./base")])
def test_a_name_stands_for_one_model(stages, second, said):
    assert said in evaluate(stages, "own", second, "--data=rows.jsonl", code=64).stderr


@slow
def test_losses_of_other_tokens_are_not_ranked_together(stages, tmp_path):
    data = write(tmp_path / "rows.jsonl", *({"messages": talk("a", "b", "c", x)} for x in "ddee"))
    seen = forms_of([stages["own"].folder], data)[0].rows.scored[0][0].data.sources()
    last = trained(stages["plain"], tmp_path / "last", {"train_on": "last"}, seen)
    other = shutil.copytree(stages["base"].folder, tmp_path / "other")
    tokenizer = json.loads((other / "tokenizer.json").read_text())
    ids = tokenizer["model"]["vocab"]
    ids["d"], ids["x"] = ids["x"], ids["d"]
    write(other / "tokenizer.json", tokenizer)
    own = stages["own"].folder
    report = yeto.eval(own, last, other, data=data, max_new_tokens=2)
    groups = [set(names(one)) for one in rankings(report, "loss")]
    assert groups == [{"base", str(own)}, {str(last)}, {str(other)}]
    assert [len(one["models"]) for one in rankings(report, "exact_match")] == [4]
    assert [len(one["models"]) for one in rankings(report, "answer_tokens")] == [3, 1]
    assert any("only models that score the same tokens" in note for note in report["notes"])
    (note,) = (one for one in report["notes"] if "trained on this data" in one)
    assert note.startswith(f"{last}: ")
    with pytest.raises(yeto.YetoError, match="argument of its own"):
        yeto.eval([own, last], data=data)


@slow
def test_a_server_is_ranked_beside_the_results(stages, server, tmp_path):
    server.respond = lambda body: completion("yes" if "0" in json.dumps(body["messages"]) else "no")
    rows = (
        {"messages": talk(f"{n % 2} {x}", ("yes", "no")[n % 2])} for n, x in enumerate("abcdefgh")
    )
    data = write(tmp_path / "rows.jsonl", *rows)
    text = evaluate(stages, "own", "kind", "--data", data, "--url", server.url).stdout
    text = " ".join(text.split())
    assert "minus the best minus server loss 8 " in text and "own's answer" in text
    assert "exact_match 8 server 1.000 [0.676, 1.000] winner - own 0.000" in text
    assert "macro_f1 8 server 1.000" in text


@slow
def test_vllm_starts_once_for_adapters_of_several_shapes(stages, monkeypatch):
    monkeypatch.delenv("TRITON_INTERPRET")
    flags = "--engine=vllm", "--rollout-python", engine_envs.engine_python("vllm"), "--json"
    words = "own", "kind", "--data=rows.jsonl", "--loss-only", *flags
    done = evaluate(stages, *words, before=engine_envs.LOOPBACK_ONLY)
    (ranking,) = rankings(json.loads(done.stdout), "loss")
    found = {one["model"]: one["score"]["value"] for one in ranking["models"]}
    assert found == pytest.approx({n: loss(stages[n]) for n in ("base", "own", "kind")}, abs=1e-3)
    assert done.stderr.count("is ready") == 1


@pytest.mark.slow(reason="installs lm-eval")
def test_lm_eval_ranks_adapters_on_one_loaded_base(stages, tmp_path, monkeypatch):
    for name in ("datasets", "lm_eval"):
        monkeypatch.setenv("PYTHONPATH", str(engine_envs.install(name)), prepend=os.pathsep)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    files = {"data_files": {"test": str(write(tmp_path / "rows.jsonl", *ROWS))}}
    task = dict(task="next", dataset_path="json", dataset_kwargs=files, test_split="test")
    task |= dict(doc_to_text="prompt", doc_to_target="completion", output_type="loglikelihood")
    flags = "--tasks", write(tmp_path / "next.yaml", task), "--json"
    done = evaluate(stages, "own", "kind", "plain", *flags)
    (ranking,) = rankings(json.loads(done.stdout), "next/perplexity")
    values = [one["score"]["value"] for one in ranking["models"]]
    assert values == sorted(values) and ranking["winner"] is None  # It has no paired interval.
    for name, value in zip(names(ranking), values, strict=True):
        stage = replace(stages[name], is_plain=True)
        sums = [stage.losses(row["prompt"], row["completion"])[:-1].sum() for row in ROWS]
        assert value == pytest.approx(float(torch.stack(sums).double().mean().exp()), rel=1e-3)
    assert done.stderr.count(f"loading {stages['base'].folder}") == 1
