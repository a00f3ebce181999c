# SPDX-License-Identifier: Apache-2.0
"""The default length follows the data, and lost target tokens are reported.

The tokenizers here have about one token for each character.
"""

import json

import pytest
from shared import warm_start
from shared.data.data_command import data
from shared.data.long_sessions import session
from shared.models.chat_fixtures import make_model, talk
from shared.runs.islands import Islands, RunOf
from shared.runs.shape_fixtures import answer

from yeto._core.data import Plan, TokenCache

__all__ = ["data"]  # a fixture


def with_context(data, context):
    model = data.model("qwen")
    (model / "config.json").write_text(json.dumps({"max_position_embeddings": context}))
    return model


def stats(data, rows, *flags, context=262144):
    return data.json("stats", "--model", with_context(data, context), "--data", rows, *flags)


def short_rows(count):
    return [{"messages": talk(f"Question {i}?", f"Answer number {i}.")} for i in range(count)]


def test_short_data_gets_the_usual_length(data):
    rows = data.rows(*short_rows(20))
    now = stats(data, rows)
    assert (now["at_seq_len"]["seq_len"], now["at_seq_len"]["overlong"]) == (2048, "drop")


def test_sessions_are_trained_whole_within_the_context_and_split_beyond_it(data):
    rows = data.rows(*(session(seed, calls=20 + 2 * seed) for seed in range(12)))
    whole, split = stats(data, rows), stats(data, rows, context=4096)
    length = whole["at_seq_len"]
    assert 0 <= length["seq_len"] - whole["lengths"]["longest"] < 1024 < length["seq_len"] / 8
    assert (length["trained_share"], length["split_rows"], length["problem"]) == (1, 0, None)
    length = split["at_seq_len"]
    assert (length["seq_len"], length["overlong"], length["split_rows"]) == (4096, "parts", 12)
    assert length["targets"] == whole["targets"] and split["lengths"] == whole["lengths"]
    # Islands get both flags, and must find the same cache.
    given = stats(data, rows, "--seq-len=4096", "--overlong=parts", context=4096)
    assert given["found"] and given["digest"] == split["digest"]


def test_an_outlier_is_split_and_does_not_set_the_length(data):
    length = stats(data, data.rows(*short_rows(30), session(0, calls=100)))["at_seq_len"]
    assert (length["seq_len"], length["split_rows"], length["trained_share"]) == (2048, 1, 1)


@pytest.mark.parametrize("mode", ["dpo", "kto"])
def test_preference_data_gets_its_length_too(data, mode):
    def row(number, length):
        prompt = {"prompt": talk(f"{number} " + "x" * length)}
        yes, no = ([{"role": "assistant", "content": text}] for text in ("Yes, that.", "No."))
        if mode == "dpo":
            return prompt | {"chosen": yes, "rejected": no}
        return prompt | {"completion": yes, "label": number % 2 == 0}

    rows = data.rows(*(row(number, 4500) for number in range(150)), row(150, 50_000))
    length = stats(data, rows, f"--training-mode={mode}")["at_seq_len"]
    assert (length["seq_len"], length["overlong"], length["rows_above"]) == (5120, "drop", 1)
    assert 0.99 <= length["trained_share"] < 1


def test_long_plain_text_is_cut_into_windows_that_lose_no_target(data):
    found = stats(data, data.rows({"text": "abc " * 3000}), context=4096)
    length = found["at_seq_len"]
    assert (length["overlong"], length["samples"], length["trained_share"]) == ("parts", 3, 1)
    plan = Plan(TokenCache(found["cache"]), seed=0, seq_len=4096, overlong="parts")
    assert sum(one.weights.sum() for one in plan.packed()) == found["targets"]


def held_out_places(found):
    cache = TokenCache(found["cache"])
    places = []
    for validation in (False, True):
        plan = Plan(cache, seed=0, seq_len=1 << 20, validation=validation)
        places.append({str(cache.place(row)) for one in plan.packed() for row in one.rows})
    return [{int(place.rpartition(":")[2]) - 1 for place in side} for side in places]


@pytest.mark.parametrize("flag", ["--val-rows=3", "--val-fraction=0.3"])
def test_the_parts_of_a_session_are_on_one_side_of_a_validation_split(data, flag):
    rows = data.rows(*(session(seed, calls=20) for seed in range(12)))
    trained, held_out = held_out_places(stats(data, rows, flag, "--seq-len=2048"))
    assert not trained & held_out and held_out == held_out_places(stats(data, rows, flag))[1]


