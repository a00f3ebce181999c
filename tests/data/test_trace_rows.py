# SPDX-License-Identifier: Apache-2.0
"""Goal: converted rows hold what the agent saw, and parts of them train each turn once.

Method: the real executable ($YETO_BIN) on logs in the shape of real ones, written for these tests,
and on generated sessions. The jsonschema package judges the declared tools.
"""

from __future__ import annotations

import json
import os
import re
import runpy
import subprocess

import jsonschema
import pytest
from shared.data.agent_logs import item, says, write_log
from shared.paths import ROOT

write_sessions = runpy.run_path(str(ROOT / "bench/agents/sessions.py"))["write_sessions"]


class Converter:
    """`yeto codex-traces` on the folder `logs`."""

    def __init__(self, path):
        self.path = path
        self.logs = path / "logs"

    def write(self, name, *events):
        write_log(self.logs / f"{name}.jsonl", list(events))

    def run(self, *flags):
        command = [os.path.abspath(os.environ["YETO_BIN"]), "codex-traces", "logs", *flags]
        command += ["--out", "rows.jsonl", "--report", "report.json"]
        return subprocess.run(command, cwd=self.path, capture_output=True, text=True)

    def rows(self, *flags):
        done = self.run(*flags)
        assert done.returncode == 0, done.stderr
        self.printed = done.stdout
        self.report = json.loads((self.path / "report.json").read_text())
        return [json.loads(line) for line in (self.path / "rows.jsonl").read_bytes().splitlines()]


@pytest.fixture
def converter(tmp_path):
    return Converter(tmp_path)


def session(**fields):
    return {"type": "session_meta", "payload": fields}


def calls(name, output="ok", **arguments):
    call = item(type="function_call", name=name, arguments=json.dumps(arguments), call_id=name)
    return call, item(type="function_call_output", call_id=name, output=output)


def talk(request, answer):
    return says("user", request), says("assistant", answer)


def event(kind, **fields):
    return {"type": "event_msg", "payload": {"type": kind, **fields}}


def trained(row):
    """The session of a row, and the texts and tool names that it trains."""
    said = []
    for message in row["messages"]:
        if message["role"] == "assistant" and message.get("train", True):
            said += [message["content"]] if message["content"] else []
            said += [call["function"]["name"] for call in message.get("tool_calls", [])]
    return row["metadata"]["id"], said


def texts(row):
    return [(message["role"], message["content"]) for message in row["messages"]]


def declared(row):
    return {tool["function"]["name"]: tool["function"] for tool in row["tools"]}


def calls_of(row):
    return [call for message in row["messages"] for call in message.get("tool_calls", [])]


def assert_calls_fit_their_tools(row):
    validators = {}
    for name, tool in declared(row).items():
        jsonschema.Draft202012Validator.check_schema(tool["parameters"])
        validators[name] = jsonschema.Draft202012Validator(tool["parameters"])
    for call in calls_of(row):
        validators[call["function"]["name"]].validate(json.loads(call["function"]["arguments"]))


# ---- instructions and context


def test_each_instruction_is_in_the_system_message_once(converter):
    settings = {"developer_instructions": "Be brief.", "user_instructions": "Use tabs.\n"}
    converter.write(
        "new",
        session(id="new", base_instructions={"text": "You are an agent."}),
        session(id="parent", base_instructions={"text": "You were an agent."}),
        says("user", "# AGENTS.md instructions\nUse tabs."),
        {"type": "turn_context", "payload": settings},
        says("user", "q"),
        says("assistant", "a"),
    )
    first_line = {"id": "old", "timestamp": "", "instructions": "Use spaces."}
    converter.write("old", first_line, says("user", "q"), says("assistant", "a"))
    assert [(row["metadata"]["id"], texts(row)[0]) for row in converter.rows()] == [
        (
            "parent",
            ("system", "You are an agent.\n\nBe brief.\n\n# AGENTS.md instructions\nUse tabs."),
        ),
        ("old", ("system", "Use spaces.")),
    ]


