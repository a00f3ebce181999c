# SPDX-License-Identifier: Apache-2.0
"""Goal: `yeto data` says what is trained, and refuses what cannot be. No model weights, no network.

Method: the real executable ($YETO_BIN) and real text workers on small tokenizers, whose templates
have the shapes of well-known families. What a preview marks is compared with the cache's masks.
"""

import os
import re
import shlex
import sys
from pathlib import Path

import pytest
from shared.combinations import VARIANT, slow_except
from shared.data.data_command import FAMILIES, Data, data, marked
from shared.models.chat_fixtures import make_tokenizer, talk, write_rows
from shared.paths import ROOT
from shared.runs.doc_page import matches

assert data  # fixtures


@pytest.mark.parametrize("shape", slow_except(FAMILIES, "qwen"))
def test_preview_marks_what_is_trained(data: Data, shape: str) -> None:
    """The answer, its stop token, and nothing else; the cache says the same."""
    rows = write_rows(
        data.folder / "rows.jsonl", [talk("2+2?", "4"), talk("Ä?", "ö – 5 €", "b?", "7")]
    )
    model = data.model(shape)
    shown = data.json("preview", "--model", model, "--data", rows)
    summary = data.json("stats", "--model", model, "--data", rows)
    first, *others = shown["rows"]
    assert len(others) == (2 if shape == "oss" else 1)  # It ends an earlier answer differently.
    second = "".join("".join(marked(one)) for one in others)
    assert "2+2?" not in marked(first) and "4" in marked(first)
    assert second.count("ö – 5 €") == 1 and "7" in second and "b?" not in second
    for row in shown["rows"]:
        last = [piece for piece in row["pieces"] if piece["trained"]][-1]
        assert last.get("stop"), "a trained turn ends with a stop token"
    assert sum(row["targets"] for row in shown["rows"]) == summary["targets"] > 0
    assert sum(row["tokens"] for row in shown["rows"]) == summary["tokens"]


def test_targets_stand_in_brackets_without_colours(data: Data) -> None:
    rows = data.rows({"messages": talk("2+2?", "4")})
    done = data("preview", "--model", data.model("llama"), "--data", rows)
    assert done.returncode == 0, done.stderr
    assert "⟦4<|eot_id|>⟧" in done.stdout and "\x1b[" not in done.stdout
    assert "all 1 row" in done.stdout


def test_the_first_row_comes_soon_from_a_long_file(data: Data) -> None:
    """Only its beginning is read: who wanted all of it would be at it for an hour."""
    rows = data.rows(*[{"messages": talk("Why?", "Because. " * 200)}] * 2000)
    os.truncate(rows, 1 << 42)  # takes no room on the disk
    done = data("preview", "--model", data.model("llama"), "--data", rows, "--rows", "1")
    rows.unlink()  # others might try to copy it
    assert done.returncode == 0, done.stderr


def test_a_page_and_one_row_and_a_rule(data: Data) -> None:
    rows = data.rows(
        {"messages": talk("a?", "1")},
        {"messages": [{"role": "critic", "content": "x"}]},
        {"messages": talk("<b>?", "2 < 3")},
    )
    common = ("--model", data.model("llama"), "--data", rows)
    page = data.folder / "page.html"
    assert data("preview", *common, "--html", page).returncode == 0
    assert '<mark class="answer">2 &lt; 3' in page.read_text()
    one = data.json("preview", *common, "--row", "3")["rows"]
    assert [row["row"].rsplit(":")[-1] for row in one] == ["3"]
    table = data.folder / "table.csv"
    table.write_text("question,answer\nWhy?,Because.\n")
    header = data("preview", *common[:3], table, "--row", "1")
    assert header.returncode == 66 and "the first row is 2" in header.stderr
    assert "Because." in data("preview", *common[:3], table, "--row", "2").stdout
    by_rule = data("preview", *common, "--rule", "role")
    assert "rows.jsonl:2" in by_rule.stdout and "critic" in by_rule.stdout
    (dropped,) = data.json("preview", *common, "--rule", "role")["rows"]
    assert dropped["row"].endswith("rows.jsonl:2") and dropped["dropped"]["rule"] == "role"
    assert "all 2 rows" in (whole := data("preview", *common).stdout)
    assert whole.endswith("; rules matched: role 1\n") and whole.count("critic") == 1
    nothing = data("preview", *common, "--rule", "media")
    assert nothing.returncode == 66, nothing.stdout
    assert data("preview", *common, "--rule", "colour").returncode == 64


