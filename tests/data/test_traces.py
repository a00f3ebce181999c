# SPDX-License-Identifier: Apache-2.0
"""Goal: logs of agents become rows that can be trained, by the commands of the page.

Method: the real executable ($YETO_BIN) on small logs; its rows through `yeto data`; an endpoint on
loopback for missing reasoning. What becomes of each log is tested in src/yeto/data/traces.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from shared.data.agent_logs import item, says, write_log
from shared.models.chat_fixtures import make_tokenizer
from shared.paths import ROOT

PAGE = (ROOT / "docs/data/traces.md").read_text()


class Folder:
    """`yeto` in a folder of its own, without a network."""

    def __init__(self, path: Path) -> None:
        self.program = str(Path(os.environ["YETO_BIN"]).resolve())
        self.path = path
        self.env = dict(os.environ, YETO_HOME=str(path / "home"), NO_COLOR="1", HF_HUB_OFFLINE="1")

    def __call__(
        self, *args: str | Path, program: str = "", **env: str
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [program or self.program, *map(str, args)],
            env=self.env | env,
            cwd=self.path,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=300,
        )

    def rows(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in (self.path / "rows.jsonl").read_text().splitlines()]


@pytest.fixture
def yeto(tmp_path: Path) -> Folder:
    return Folder(tmp_path)


SESSION = [
    {"type": "session_meta", "payload": {"id": "s", "dynamic_tools": [
        {"name": "shell", "description": "runs", "inputSchema": {"type": "object"}}]}},
    says("user", "How many lines?"),
    item(type="reasoning", summary=[{"type": "summary_text", "text": "I count them."}]),
    item(type="function_call", name="shell", arguments='{"cmd": "wc -l a"}', call_id="c"),
    item(type="function_call_output", call_id="c", output="12 a\n"),
    says("assistant", "Twelve."),
]  # fmt: skip


def test_a_turn_that_only_thought_leaves_no_empty_answer(tmp_path: Path) -> None:
    def said(role: str, text: str) -> dict[str, object]:
        return {"type": "message", "role": role, "content": [{"type": "input_text", "text": text}]}

    thought = {"type": "reasoning", "summary": [{"type": "summary_text", "text": "hm"}]}
    items = [said("user", "one"), thought, said("user", "two"), said("assistant", "done"), thought]
    log, out = tmp_path / "log.jsonl", tmp_path / "rows.jsonl"
    log.write_text(
        "".join(json.dumps({"type": "response_item", "payload": i}) + "\n" for i in items)
    )
    subprocess.run([os.environ["YETO_BIN"], "codex-traces", log, "--out", out], check=True)
    assert [one["content"] for one in json.loads(out.read_text())["messages"]] == [
        "one\n\ntwo",
        "done",
    ]


def test_the_example_of_the_page_is_true(yeto: Folder) -> None:
    (log,) = re.findall(r"```jsonl log.jsonl\n(.*?)```", PAGE, re.DOTALL)
    (yeto.path / "log.jsonl").write_text(log)
    ((command, printed),) = re.findall(r"```console\n\$ yeto (.*?)\n(.*?)```", PAGE, re.DOTALL)
    done = yeto(*shlex.split(command))
    assert done.stdout == printed, done.stderr
    (row,) = re.findall(r"```json rows.jsonl\n(.*?)```", PAGE, re.DOTALL)
    assert yeto.rows() == [json.loads(row)]


def test_every_command_of_the_page_runs(yeto: Folder, endpoint: Endpoint) -> None:
    write_log(yeto.path / ".codex/sessions/2026/02/03/rollout.jsonl", SESSION)
    write_log(yeto.path / "logs/a.jsonl.gz", [*SESSION[:5], says("assistant", "See ticket 4711.")])
    request = {"type": "user", "sessionId": "s", "parentUuid": None, "message": {"content": "Hi."}}
    write_log(
        yeto.path / ".claude/projects/app/s.jsonl", [request, request | {"type": "assistant"}]
    )
    make_tokenizer("smollm2").save_pretrained(yeto.path / "SmolLM2-135M-Instruct")
    (yeto.path / "yeto").symlink_to(yeto.program)
    blocks = re.findall(r"^```(.*)\n((?:(?!```).*\n)*)```$", PAGE, re.MULTILINE)
    for name, text in (block for block in blocks if block[0].startswith("text ")):
        (yeto.path / name.split()[1]).write_text(text)
    commands = [text for name, text in blocks if not name]
    assert len(commands) == 5
    printed = []
    for text in commands:
        (yeto.path / "rows.jsonl").unlink(missing_ok=True)
        script = text.replace("http://localhost:8000/v1", endpoint.url)
        path = os.pathsep.join([str(yeto.path), os.environ["PATH"]])
        done = yeto("-ec", script, program="bash", PATH=path, HOME=str(yeto.path),
                    OPENAI_API_KEY="key")  # fmt: skip
        assert done.returncode == 0, f"{text}\n{done.stderr}"
        printed.append(done.stdout)
        assert len(yeto.rows()) == 1
    assert "wc -l a" in printed[0] and "Twelve." in printed[0]
    assert "1 given" in printed[1] and "1 custom" in printed[3] and len(endpoint.bodies) == 1


def test_rows_are_checked_and_shown_with_tools_and_reasoning(yeto: Folder) -> None:
    write_log(yeto.path / "logs/2026/02/rollout.jsonl.gz", SESSION)
    done = yeto("codex-traces", "logs", "--out", "rows.jsonl", "--reasoning", "keep")
    assert done.returncode == 0, done.stderr
    make_tokenizer("qwen").save_pretrained(yeto.path / "model")
    common = ("--model", "model", "--data", "rows.jsonl")
    checked = yeto("data", "check", *common, "--strict", "-o", "json")
    assert checked.returncode == 0, checked.stderr
    assert json.loads(checked.stdout)["source_rows"] == 1
    shown = yeto("data", "preview", *common).stdout
    for text in ("I count them.", "wc -l a", "12 a", "Twelve.", "runs"):
        assert text in shown, shown


def test_the_program_has_a_name_of_its_own(yeto: Folder) -> None:
    write_log(yeto.path / "a.jsonl", SESSION)
    link = yeto.path / "yeto-codex-traces"
    link.symlink_to(yeto.program)
    done = yeto("a.jsonl", "--out", "rows.jsonl", "--report", "r.json", "-o", "json",
                program=str(link))  # fmt: skip
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert report == json.loads((yeto.path / "r.json").read_text())
    assert (report["rows"], report["calls"], report["files"][0]["format"]) == (1, 1, "codex")


def test_refusals_name_what_is_wrong(yeto: Folder) -> None:
    write_log(yeto.path / "a.jsonl", SESSION)
    (yeto.path / "patterns").write_text("# names\n(open\n")
    (yeto.path / "bad.jsonl").write_text((yeto.path / "a.jsonl").read_text() + '{"type":')
    out = ("--out", "rows.jsonl")
    for arguments, code, text in [
        (out, 64, "~/.codex/sessions"),
        (("a.jsonl",), 64, "--out"),
        (("a.jsonl", *out, "--no-redact"), 64, "--yes"),
        (("a.jsonl", *out, "--backfill", "http://x"), 64, "--reasoning keep"),
        (("no.jsonl", *out), 66, "no.jsonl"),
        (("patterns", *out), 65, ".jsonl"),
        (("a.jsonl", *out, "--redact-also", "patterns"), 65, "(open"),
        (("bad.jsonl", *out, "--strict"), 65, "bad.jsonl:7"),
        (("a.jsonl", "--out", "no/rows.jsonl"), 1, "no/rows.jsonl"),
    ]:
        done = yeto("codex-traces", *arguments)
        assert done.returncode == code and text in done.stderr, done.stderr
        assert not (yeto.path / "rows.jsonl").exists()
    assert yeto("codex-traces", "bad.jsonl", *out, "--strict", "--report=r.json").returncode == 65
    assert json.loads((yeto.path / "r.json").read_text())["bad_lines"] == 1
    assert yeto("codex-traces", "bad.jsonl", *out).returncode == 0
    assert sorted(path.name for path in yeto.path.iterdir() if path.name.startswith(".")) == []


OTHER_LOGS = {
    "OpenHands": [{"source": "user", "action": "message", "message": "Run the tests."}],
    "Copilot CLI": [{"type": "user.message", "data": {"content": "Count the files."}}],
    "Gemini CLI": [{"sessionId": "s", "projectHash": "0f", "messages": []}],
    "Qwen Code": [{"sessionId": "s", "parentUuid": None, "type": "user", "message": {"parts": []}}],
    "OpenCode": [{"info": {"id": "ses_1"}, "messages": []}],
    "Cline": [{"ts": 1, "type": "say", "say": "text", "text": "Hi."}],
    "ATIF-v2.0": [{"type": "meta", "meta": {"schema_version": "ATIF-v2.0"}}],
}


@pytest.mark.parametrize("agent", OTHER_LOGS)
def test_logs_of_other_agents_are_refused_by_name(yeto: Folder, agent: str) -> None:
    write_log(yeto.path / "logs/a.jsonl", SESSION)
    write_log(yeto.path / "logs/b.jsonl", OTHER_LOGS[agent])
    (yeto.path / "c.json").write_text(json.dumps(OTHER_LOGS[agent], indent=1))
    for source, name in ("logs", "logs/b.jsonl"), ("c.json", "c.json"):
        done = yeto("codex-traces", source, "--out", "rows.jsonl")
        assert done.returncode == 65 and not (yeto.path / "rows.jsonl").exists()
        assert all(text in done.stderr for text in (agent, name, "ATIF v1")), done.stderr


def test_an_unknown_format_is_not_guessed(yeto: Folder) -> None:
    events = [{"type": "message", "role": role, "content": "Hi."} for role in ("user", "assistant")]
    write_log(yeto.path / "logs/lines.jsonl", events)
    write_log(yeto.path / "logs/events.json", [{"events": events}])
    steps = [{"source": source, "message": "Hi."} for source in ("user", "agent")]
    write_log(yeto.path / "logs/steps.json", [{"steps": steps}])
    done = yeto("codex-traces", "logs", "--out", "rows.jsonl")
    assert done.returncode == 65 and "3 not-a-trace" in done.stderr, done.stderr


def test_atif_rows_have_the_context_that_the_model_had(yeto: Folder) -> None:
    compaction = {
        "observation": {"results": [{"content": "Summary."}]},
        "extra": {"context_management": {"type": "compaction", "boundary": "replace"}},
    }
    steps = [
        {"source": "system", "message": "Be brief."},
        {"source": "user", "message": "One?"},
        {"source": "agent", "message": "Merged.", "llm_call_count": 3},
        {"source": "user", "message": "Two?"},
        {"source": "agent", "message": "Two.", "llm_call_count": 1},
        {"source": "system", "message": "The context was compacted.", **compaction},
        {"source": "agent", "message": "Three."},
    ]
    tools = [{"type": "function", "function": {"name": "f", "description": "d", "parameters": {}}}]
    agent = {"name": "a", "version": "1", "tool_definitions": tools}
    write_log(
        yeto.path / "a.json", [{"schema_version": "ATIF-v1.8", "agent": agent, "steps": steps}]
    )
    assert yeto("codex-traces", "a.json", "--out", "rows.jsonl").returncode == 0
    rows = yeto.rows()
    assert [[one["content"] for one in row["messages"]] for row in rows] == [
        ["Be brief.", "One?", "Merged.", "Two?", "Two."],
        ["Summary.", "Three."],
    ]
    assert [one["content"] for one in rows[0]["messages"] if "train" in one] == ["Merged."]
    assert [row["tools"] for row in rows] == [tools, tools]


def claude_session() -> list[dict[str, Any]]:
    texts = ["One?", "One.", "Two?", "Two."]
    return [
        {"parentUuid": f"u{n - 1}" if n else None, "uuid": f"u{n}", "sessionId": "s",
         "type": "assistant" if n % 2 else "user", "message": {"content": text}}
        for n, text in enumerate(texts)
    ]  # fmt: skip


def test_a_raw_log_as_data_points_to_the_converter(yeto: Folder) -> None:
    make_tokenizer("qwen").save_pretrained(yeto.path / "model")
    for log in SESSION, claude_session():
        write_log(yeto.path / "a.jsonl", log)
        done = yeto("data", "check", "--model", "model", "--data", "a.jsonl")
        assert done.returncode == 65 and "yeto codex-traces a.jsonl" in done.stderr, done.stderr


def test_a_torn_line_loses_no_whole_record(yeto: Folder) -> None:
    records = [json.dumps(record) for record in claude_session()]
    other = json.dumps({"type": "progress", "data": {"list": [{"a": '{"b": "\\'}, {}], "n": 1}})
    damage = ["", "\0" * 512, *(other[:size] for size in range(1, len(other) + 1))]
    for number, text in enumerate(damage):
        (yeto.path / f"start-{number}.jsonl").write_text(text + "\n".join(records))
        (yeto.path / f"between-{number}.jsonl").write_text(text.join(records) + text)
    done = yeto("codex-traces", ".", "--out", "rows.jsonl", "--dedup", "off")
    assert done.returncode == 0, done.stderr
    whole = [{"role": record["type"], **record["message"]} for record in claude_session()]
    assert [row["messages"] for row in yeto.rows()] == [whole] * 2 * len(damage)


def test_the_rest_of_a_turn_is_not_trained_after_a_cut_record(yeto: Folder) -> None:
    texts = ["One?", "One.", "Two?", "Two.", "Three?", "Three."]
    lines = [json.dumps(says("user" if "?" in text else "assistant", text)) for text in texts]

    def trained(*log: str) -> list[str]:
        (yeto.path / "a.jsonl").write_text("\n".join(log))
        assert yeto("codex-traces", "a.jsonl", "--out", "rows.jsonl").returncode == 0
        answers = [one for one in yeto.rows()[0]["messages"] if one["role"] == "assistant"]
        return [one["content"] for one in answers if one.get("train", True)]

    assert trained("".join(lines)) == ["One.", "Two.", "Three."]
    assert trained(*lines[:2], lines[2][:-9] + lines[3], *lines[4:]) == ["One.", "Three."]


def test_a_huge_record_is_refused_with_its_place(yeto: Folder) -> None:
    for name, place in ("a.jsonl", "a.jsonl:7"), ("a.json", "a.json:7"):
        path = write_log(yeto.path / name, SESSION)
        os.truncate(path, 129 << 20)
        done = yeto("codex-traces", name, "--out", "rows.jsonl")
        assert done.returncode == 65 and place in done.stderr and "128 MiB" in done.stderr
        path.unlink()


class Endpoint(ThreadingHTTPServer):
    """Answers as an OpenAI-compatible server does, after saying once that it is busy."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answers)
        self.busy = True
        self.bodies: list[dict[str, Any]] = []
        self.url = f"http://127.0.0.1:{self.server_address[1]}/v1"