def test_instructions_stay_when_a_later_message_repeats_them(converter):
    switch = says("developer", "<model_switch>\nYou are an agent.")
    head = session(base_instructions="You are an agent.")
    converter.write("a", head, *talk("one", "1"), switch, *talk("two", "2"))
    messages = texts(converter.rows()[0])
    assert messages[0] == ("system", "You are an agent.")
    assert messages[3] == ("user", "<model_switch>\nYou are an agent.\n\ntwo")


def test_later_context_joins_the_message_beside_it(converter):
    converter.write(
        "a",
        says("user", "one"),
        says("user", "<skill>how"),
        *calls("f"),
        says("user", "<subagent_notification>done"),
        says("assistant", "1"),
        says("developer", "Plan mode."),
        says("user", "two"),
        says("assistant", "2"),
        says("developer", "Nobody read this."),
    )
    assert texts(converter.rows()[0]) == [
        ("user", "one\n\n<skill>how"),
        ("assistant", ""),
        ("tool", "ok\n\n<subagent_notification>done"),
        ("assistant", "1"),
        ("user", "Plan mode.\n\ntwo"),
        ("assistant", "2"),
    ]
    assert converter.report["noted"] == {"moved-context": 3, "later-context": 1}


def test_an_observation_without_a_call_is_a_user_message(converter):
    steps = [
        {"source": "user", "message": "List."},
        {"source": "agent", "message": "ls", "observation": {"results": [{"content": "a.txt"}]}},
        {"source": "agent", "message": "One file."},
    ]
    converter.write("a", {"schema_version": "ATIF-v1.6", "steps": steps})
    assert texts(converter.rows()[0]) == [
        ("user", "List."),
        ("assistant", "ls"),
        ("user", "a.txt"),
        ("assistant", "One file."),
    ]


def test_an_older_log_names_its_working_directory_and_what_it_lacks(converter):
    converter.write("a", session(cwd="/srv/shop"), *talk("q", "a"))
    context = says("user", "<environment_context>/srv/shop")
    converter.write(
        "b", session(cwd="/srv/shop", base_instructions="Go."), context, *talk("q", "b")
    )
    log = ClaudeLog(cwd="/srv/shop")
    log.user("q")
    log.answer("c")
    converter.write("c", *log.records)
    assert [texts(row)[0][1] for row in converter.rows()] == [
        "Working directory: /srv/shop",
        "Go.\n\n<environment_context>/srv/shop",
        "Working directory: /srv/shop",
    ]
    assert (converter.report["without_prompt"], converter.report["without_tools"]) == (2, 3)
    assert converter.printed.count("warning: ") == 2


def compacted(**payload):
    return {"type": "compacted", "payload": payload}


def test_an_older_compaction_keeps_the_requests_and_the_summary(converter):
    summary = says("assistant", "I did one."), compacted(message="Summary: I did one.")
    head = says("developer", "Rules.")
    converter.write("a", head, *talk("one", "1"), *summary, *talk("two", "2"))
    assert [[text for _, text in texts(row)] for row in converter.rows()] == [
        ["Rules.", "one", "1"],
        ["Rules.", "one\n\nSummary: I did one.\n\ntwo", "2"],
    ]


def test_turns_after_an_encrypted_summary_are_left_out(converter):
    request = says("user", "one")["payload"]
    sealed = compacted(replacement_history=[request, {"type": "compaction"}])
    clear = compacted(replacement_history=[request, says("user", "Summary")["payload"]])
    converter.write("a", *talk("one", "1"), sealed, *talk("two", "2"), clear, *talk("three", "3"))
    assert [trained(row)[1] for row in converter.rows()] == [["1"], ["3"]]
    assert converter.report["noted"]["after-encrypted-summary"] == 1


# ---- tools


def offers(*tools):
    return item(type="additional_tools", role="developer", tools=list(tools))