def test_so_are_the_parts_that_the_converter_has_made(data):
    metadata = [
        {"format": "codex", "id": f"s{i // 4}", "part": i % 4, "parts": 4} for i in range(40)
    ]
    rows = [row | {"metadata": one} for row, one in zip(short_rows(40), metadata, strict=True)]
    found = stats(data, data.rows(*rows), "--val-fraction=0.3")
    trained, held_out = ({row // 4 for row in side} for side in held_out_places(found))
    assert held_out and not trained & held_out
    assert found["unused_fields"] == []


def test_stats_prints_lengths_and_a_remedy_if_nothing_is_left(data):
    flags = "--model", with_context(data, 65536), "--data", data.rows(session(0, calls=30))
    done = data("stats", *flags, "--seq-len=2048", "--overlong=drop")
    assert done.returncode == 0 and "lengths   median" in done.stdout
    assert "problem: only 0 % of the target tokens are trained at --seq-len 2048" in done.stdout
    assert "; pass --seq-len 9216, or split long rows with --overlong parts" in done.stdout
    assert data("check", *flags, "--seq-len=2048", "--overlong=drop").returncode != 0


@pytest.mark.parametrize("overlong", ["right", "turns"])
def test_truncation_that_was_asked_for_reports_its_lost_targets(data, overlong):
    flags = ["--model", data.model("qwen"), "--data", data.rows(session(0, calls=30)), "--strict"]
    flags += ["--seq-len=2048", f"--overlong={overlong}"]
    done = data("stats", *flags)
    assert done.returncode == 0 and "problem: only " in done.stdout


def test_targets_of_a_row_that_the_template_refuses_count_as_lost(data):
    template = data.folder / "refusing.jinja"
    refusal = "{% if messages | length > 30 %}{{ raise_exception('too many') }}{% endif %}"
    template.write_text(refusal + (data.model("qwen") / "chat_template.jinja").read_text())
    rows = data.rows(*short_rows(30), session(0, calls=100))
    length = stats(data, rows, "--chat-template", template)["at_seq_len"]
    assert length["trained_share"] < 0.2 and "`yeto data check`" in length["remedy"]


def test_a_preview_shows_the_parts(data):
    flags = "--model", data.model("qwen"), "--data", data.rows(session(0, calls=12))
    shown = data.json("preview", *flags, "--seq-len=2048", "--overlong=parts")["rows"]
    assert len(shown) > 1 and all(row["tokens"] <= 2048 for row in shown)
    parts = data("preview", *flags, "--seq-len=2048", "--overlong=parts").stdout
    assert "(part 2 of " in parts and "context of" not in parts
    with_context(data, 2048)
    assert "pass --overlong parts --seq-len 2048" in data("preview", *flags).stdout
    assert "give both flags" in data("preview", *flags, "--overlong=parts").stderr


def test_a_plan_takes_the_longest_length_that_fits_and_prints_its_flag(data):
    wide = {"intermediate_size": 200_000, "hidden_size": 16, "num_hidden_layers": 1}
    model = make_model(data.folder / "wide", "qwen", max_position_embeddings=262144, **wide)
    rows = data.rows(session(0, calls=16, output=5000))
    flags = "--model", str(model), "--data", str(rows), "--gpu=aws:1xl4", "--tiled-mlp=off"
    plan = answer(*flags, env=data.env | {"PYTHONPATH": warm_start.python_path()})
    (note,) = (note for note in plan["warnings"] if "the longest that fits" in note)
    length = int(note.rpartition("pass --seq-len ")[2])
    assert 2048 < length < 30_000 and plan["cost"]["trained_target_share"] == 1
    assert f"--seq-len={length}" in plan["launch_argv"]
    (island,) = plan["islands"]
    assert 0.8 * 24 < island["memory"]["per_gpu_gb"] <= 24


def test_the_automatic_length_counts_on_splitting_rows(data):
    wide = {"intermediate_size": 200_000, "hidden_size": 16, "num_hidden_layers": 1}
    model = make_model(data.folder / "wide", "qwen", max_position_embeddings=262144, **wide)
    rows = data.rows(session(0, calls=16, output=5000))
    flags = f"--model={model}", f"--data={rows}", "--gpu=ssh:8xl4[backend=torch]", "--tiled-mlp=off"
    env = data.env | {"PYTHONPATH": warm_start.python_path()}
    whole, split = answer(*flags, "--context-parallel=1", env=env), answer(*flags, env=env)
    assert "the longest that fits" in str(whole["warnings"])
    assert "the longest that fits" not in str(split["warnings"])
    assert split["memory"]["context_parallel"] > 1


@pytest.mark.slow(reason="trains one more run")
def test_a_resumed_run_keeps_its_length(tmp_path):
    islands = Islands(tmp_path)
    model = make_model(tmp_path / "long", "qwen", max_position_embeddings=8192)
    rows = tmp_path / "sessions.jsonl"
    rows.write_text("".join(json.dumps(session(seed, calls=16)) + "\n" for seed in range(4)))
    flags = "--gpu=local:1xcpu", f"--model={model}", f"--data={rows}", *islands.backend
    islands("launch", *flags, "--name=first", "--output=first", "--seq-len=3072", "--local-steps=1")
    RunOf(islands, "first", tmp_path / "first").expect_end("SUCCEEDED")
    resume = "--resume-from=first", "--allow-weights-only", "--local-steps=1"
    done = islands("launch", *flags, *resume, "--dry-run")
    assert json.loads(done.stdout)["check"]["seq_len"] == 3072, done.stderr


def test_a_run_with_default_flags_trains_all_targets_and_says_so(tmp_path):
    islands = Islands(tmp_path)
    model = make_model(tmp_path / "long", "qwen", max_position_embeddings=3072)
    rows = tmp_path / "sessions.jsonl"
    rows.write_text("".join(json.dumps(session(seed, calls=16)) + "\n" for seed in range(2)))
    flags = "--gpu=local:1xcpu", f"--model={model}", f"--data={rows}", *islands.backend

    done = islands("launch", *flags, "--cluster-prefix=all", "--output=all")
    assert "100 % of the target tokens are trained at --seq-len 3072" in done.stdout, done.stderr
    run = RunOf(islands, "all", tmp_path / "all")
    run.expect_end("SUCCEEDED")
    summary, check = run.json("artifacts/summary.json"), run.json("run.json")["check"]
    assert summary["trained_target_share"] == 1 and summary["problems"] == []
    assert summary["tokens"] == check["tokens"] * float(check["epochs"])

    done = islands("launch", *flags, "--cluster-prefix=cut", "--overlong=right", "--seq-len=1500")
    run = RunOf(islands, "cut", tmp_path / "cut")
    (problem,) = run.wait_for_end()["problems"]
    assert problem["code"] == "lost_targets" and problem["message"] in done.stdout + done.stderr
    assert run.json("artifacts/summary.json")["trained_target_share"] < 0.5