def test_every_broken_row_gets_a_rule_and_a_line(data: Data) -> None:
    """`check` and `build` say the same."""
    good = [{"messages": talk(f"{i}?", f"{i}!")} for i in range(36)]
    user, answer = {"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}
    rows = data.rows(
        {"messages": [user, user, answer]},
        {"messages": [answer, user, answer]},
        {"messages": [{"role": "critic", "content": "c"}, answer]},
        {"messages": [user, answer, user]},
        *good,
    )
    common = ("--model", data.model("qwen"), "--data", rows)
    checked = data.json("check", *common)
    found = {rule["rule"]: [row["row"][-1] for row in rule["first"]] for rule in checked["rules"]}
    assert found["order"] == ["1", "2"] and found["role"] == ["3"] and found["tail"] == ["4"]
    assert data.json("build", *common)["rules"] == checked["rules"]
    text = data("check", *common).stdout
    assert "rows.jsonl:3" in text and "39 of 40 rows can be trained" in text
    assert data("check", *common, "--strict").returncode == 65
    refused = data("build", *common, "--max-dropped", "1%")
    assert refused.returncode == 65
    assert "rows.jsonl:3" in refused.stderr and "--max-dropped" in refused.stderr


def test_unused_fields_are_reported_also_from_a_reused_cache(data: Data) -> None:
    rows = data.rows(
        {"id": 1, "Frage": "one", "answer": "yes"},
        {"id": 2, "Frage": "two", "answer": "no", "imput": "word"},
    )
    common = ("--model", data.model("qwen"), "--data", rows)
    mapped = (*common, "--data-columns", "instruction=Frage")
    built, reused = data.json("check", *mapped), data.json("stats", *mapped)
    assert (built["found"], reused["found"]) == (False, True)
    assert built["unused_fields"] == reused["unused_fields"]
    assert [
        (field["field"], field["rows"], field["first"], field["affects_training"])
        for field in reused["unused_fields"]
    ] == [("id", 2, f"{rows}:1", False), ("imput", 1, f"{rows}:2", True)]
    refused = data("check", *mapped, "--strict")
    assert refused.returncode == 65 and f"{rows}:2: unused field `imput`" in refused.stderr

    config = data.folder / "run.yaml"
    config.write_text("data-columns: [instruction=Frage, input=imput]\n")
    passed = data("check", *common, "--config", config, "--strict")
    assert passed.returncode == 0 and "unused field `id` in 2 rows (metadata)" in passed.stdout
    assert "imput" not in passed.stdout


def test_rows_without_a_target_after_the_length_policy(data: Data) -> None:
    """They leave and are listed; if none stays, or with --strict, the data is refused."""
    long = [{"messages": talk("word " * 200, "yes")}] * 8
    common = ("--model", data.model("llama"), "--seq-len", "64", "--overlong", "right")
    refused = data("check", *common, "--data", data.rows(*long))
    assert refused.returncode == 65, refused.stdout
    mixed = data.rows(*long, {"messages": talk("a?", "1")}, name="mixed.jsonl")
    left = data.json("check", *common, "--data", mixed)["at_seq_len"]
    assert left["samples"] == 1 and left["targets"] > 0
    assert left["lost"]["no-target"]["rows"] == 8
    assert left["lost"]["no-target"]["first"][0].endswith("mixed.jsonl:1")
    two = data.rows(long[0], {"messages": talk("a?", "1")}, name="two.jsonl")
    assert data("check", *common, "--data", two).returncode == 0
    strict = data("check", *common, "--data", two, "--strict")
    assert strict.returncode == 65 and "rule no-target" in strict.stderr, strict.stdout


def test_data_without_an_answer_is_refused_with_causes(data: Data) -> None:
    silent = [{"messages": [*talk("a?"), {"role": "assistant", "content": "1", "train": False}]}]
    for verb in ("check", "stats", "build"):
        done = data(verb, "--model", data.model("llama"), "--data", data.rows(*silent * 3))
        assert done.returncode == 65, done.stdout
        assert (
            "no token in the data contributes to the loss" in done.stderr
            and "--train-on all" in done.stderr
        )


@VARIANT
def test_one_cache_for_any_number_of_workers(data: Data) -> None:
    """With real workers, one of them killed."""
    rows = data.rows(*({"messages": talk(f"{i}?", "word " * (i % 90))} for i in range(2500)))
    common = ("--model", data.model("llama"), "--data", rows, "--keep-empty")
    made = set()
    for workers in (1, 2, 5):
        cache = data.folder / f"cache-{workers}"
        flags = (*common, "--stream-workers", str(workers), "--cache-dir", cache)
        if workers == 2:
            data.env["YETO_PYTHON"] = str(mortal_python(data.folder))
        done = data("build", *flags)
        assert done.returncode == 0, done.stderr
        made.add(Path(done.stdout.strip()).read_bytes())
    assert len(made) == 1 and (data.folder / "killed").exists()


def mortal_python(folder: Path) -> Path:
    """A Python whose first process is killed."""
    program = folder / "python"
    kill = f"mkdir {folder}/killed 2>/dev/null && kill -9 $$"
    program.write_text(f'#!/bin/sh\n{kill}\nexec {sys.executable} "$@"\n')
    program.chmod(0o755)
    return program


def test_caches_are_listed_and_removed(data: Data) -> None:
    rows = data.rows({"messages": talk("a?", "1")})
    path = data("build", "--model", data.model("llama"), "--data", rows).stdout.strip()
    (listed,) = data.json("ls")["caches"]
    assert listed["path"] == path and listed["sources"].endswith("rows.jsonl")
    assert data("gc", "--cache-max", "1GB").returncode == 0 and Path(path).exists()
    assert data("gc", "--cache-max", "0").returncode == 0 and not Path(path).exists()
    assert "no token cache" in data("ls").stdout


def test_refusals_name_what_is_wrong(data: Data) -> None:
    rows = data.rows({"messages": talk("a?", "1")})
    missing = data("check", "--model", data.model("llama"), "--data", data.folder / "no.jsonl")
    assert missing.returncode == 66 and "no.jsonl" in missing.stderr
    no_model = data("check", "--model", data.folder / "nothing", "--data", rows)
    assert no_model.returncode == 65 and "E_MODEL" in no_model.stderr
    assert data("chek").returncode == 64
    assert "yeto data check" in data("--help").stdout


def test_examples_of_the_page_are_true(data: Data) -> None:
    """docs/data/formats.md: files it shows, and what commands print about them."""
    page = (ROOT / "docs/data/formats.md").read_text()
    for name, text in re.findall(r"```jsonl (\S+)\n(.*?)```", page, re.DOTALL):
        (data.folder / name).write_text(text)
    make_tokenizer("chatml").save_pretrained(data.folder / "model")
    examples = re.findall(r"```console\n\$ yeto data (.*?)\n(.*?)```", page, re.DOTALL)
    assert len(examples) >= 2
    for command, printed in examples:
        done = data(*shlex.split(command))
        assert matches(printed, done.stdout), command