def test_each_turn_is_trained_with_the_tools_that_it_had(converter):
    script = {
        "type": "namespace",
        "name": "functions",
        "tools": [{"type": "custom", "name": "run"}],
    }
    clock = {"type": "namespace", "name": "clock", "tools": [{"type": "function", "name": "now"}]}
    converter.write("a", offers(script), *talk("one", "1"), offers(clock), *talk("two", "2"))
    converter.write("older", says("user", "q"), *calls("shell", command=["ls"]))
    assert [(list(declared(row)), trained(row)[1]) for row in converter.rows()] == [
        (["run"], ["1"]),
        (["run", "clock__now"], ["2"]),
        (["shell"], ["shell"]),
    ]
    request = {"input": [offers(script, clock, {"type": "web_search"})["payload"]]}
    (converter.path / "request.json").write_text(json.dumps(request))
    older = converter.rows("--tools", "request.json")[-1]
    assert list(declared(older)) == ["run", "clock__now", "shell"]


@pytest.mark.parametrize(
    ("name", "arguments", "output"),
    [
        ("shell", '{"command": ["ls"', "failed to parse function arguments: EOF"),
        ("shell", '{"line": "ls"}', "failed to parse function arguments: missing field"),
        ("shell", '{"command": ["rm"], "why": "x"}', "exec command rejected by user"),
        ("invented", "{}", "unsupported call: invented"),
    ],
)
def test_a_rejected_call_is_context_and_shapes_no_declaration(converter, name, arguments, output):
    failed = calls("shell", "Exit code: 2", command=["ls"])
    converter.write("a", says("user", "a"), *failed)
    (alone,) = converter.rows()
    call = item(type="function_call", name=name, arguments=arguments, call_id="r")
    result = item(type="function_call_output", call_id="r", output=output)
    converter.write("b", says("user", "b"), call, result, *failed)
    rows = converter.rows()
    assert [(row["tools"], trained(row)[1]) for row in rows] == [(alone["tools"], ["shell"])] * 2
    assert rows[1]["messages"][1]["train"] is False and len(calls_of(rows[1])) == 2
    assert converter.report["noted"] == {"rejected-call": 1}


def test_sessions_of_one_client_declare_the_same_tools(converter):
    patch = item(type="custom_tool_call", name="apply_patch", input="*** Begin Patch", call_id="p")
    converter.write("a", says("user", "a"), *calls("shell", command=["ls"], sudo=True), patch)
    converter.write("b", says("user", "b"), *calls("find", text="x", limit=1, tags=[{"id": 1}]))
    converter.write("c", says("user", "c"), *calls("find", text=None, limit=0.5))
    converter.write("d", says("user", "d"), says("assistant", "No tool needed."))
    rows = converter.rows()
    assert len(rows) == 4 and all(row["tools"] == rows[0]["tools"] for row in rows)
    tools = declared(rows[0])
    assert list(tools) == ["apply_patch", "find", "shell"]
    assert {"workdir", "sudo"} < set(tools["shell"]["parameters"]["properties"])
    assert tools["shell"]["description"] and tools["shell"]["parameters"]["required"] == ["command"]
    tag = {"type": "object", "properties": {"id": {"type": "integer"}}, "required": ["id"]}
    assert tools["find"]["parameters"] == {
        "type": "object",
        "properties": {
            "text": {"type": ["string", "null"]},
            "limit": {"type": "number"},
            "tags": {"type": "array", "items": tag},
        },
        "required": ["text", "limit"],
    }
    for row in rows:
        assert_calls_fit_their_tools(row)
    assert converter.report["tools"] == {"given": 0, "known": 2, "inferred": 1}
    assert "tools: 0 given, 2 known, 1 inferred\n" in converter.printed


def test_a_codex_session_declares_one_way_to_run_commands(converter):
    converter.write("a", says("user", "a"), *calls("shell", command=["ls"]))
    converter.write("b", says("user", "b"), *calls("shell", command=["pwd"]))
    converter.write("c", says("user", "c"), *calls("exec_command", cmd="ls"))
    converter.write("d", says("user", "d"), says("assistant", "Hello."))
    names = [list(declared(row)) for row in converter.rows()]
    assert names == [["shell"], ["shell"], ["exec_command"], ["shell"]]