class Answers(BaseHTTPRequestHandler):
    server: Endpoint

    def log_message(self, format: str, *arguments: Any) -> None:
        pass

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        known = self.headers["Authorization"] == "Bearer key" and self.path.endswith("/completions")
        code = 401 if not known else 503 if self.server.busy else 200
        self.server.busy = self.server.busy and not known
        if code == 200:
            self.server.bodies.append(body)
        message = {"role": "assistant", "content": " I should count.\n"}
        answer = json.dumps({"choices": [{"message": message}]}).encode()
        self.send_response(code)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)


@pytest.fixture
def endpoint() -> Iterator[Endpoint]:
    server = Endpoint()
    Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()


def test_missing_reasoning_is_asked_for_after_redaction(yeto: Folder, endpoint: Endpoint) -> None:
    write_log(yeto.path / "logs/a.jsonl", SESSION)
    answer = says("assistant", "Sent to jo@example.org.")
    write_log(yeto.path / "logs/b.jsonl", [*SESSION[:5], answer])
    thought = item(type="reasoning", summary=[{"type": "summary_text", "text": "own"}])
    write_log(yeto.path / "logs/c.jsonl", [says("user", "q"), thought, says("assistant", "a")])
    arguments = ("codex-traces", "logs", "--out", "rows.jsonl", "--reasoning", "keep",
                 "--backfill", endpoint.url, "--backfill-model", "m")  # fmt: skip
    refused = yeto(*arguments, OPENAI_API_KEY="key")  # The right key, but nobody has named it.
    assert refused.returncode == 77 and "--api-key-env" in refused.stderr
    done = yeto(*arguments, "--api-key-env=TEACHER_KEY", TEACHER_KEY="key")
    assert done.returncode == 0, done.stderr
    last = [row["messages"][-1]["reasoning_content"] for row in yeto.rows()]
    assert last == ["I should count.", "I should count.", "own"]
    assert [row["metadata"].get("reasoning") for row in yeto.rows()] == ["synthetic"] * 2 + [None]
    seen = json.dumps(endpoint.bodies)
    assert len(endpoint.bodies) == 2 and "@example." in seen and "jo@" not in seen
