# SPDX-License-Identifier: Apache-2.0
"""`yeto eval` on conversations with tool calls."""

import json
import random
import re
import subprocess

import pytest
from shared.models.chat_fixtures import make_model, talk
from shared.openai_server import completion, server
from transformers import AutoTokenizer

from yeto.api.command import program
from yeto.errors import YetoError
from yeto.inference.calls import action_of_text
from yeto.inference.eval import run
from yeto.inference.models import Models
from yeto.inference.request import Request
from yeto.inference.rows import read_rows
from yeto.inference.scoring import answer_limits
from yeto.inference.server_rows import ServerReader
from yeto.rl.agents.call_formats import Call
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.scoring.intervals import compare

__all__ = ["server"]

TOOLS = [{"type": "function", "function": {"name": name, "parameters": {}}} for name in "fg"]
DONE = {"role": "assistant", "content": "Done."}


def call(name="f", **arguments):
    return {"type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}


def calling(*calls):
    return {"role": "assistant", "content": "", "tool_calls": list(calls)}


def session(request, calls=2, output="ok", **columns):
    """Each result says which call is due next."""
    messages = talk(request, system="Be brief.")
    for n in range(calls):
        messages += [calling(call(n=n)), {"role": "tool", "content": f"{output} {calls - n - 1}"}]
    return {"messages": [*messages, DONE], "tools": TOOLS} | columns


def agent(name):
    """Knows when a call is due in a `session`, and with which argument."""

    def respond(body):
        calls = [one["tool_calls"][0] for one in body["messages"] if one.get("tool_calls")]
        if body["messages"][-1]["content"].endswith(" 0"):
            return completion("Done.")
        n = json.loads(calls[-1]["function"]["arguments"])["n"] + 1 if calls else 0
        return completion(None, "tool_calls", tool_calls=[call(name, n=n)])

    return respond


def write(folder, rows):
    path = folder / "rows.jsonl"
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def command(*words):
    done = subprocess.run([program(), "eval", *words], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def request_of(result, data, *flags, seq_len=32768, **own):
    own = dict(data=data, data_kind="auto", turns=200) | own
    return Request("eval", list(flags), str(result), "json", "cpu", "hf", seq_len, **own)


@pytest.fixture
def evaluate(server, tmp_path, capsys):
    def ask(rows, *flags, **own):
        server.bodies.clear()
        run(request_of("", write(tmp_path, rows), *flags, url=server.url, **own), tmp_path)
        return json.loads(capsys.readouterr().out)

    return ask


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_model(tmp_path_factory.mktemp("model"), "qwen", max_position_embeddings=1500)


def values(report):
    return {name: metric["result"]["value"] for name, metric in report["metrics"].items()}


def outcomes(report):
    return {name: n for name, n in report["tool_calls"]["outcomes"]["result"].items() if n}


def test_a_server_that_always_calls_the_wrong_tool_scores_zero(server, tmp_path):
    server.respond = lambda body: completion(None, "tool_calls", tool_calls=[call("g", n=0)])
    data, out = write(tmp_path, [session(f"task {n}") for n in "abcd"]), tmp_path / "out.jsonl"
    text = " ".join(command("--url", server.url, "--data", data, "--out", out).split())
    assert "turns asked 12 of 12" in text
    assert "call_match 4 8 0.000 [" in text and "tool_match 4 8 0.000 [" in text
    assert "exact_match 4 12 0.000 [" in text and "1.000" not in text
    assert "wrong tool 8" in text and "unwanted call 4" in text
    record = json.loads(out.read_text().splitlines()[1])
    assert (record["row"], record["turn"]) == (f"{data}:1", 5)
    assert record["reference_calls"] == [{"name": "f", "arguments": {"n": 1}}]
    assert record["answers"]["result"][0]["calls"] == [{"name": "g", "arguments": {"n": 0}}]


def test_the_closing_sentence_does_not_hide_the_calls(server, evaluate):
    rows = [session(f"task {n}") for n in "abc"]
    server.respond = agent("f")
    assert values(evaluate(rows)) == {"call_match": 1, "tool_match": 1, "exact_match": 1}
    server.respond = agent("g")
    report = evaluate(rows)
    assert values(report) == {"call_match": 0, "tool_match": 0, "exact_match": 1 / 3}
    checks = report["tool_calls"]["checks"]
    assert [checks[name]["turns"] for name in ("call_parses", "no_call_when_not_due")] == [6, 3]
    assert [report["metrics"]["exact_match"][key] for key in ("rows", "turns")] == [3, 9]


FIRST, SECOND = call(path="A.py", lines=[1, 2], all=True), call("g")
AS_TEXT = '<tool_call>{"name": "f", "arguments": {"path": "A.py"}}</tool_call>'


@pytest.mark.parametrize(
    ("calls", "outcome"),
    [
        ([FIRST, SECOND], "right_call"),
        ([SECOND, call(all=True, lines=[1.0, 2], path="A.py")], "right_call"),
        ([call(path="a.py", lines=[1, 2], all=True), SECOND], "wrong_arguments"),
        ([call(path="A.py", lines=[2, 1], all=True), SECOND], "wrong_arguments"),
        ([call(path="A.py", lines=["1", 2], all=True), SECOND], "wrong_arguments"),
        ([call(path="A.py", lines=[1, 2], all=1), SECOND], "wrong_arguments"),
        ([FIRST], "wrong_tool"),
        ([FIRST, SECOND, SECOND], "wrong_tool"),
        ([FIRST, {"function": {"name": "g", "arguments": "{"}}], "malformed_call"),
        ([], "missing_call"),
    ],
)
def test_parallel_calls_are_compared_as_json(server, evaluate, calls, outcome):
    server.respond = lambda body: completion(None, tool_calls=calls)
    report = evaluate([{"messages": [*talk("q"), calling(FIRST, SECOND)], "tools": TOOLS}])
    assert outcomes(report) == {outcome: 1}
    assert (
        values(report)["call_match"] == values(report)["exact_match"] == (outcome == "right_call")
    )


def test_a_call_that_the_server_returns_as_text_does_not_count(server, evaluate):
    server.respond = lambda body: completion(AS_TEXT)
    report = evaluate([{"messages": [*talk("q"), calling(call(path="A.py"))]}])
    assert outcomes(report) == {"missing_call": 1} and not any(values(report).values())
    assert any("returned a call as text: 1" in note for note in report["notes"])
    (tool,) = server.bodies[0]["tools"]  # The row declares none.
    assert tool["function"]["parameters"]["properties"] == {"path": {"type": "string"}}


def test_the_sample_follows_the_seed_and_has_only_trained_turns(server, evaluate):
    def asked(rows, **own):
        report = evaluate(rows, **own)
        assert report["tool_calls"]["turns"] == 39
        return sorted(json.dumps(body["messages"]) for body in server.bodies)

    rows = [session(f"task {n}", calls=9) for n in "abcd"]
    rows[0]["messages"][2]["train"] = False
    sample = asked(rows, turns=7)
    assert len(sample) == 7 and sample == asked(rows[::-1], turns=7) != asked(rows, turns=7, seed=1)
    assert len(asked(rows, turns=0)) == 39


def test_data_without_calls_is_asked_only_at_its_last_answers(server, evaluate):
    rows = [{"messages": talk(f"q{n}", "a", "b", "yes"), "tools": TOOLS} for n in range(3)]
    report = evaluate(rows, turns=1)
    assert values(report) == {"exact_match": 1} and len(server.bodies) == 3
    assert report["tool_calls"] is report["metrics"]["exact_match"]["sessions"] is None


def test_the_parts_of_a_session_are_one_session(server, evaluate):
    parts = [dict(format="codex", id=name, part=n, parts=2) for name in "abcd" for n in (1, 2)]
    rows = [session(f"task {n}.", metadata=part) for n, part in enumerate(parts)]
    metric = evaluate(rows)["metrics"]["call_match"]
    assert (metric["sessions"], metric["rows"], metric["turns"]) == (4, 8, 16)
    report = evaluate(rows[:4])
    assert report["metrics"]["call_match"]["result"]["low"] is None
    assert any("at least 3 sessions" in note for note in report["notes"])


@pytest.mark.parametrize("sessions", [8, 30])
def test_intervals_cover_the_true_value_although_turns_are_correlated(sessions):
    rng, trials = random.Random(0), 200
    covered = {"result": 0, "difference": 0, "as independent": 0}
    for _ in range(trials):
        base, result = {}, {}
        for number in range(sessions):
            shares = rng.betavariate(1, 1), rng.betavariate(1.5, 1)  # Their means are 0.5 and 0.6.
            for turn in range(rng.choice([2, 10, 20, 40])):
                base[number, turn], result[number, turn] = ((rng.random() < p, 1) for p in shares)
        metric = compare(result, base, session_of=lambda key: key[0])
        alone = compare(result).result
        covered["result"] += metric.result.low <= 0.6 <= metric.result.high
        covered["difference"] += metric.difference.low <= 0.1 <= metric.difference.high
        covered["as independent"] += alone.low <= 0.6 <= alone.high
    assert covered.pop("as independent") < 0.7 * trials
    assert all(0.92 * trials <= count < trials for count in covered.values()), covered


def test_a_history_is_shortened_until_the_server_takes_it(server, evaluate):
    taken = []

    def respond(body):
        if len(json.dumps(body["messages"])) > 3000:
            return 400, {"error": "the request exceeds the available context size"}, {}
        taken.append(body["messages"])
        return agent("f")(body)

    server.respond = respond
    rows = [session("task", 12, "x" * 500), session("big", 1, "x" * 9000), session("x" * 5000, 1)]
    report = evaluate(rows)
    assert outcomes(report) == {"right_call": 13, "right_no_call": 3}
    assert report["shortened_prompts"] >= 9 and report["server"]["too_long_prompts"] == 1
    for messages in taken:
        roles = [one["role"] for one in messages]
        assert roles == ["system", "user", *["assistant", "tool"] * (len(roles) // 2 - 1)]
    with pytest.raises(YetoError, match="context size"):
        evaluate([{"messages": [*talk("x" * 5000), calling(call())]}])


def test_a_long_call_gets_space_without_taking_it_from_the_others(server, evaluate):
    evaluate([{"messages": [*talk("q"), calling(call(patch="x" * n))]} for n in (1, 9000)])
    short, long = sorted(body["max_tokens"] for body in server.bodies)
    assert short == 512 and long > 6000


def test_a_local_model_is_asked_each_turn_as_transformers_renders_it(model, tmp_path):
    rows = [session("short"), session("long", 12, "x" * 200), {"messages": talk("a", "b")}]
    models = Models(request_of(model, write(tmp_path, rows)), tmp_path)
    found = read_rows(models)
    plain, *turns = found.questions
    assert (plain.due_calls, len(turns), found.turns) == (None, 16, 16)
    alone = ServerReader(models.request, models.options).read().questions
    assert [one.name for one in alone] == [one.name for one in found.questions]
    render = AutoTokenizer.from_pretrained(model).apply_chat_template
    for one in turns:
        wanted = render(one.query.content, tools=TOOLS, add_generation_prompt=True).input_ids
        assert one.prompt.ids == wanted and len(wanted) + one.reference_tokens < 1500
    last = turns[-1].row
    assert last.is_shortened and not turns[2].row.is_shortened
    assert last.prompt[1]["content"] == "long" and last.prompt[-1]["content"].endswith("x 0")
    assert set(answer_limits(models, found)) <= {512, 8192}


def test_the_loss_has_each_target_of_a_long_session_once(model, tmp_path):
    data = write(tmp_path, [session("short"), session("long", 12, "x" * 200)])
    short, parts = read_rows(Models(request_of(model, data, loss_only=True), tmp_path)).scored
    assert len(short) == 1 < len(parts) and all(len(one.ids) < 1500 for one in parts)
    decode = AutoTokenizer.from_pretrained(model).decode
    targets = "".join(decode(one.ids[begin:end]) for one in parts for begin, end, _ in one.spans)
    assert re.findall(r'"n": (\d+)|Done', targets) == [*map(str, range(12)), ""]


def test_a_template_without_parallel_calls_is_asked_as_it_was_trained(tmp_path):
    model = make_model(tmp_path / "model", "llama", max_position_embeddings=1500)
    results = [{"role": "tool", "content": text} for text in ("one", "two")]
    messages = [*talk("go"), calling(call(n=1), call(n=2)), *results, DONE]
    data = write(tmp_path, [{"messages": messages, "tools": TOOLS}])
    first, last = read_rows(Models(request_of(model, data), tmp_path)).questions
    assert first.due_calls == [Call("f", {"n": 1})]
    assert [one["role"] for one in last.row.prompt] == ["user", *["assistant", "tool"] * 2]


@pytest.mark.parametrize(
    ("text", "outcome"),
    [
        (AS_TEXT, "right_call"),
        (f"I will read it.\n{AS_TEXT}", "right_call"),
        (AS_TEXT.replace("A.py", "a.py"), "wrong_arguments"),
        (AS_TEXT.replace("}}", "}"), "malformed_call"),
        (AS_TEXT.removesuffix("</tool_call>"), "malformed_call"),
        ("f(path='A.py')", "missing_call"),
    ],
)
def test_local_answers_are_read_with_the_parser_of_rl(model, tmp_path, text, outcome):
    chat = Models(request_of(model, "unused"), tmp_path).chat
    action = action_of_text(ReplyParser(chat), "", text, TOOLS)
    assert action.outcome([Call("f", {"path": "A.py"})], is_cut=False) == outcome


@pytest.mark.slow(reason="starts one more engine")
def test_a_local_model_is_compared_with_a_server_over_sessions(model, server, tmp_path):
    server.respond = agent("f")
    data = write(tmp_path, [session(f"task {n}", 1) for n in "abcdefgh"])
    flags = "--url", server.url, "--data", data, "--max-new-tokens=2", "--json"
    report = json.loads(command(model, *flags))
    metric = report["metrics"]["call_match"]
    assert (metric["base"]["value"], metric["result"]["value"], metric["sessions"]) == (1, 0, 8)
    assert metric["difference"]["high"] < 0 and report["metrics"]["loss"]["sessions"] == 8
    assert report["server"]["different_answers"] == 16