def test_a_tool_that_only_shares_a_known_name_is_inferred(converter):
    converter.write("a", says("user", "a"), *calls("shell", line="ls"))
    assert list(declared(converter.rows()[0])["shell"]["parameters"]["properties"]) == ["line"]
    assert converter.report["tools"] == {"given": 0, "known": 0, "inferred": 1}


def test_rare_tools_are_only_in_the_sessions_that_call_them(converter):
    for number in range(40):
        converter.write(f"{number:02}", says("user", "q"), *calls(f"t{number:02}"), *calls("usual"))
    rows = converter.rows()
    assert [len(row["tools"]) for row in rows] == [32] * 31 + [33] * 9
    assert {"t39", "usual"} < set(declared(rows[-1]))


def test_given_tools_come_first_and_replace_the_others(converter):
    shell = {"name": "shell", "description": "Mine.", "parameters": {"type": "object"}}
    given = [{"type": "function", "function": shell}, {"type": "custom", "name": "apply_patch"}]
    (converter.path / "tools.json").write_text(json.dumps({"model": "m", "tools": given}))
    space = {"type": "namespace", "name": "app", "tools": [{"name": "open", "inputSchema": {}}]}
    converter.write(
        "a",
        session(dynamic_tools=[space, {"name": "shell", "description": "The log's."}]),
        says("user", "q"),
        item(type="function_call", namespace="app", name="open", arguments="{}", call_id="o"),
        *calls("shell", command=["ls"]),
        *calls("added"),
    )
    tools = declared(converter.rows("--tools", "tools.json")[0])
    assert list(tools) == ["shell", "apply_patch", "app__open", "added"]
    assert tools["shell"] == shell
    assert tools["apply_patch"]["parameters"]["required"] == ["input"]
    assert converter.report["tools"] == {"given": 3, "known": 0, "inferred": 1}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (None, "tools.json"),
        ('[\n{"name": "a"},\n]', "line 3 is not valid JSON"),
        ('{"name": "a"}', "must be a list"),
        ("[]", "the list is empty"),
        ('["shell"]', "tool 1 must be an object"),
        ('[{"name": "a"}, {"type": "function"}]', "tool 2 has no name"),
        ('[{"name": "a", "tools": [{}]}]', "tool 1 is a namespace with a tool that has no name"),
        ('[{"name": "a", "description": 1}]', "tool 1 has a description that is not a string"),
        ('[{"name": "a", "parameters": {"path": "string"}}]', "not a JSON Schema"),
        ('[{"name": "a"}, {"function": {"name": "a"}}]', "two tools have the name `a`"),
    ],
)
def test_a_bad_list_of_tools_is_refused(converter, text, error):
    converter.write("a", says("user", "q"), says("assistant", "a"))
    if text is not None:
        (converter.path / "tools.json").write_text(text)
    done = converter.run("--tools", "tools.json")
    assert done.returncode == (65 if text else 66)
    assert error in done.stderr and "tools.json" in done.stderr
    assert not (converter.path / "rows.jsonl").exists()


# ---- redaction


def test_stand_ins_are_the_same_in_a_session_and_differ_between_sessions(converter):
    for number in range(12):
        converter.write(
            f"{number}",
            session(id=f"s{number}"),
            says("user", f"Read file {number} in /Users/quentin."),
            *calls("mail", path="/Users/quentin/a", to={"quentin@corp.io": 1}),
        )
    names = set()
    for row in converter.rows():
        assert not re.search("quentin|redacted", json.dumps(row))
        (name,) = set(re.findall(r"/Users/(\w+)", json.dumps(row)))
        names.add(name)
        assert row["metadata"]["replacements"] == sum(converter.report["redacted"].values()) / 12
    assert len(names) > 8


def test_a_continued_session_replaces_its_start_despite_other_stand_ins(converter):
    start = [says("user", "Look at /Users/quentin."), says("assistant", "Done.")]
    converter.write("a", session(id="a"), *start)
    converter.write("b", session(id="b"), *start, says("user", "Again."), says("assistant", "Ok."))
    assert [row["metadata"]["id"] for row in converter.rows()] == ["b"]


def test_a_call_that_redaction_breaks_is_not_trained(converter):
    (converter.path / "patterns").write_text("ACME.*\n")
    converter.write("a", says("user", "q"), *calls("f", to="ACME"), says("assistant", "a"))
    (row,) = converter.rows("--redact-also", "patterns")
    assert row["messages"][1]["train"] is False and "ACME" not in json.dumps(row)
    assert converter.report["noted"] == {"broken-by-redaction": 1}


# ---- parts


def targets(row):
    answers = (message for message in row["messages"] if message["role"] == "assistant")
    return [message for message in answers if message.get("train", True)]


def with_requests(row):
    """Each trained turn, with the request and the message before it."""
    request = before = None
    for message in row["messages"]:
        request = message if message["role"] == "user" else request
        if message["role"] == "assistant" and message.get("train", True):
            yield request, before, message
        before = message


@pytest.mark.parametrize("hint", [1, 3000, 12000, 30000])
def test_parts_train_each_turn_once_with_what_it_responds_to(converter, hint):
    write_sessions(converter.logs, 3, seed=hint, calls=60)
    wholes = converter.rows()
    calls_in_all = converter.report["calls"]
    rows = converter.rows("--max-tokens-hint", str(hint))
    assert len(wholes) == 3 < len(rows) and converter.report["calls"] == calls_in_all
    for whole in wholes:
        assert_calls_fit_their_tools(whole)
        parts = [row for row in rows if row["metadata"]["id"] == whole["metadata"]["id"]]
        assert [turn for part in parts for turn in with_requests(part)] == [*with_requests(whole)]
        for number, part in enumerate(parts, 1):
            assert part["metadata"] == whole["metadata"] | {"part": number, "parts": len(parts)}
            system, request, *others = part["messages"]
            assert system == whole["messages"][0] and part["tools"] == whole["tools"]
            assert request["role"] == "user" and others[-1] == targets(part)[-1]
            called = [call["id"] for one in others[:-1] for call in one.get("tool_calls", [])]
            assert [one["tool_call_id"] for one in others if one["role"] == "tool"] == called


def test_one_request_is_split_between_calls_and_a_missed_size_is_reported(converter):
    events = [event for n in range(40) for event in calls(f"f{n % 2}", "x" * 400, n=n)]
    instructions = session(base_instructions="i" * 1000)
    converter.write("a", instructions, says("user", "Go."), *events, says("assistant", "Done."))
    rows = converter.rows("--max-tokens-hint", "1600")
    assert 5 < len(rows) < 20 and "too small" not in converter.printed
    assert all(sum(len(text) for _, text in texts(row)) < 3 * 1600 for row in rows)
    assert all(row["messages"][2]["train"] is False for row in rows[1:])
    assert len({row["metadata"]["id"] for row in rows} - {""}) == 1

    rows = converter.rows("--max-tokens-hint", "200")
    assert converter.report["noted"] == {"too-long": len(rows)}
    assert (
        f"--max-tokens-hint is too small for {len(rows)} of {len(rows)} rows" in converter.printed
    )


# ---- forks and interruptions


def write_forks(converter):
    """Returns the history that both have from their parent."""
    history = [*talk("one", "Done."), says("user", "two"), *calls("spawn")]
    fork = [*history, says("user", "review"), *calls("read"), says("assistant", "Done.")]
    converter.write("a", session(id="a", forked_from_id="b"), *fork, *talk("more", "Deeper."))
    converter.write("b", session(id="b", forked_from_id="root"), session(id="root"), *fork)
    return history


def test_a_fork_trains_only_its_own_turns_under_the_id_of_its_root(converter):
    history = write_forks(converter)
    converter.write("c", session(id="root"), *history, says("assistant", "Spawned."))
    spawned = {"subagent": {"thread_spawn": {"parent_thread_id": "a"}}}
    converter.write("d", session(id="d", source=spawned), *talk("look", "Seen."))
    converter.write("e", session(id="unrelated"), *talk("one", "Done."), *talk("bye", "Bye."))
    expected = [
        ("root", ["Deeper."]),
        ("root", ["read", "Done."]),
        ("root", ["Done.", "spawn", "Spawned."]),
        ("root", ["Seen."]),
        ("unrelated", ["Done.", "Bye."]),
    ]
    rows = converter.rows()
    assert [trained(row) for row in rows] == expected
    assert texts(rows[1])[:5] == texts(rows[2])[:5]
    assert (converter.report["noted"], converter.report["calls"]) == ({"copied-turn": 6}, 2)

    parts = converter.rows("--max-tokens-hint", "1")
    assert [said for part in parts[:-1] for said in trained(part)[1]] == [
        said for _, row in expected[:-1] for said in row
    ]
    assert len(parts[0]["messages"]) == 2
    assert trained(converter.rows("--dedup", "off")[1]) == (
        "root",
        ["Done.", "spawn", "read", "Done."],
    )


def test_forks_without_their_parent_train_its_turns_once(converter):
    write_forks(converter)
    assert [trained(row) for row in converter.rows()] == [
        ("root", ["Deeper."]),
        ("root", ["Done.", "spawn", "read", "Done."]),
    ]


def test_an_interrupted_last_turn_keeps_its_completed_calls(converter):
    work = [*talk("go", "Looking."), *calls("f"), says("assistant", "Next."), calls("g")[0]]
    converter.write("a", session(id="a"), *work, event("turn_aborted"))
    undone = [*talk("two", "2"), event("turn_aborted"), event("thread_rolled_back", num_turns=1)]
    converter.write("b", session(id="b"), *talk("one", "1"), *undone)
    assert [trained(row) for row in converter.rows()] == [("a", ["Looking.", "f"]), ("b", ["1"])]
    assert converter.report["noted"] == {"interrupted": 1, "taken-back": 1}


def test_a_row_starts_with_a_request_and_ends_with_a_trained_turn(converter):
    answers = [*talk("a", " \n\nOne."), *talk("b", " Two."), *talk("c", "\n    code")]
    converter.write("a", says("assistant", "Resumed."), *answers, *calls("f"))
    (row,) = converter.rows()
    assert texts(row)[0] == ("user", "(no request recorded)")
    assert trained(row)[1] == ["One.", "Two.", "    code", "f"]
    assert row["messages"][-1]["role"] == "assistant"


# ---- Claude Code


class ClaudeLog:
    """Each record continues the one before it, unless it is given another parent."""

    def __init__(self, name="r", **fields):
        self.name = name
        self.fields = {"sessionId": "s", "isSidechain": False} | fields
        self.records = []

    def add(self, kind, **fields):
        parent = self.records[-1]["uuid"] if self.records else None
        uuid = f"{self.name}{len(self.records)}"
        self.records.append(
            {"type": kind, "uuid": uuid, "parentUuid": parent} | self.fields | fields
        )
        return uuid

    def user(self, content, **fields):
        return self.add("user", message={"role": "user", "content": content}, **fields)

    def block(self, response, model="claude", **block):
        message = {"id": response, "role": "assistant", "model": model, "content": [block]}
        return self.add("assistant", message=message)

    def answer(self, text, **fields):
        return self.block(text, type="text", text=text, **fields)

    def call(self, response, call, name, **arguments):
        self.block(response, type="tool_use", id=call, name=name, input=arguments)

    def result(self, call, content):
        self.user([{"type": "tool_result", "tool_use_id": call, "content": content}])


IMAGE = {"type": "image", "source": {"type": "base64", "data": "iVBORw0KGgo"}}


def test_the_blocks_of_a_claude_code_response_are_one_turn(converter):
    log = ClaudeLog()
    log.user([{"type": "text", "text": "Compare."}, IMAGE])
    log.block("m1", type="thinking", thinking="Both at once.", signature="x")
    log.block("m1", type="text", text="Reading.")
    log.call("m1", "t1", "Read", file_path="a.png")
    log.result("t1", [{"type": "text", "text": "a"}, IMAGE])
    log.add("progress", data={"message": {"type": "user", "message": "of a subagent"}})
    log.call("m1", "t2", "mcp__db__find", key=1)
    log.result("t2", [{"type": "tool_reference", "tool_name": "x"}])
    log.block("Same.", type="redacted_thinking", data="x")
    log.answer("Same.")
    converter.write("a", {"type": "summary", "summary": "A title"}, *log.records, *log.records[:3])
    (row,) = converter.rows("--reasoning", "keep")
    assert texts(row) == [
        ("user", "Compare.\n\n(media left out)"),
        ("assistant", "Reading."),
        ("tool", "a\n(media left out)"),
        ("tool", "x\n\nTool loaded."),
        ("assistant", "Same."),
    ]
    assert row["messages"][1]["reasoning_content"] == "Both at once."
    names = {"format": "claude-code", "id": "s", "model": "claude"}
    assert row["metadata"] == names | {"part": 1, "parts": 1, "replacements": 0}
    assert_calls_fit_their_tools(row)
    assert converter.report["tools"] == {"given": 0, "known": 1, "inferred": 1}
    assert (converter.report["noted"]["media"], converter.report["encrypted_reasoning"]) == (2, 1)


def test_what_claude_code_writes_itself_is_context_and_never_a_target(converter):
    log = ClaudeLog()
    log.user("Review.")
    log.call("m1", "t1", "Skill", skill="review")
    log.result("t1", "Launching")
    log.user([{"type": "text", "text": "How to review"}], isMeta=True)
    log.add("attachment", attachment={"type": "todo_reminder"})
    log.answer("Fine.")
    log.user("[Request interrupted by user]")
    log.answer("API Error: 500", model="<synthetic>")
    log.add("system", subtype="compact_boundary", content="Compacted", parentUuid=None)
    log.user("The summary", isCompactSummary=True)
    log.add("attachment", attachment=dict(type="queued_command", commandMode="prompt", prompt="Go"))
    log.answer("Going.")
    converter.write("a", *log.records)
    before, after = converter.rows()
    assert texts(before) == [
        ("user", "Review."),
        ("assistant", ""),
        ("tool", "Launching\n\nHow to review"),
        ("assistant", "Fine."),
    ]
    assert texts(after) == [("user", "The summary\n\nGo"), ("assistant", "Going.")]
    noted = {"attachment": 1, "client-message": 1, "compacted": 1, "moved-context": 1}
    assert converter.report["noted"] == noted


def test_the_tools_of_claude_code_may_follow_its_first_response(converter):
    log = ClaudeLog()
    snapshot = {"type": "prompt_snapshot", "systemPrompt": ["Be brief.", "Be kind."]}
    log.user("q")
    log.add("attachment", attachment=snapshot)
    log.call("m1", "t1", "Read", file_path="a")
    log.result("t1", "text")
    log.add("attachment", attachment=snapshot | {"tools": [{"schema": {"name": "Read"}}]})
    log.answer("a")
    converter.write("a", *log.records)
    (row,) = converter.rows()
    assert (texts(row)[0], list(declared(row))) == (("system", "Be brief.\n\nBe kind."), ["Read"])
    assert "warning" not in converter.printed


@pytest.mark.parametrize(
    ("lost", "said"),
    [(2, ["1", "3"]), (3, ["1", "3"]), (4, ["1", "Bash", "3"]), (5, ["1", "Bash", "3"])],
)
def test_the_rest_of_a_turn_is_not_trained_after_a_missing_parent(converter, lost, said):
    log = ClaudeLog()
    log.user("one")
    log.answer("1")
    log.user("two")
    log.call("m1", "t1", "Bash", command="ls")
    log.result("t1", "a")
    log.answer("2")
    log.user("three")
    log.answer("3")
    del log.records[lost]
    converter.write("a", *log.records)
    assert trained(converter.rows()[0])[1] == said


def test_a_rewind_in_claude_code_removes_the_abandoned_turns(converter):
    log = ClaudeLog()
    log.user("one")
    kept = log.answer("1")
    for request, answer in (("two", "2"), ("three", "3"), ("four", "4")):
        log.user(request, parentUuid=kept)
        log.answer(answer)
    converter.write("a", *log.records)
    assert [text for _, text in texts(converter.rows()[0])] == ["one", "1", "four", "4"]
    assert converter.report["noted"] == {"taken-back": 2}


def test_a_local_command_of_an_older_claude_code_is_no_rewind(converter):
    log = ClaudeLog()
    caveat = log.user("Caveat: The messages below were generated by the user.", isMeta=True)
    log.user("one")
    log.answer("1")
    log.user("<bash-input>ls</bash-input>", parentUuid=caveat)
    log.answer("2")
    converter.write("a", *log.records)
    assert [text for role, text in texts(converter.rows()[0]) if role == "assistant"] == ["1", "2"]


def test_history_that_claude_code_writes_again_in_one_log_is_trained_once(converter):
    first, again = ClaudeLog("first"), ClaudeLog("again")
    for log in first, again:
        log.user("one")
        log.answer("1")
    again.user("two")
    again.answer("2")
    converter.write("a", *first.records, *again.records)
    answers = [
        [(one["content"], one.get("train", True)) for one in row["messages"][1::2]]
        for row in converter.rows()
    ]
    assert answers == [[("1", True)], [("1", False), ("2", True)]]


@pytest.mark.parametrize("order", [(0, 2, 1, 3, 4), (0, 3, 2, 1, 4), (4, 3, 2, 1, 0)])
def test_claude_code_records_follow_their_parents(converter, order):
    log = ClaudeLog()
    log.user("Read.", parentUuid="in another file")
    log.call("m1", "t1", "Read", file_path="a")
    log.result("t1", "text")
    log.user("A hint", isMeta=True)
    log.answer("Done.")
    converter.write("a", *(log.records[i] for i in order))
    assert [text for _, text in texts(converter.rows()[0])] == [
        "Read.",
        "",
        "text\n\nA hint",
        "Done.",
    ]
    assert converter.report["dropped"] == {}


def test_claude_code_records_that_are_their_own_ancestors_are_read(converter):
    log = ClaudeLog()
    log.user("q", parentUuid="r1")
    log.answer("a")
    converter.write("a", *log.records)
    assert texts(converter.rows()[0]) == [("user", "q"), ("assistant", "a")]


@pytest.mark.parametrize(
    "copied", [{}, {"sessionId": "t"}, {"sessionId": "t", "forkedFrom": {"sessionId": "s"}}]
)
def test_history_that_claude_code_copied_is_trained_once(converter, copied):
    first, resumed = ClaudeLog(), ClaudeLog("n", sessionId="t")
    for text in ("1", "2", "3"):
        first.user(f"{text}?")
        first.answer(text)
    resumed.records = [record | copied for record in first.records[2:4]]
    resumed.user("4?")
    resumed.answer("4")
    converter.write("a", *resumed.records)
    converter.write("b", *first.records)
    assert [trained(row) for row in converter.rows()] == [("s", ["4"]), ("s", ["1", "2", "3"])]


def test_each_claude_code_subagent_is_a_conversation_of_its_own(converter):
    main = ClaudeLog("main")
    subagents = [ClaudeLog("x", isSidechain=True), ClaudeLog("y", isSidechain=True)]
    in_own_file = ClaudeLog("z", isSidechain=True, agentId="z")
    for log in (main, *subagents, in_own_file):
        log.user(f"{log.name}?")
        log.answer(f"{log.name}!")
    mixed = zip(main.records, *(log.records for log in subagents), strict=True)
    converter.write("a", *(record for records in mixed for record in records))
    converter.write("b/subagents/agent-z", *in_own_file.records)
    assert [texts(row) for row in converter.rows()] == [
        [("user", f"{name}?"), ("assistant", f"{name}!")] for name in ("main", "x", "y", "z")
    ]
