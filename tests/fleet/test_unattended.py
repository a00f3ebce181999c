# SPDX-License-Identifier: Apache-2.0
"""Runs that nobody watches: --wait, --notify, and commands from another PID namespace."""

import contextlib
import json
import os
import shlex
import signal
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from shared.combinations import VARIANT
from shared.runs.cli_fakes import LIMIT_S, Run, is_alive, until
from shared.runs.fake_runs import yeto
from shared.runs.faults import (
    codes,
    expect_clean_stop,
    frozen_attempt,
    kill,
    processes_of,
    terminate_all,
    waiting,
)
from shared.runs.islands import islands
from shared.runs.lab import ENDLESS, ROOT_USER, kill_all, lab, processes_with

from yeto.bridge import notify
from yeto.errors import YetoError

assert islands and lab and yeto  # fixtures

SECRET = "T0KEN0FTHEH00K"


@pytest.fixture
def hook():
    """A webhook that first gives its `answers`, and then takes messages."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            code = server.answers.pop(0) if server.answers else 200
            server.texts += [body["text"]] * (code == 200)
            self.send_response(code)
            self.send_header("Location", "/login")
            self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.answers, server.texts = [], []
        server.url = f"http://127.0.0.1:{server.server_port}/{SECRET}"
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield server
        server.shutdown()


def line(tool, *flags, gpu="local:1xcpu"):
    return (
        "--gpu", gpu, "--name", "job", "--model", str(tool.model), "--data", str(tool.rows),
        "--val-data", str(tool.heldout), "--output", "out", "--seq-len", "128", "--lora-r", "4",
        *tool.backend, *flags,
    )  # fmt: skip


def files_with_secret(folder):
    files = (path for path in folder.rglob("*") if path.is_file())
    return [path for path in files if SECRET.encode() in path.read_bytes()]


@VARIANT
def test_a_waiting_launch_stops_cleanly_and_notifies_also_after_a_resume(islands, hook):
    hook.answers = [503]
    with waiting(islands, *line(islands, *ENDLESS, "--notify", hook.url)) as (process, run):
        run.wait_for_step(4)
        assert not processes_with(SECRET)
        for pid in processes_of(islands):
            with contextlib.suppress(OSError):
                assert SECRET not in Path(f"/proc/{pid}/cmdline").read_text()
        os.killpg(process.pid, signal.SIGTERM)
        expect_clean_stop(process, run)
    step = run.step()
    with waiting(islands, "--resume-run", "job") as (process, run):
        run.wait_for_step(step + 2)
        terminate_all(islands)
        expect_clean_stop(process, run)
    assert json.loads((run.output / "yeto_manifest.json").read_text())["run"]["global_step"] > step
    with waiting(islands, "--resume-run", "job") as (process, run):
        kill([first := run.json("controller.json")["pid"]])
        run.until(lambda: "taking over" in islands("logs", "job").stdout, "a new controller")
        assert run.json("controller.json")["pid"] != first
        assert islands("down", "job").returncode == 0
        assert process.wait(LIMIT_S) == 2
    ends = [text.split()[5] for text in hook.texts if "has ended" in text]
    assert ends == ["STOPPED", "STOPPED", "DOWN"]
    assert files_with_secret(islands.folder) == [run.folder / "security/notify"]


@pytest.mark.slow(reason="waits until the controller gives up on a frozen island")
@pytest.mark.parametrize(("by", "code"), [("Ctrl-C", 130), ("stop-run", 2)])
def test_a_waiting_launch_fails_if_it_is_stopped_before_it_has_a_result(islands, by, code):
    with waiting(islands, *line(islands, *ENDLESS)) as (process, run):
        frozen_attempt(run, 0)
        if by == "Ctrl-C":
            process.send_signal(signal.SIGINT)
        else:
            assert islands("stop-run", "job").returncode == 0
        assert process.wait(LIMIT_S) == code
    assert run.status()["state"] == "STOPPED" and not run.output.exists()


def test_a_first_run_speaks_in_the_users_words_and_is_branched_by_its_name(islands):
    done = islands("launch", "--wait", *line(islands, "--max-steps=3"))
    said = done.stdout + done.stderr
    assert done.returncode == 0 and "raise --max-steps" in said, said
    assert not [text for text in ("--local-steps", "mask method", "auto ->") if text in said]
    assert "\njob: " in said  # A line of progress.
    assert all("warning: " in one for one in said.splitlines() if " | " in one), said
    flags = "--gpu=local:1xcpu", "--model=model", "--data=rows.jsonl", "--dry-run", *islands.backend
    done = islands("launch", *flags, "--branch-from=job")
    assert done.returncode == 0, done.stderr
    assert "jop is neither a run" in islands("launch", *flags, "--branch-from=jop").stderr


def test_a_ruined_result_is_a_problem_everywhere(islands):
    islands.env["YETO_NOTIFY"] = 'echo "$YETO_NOTIFY_EVENT $YETO_NOTIFY_PROBLEMS" >> told'
    with waiting(islands, *line(islands, "--local-steps", "20", "--lr", "1")) as (process, run):
        assert process.wait(LIMIT_S) == 12
    status = run.status()
    assert codes(status) == ["worse_than_base"]
    assert run.json("artifacts/summary.json")["problems"] == status["problems"]
    assert f"{status['heldout_score']:.4f}" in islands("status", "job").stdout
    assert (islands.folder / "told").read_text().endswith("end worse_than_base\n")
    assert islands("dashboard", "export", "job", "--out", "page.html").returncode == 0
    for page in (islands.folder / "page.html", run.output / "loss.html"):
        assert "worse than before training" in page.read_text(), page


def test_a_ruin_is_noticed_without_validation_rows(islands):
    flags = "--gpu=local:1xcpu --name=job --model=model --data=rows.jsonl --seq-len=128"
    flags += " --val-rows=0 --local-steps=100 --lr=8"
    with waiting(islands, *flags.split(), *islands.backend) as (process, run):
        assert process.wait(LIMIT_S) == 12
    (problem,) = run.status()["problems"]
    assert problem["code"] == "worse_than_base" and "training loss" in problem["message"]


@pytest.mark.parametrize("on_head", [False, True])
def test_an_address_is_not_taken_for_a_command(on_head):
    for target in ("127.0.0.1:8738/hook/X", "me@example.invalid", "hooks.example/a?b=c"):
        with pytest.raises(YetoError, match="looks like"):
            notify.check(target, on_head)
    for target in ("echo me@example.invalid", "TO=a@b:1 /bin/cat", "/bin/cat"):
        notify.check(target, on_head)


def test_the_target_is_never_printed(islands, hook):
    for flags in (["--print-config"], ["--explain"], ["--dry-run"], ["--notify", hook.url]):
        done = islands("launch", *line(islands, f"--notify={hook.url}", *flags))
        assert done.returncode == (64 if "--notify" in flags else 0), done.stderr
        assert SECRET not in done.stdout + done.stderr
    for target in ("htps://host/", "https:/host/", "https://host/a ", "host.example/", "echo '"):
        with pytest.raises(YetoError) as refusal:
            notify.check(target + SECRET, on_head=False)
        assert SECRET not in refusal.value.text()
    assert not hook.texts


def test_a_message_stays_text(hook, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = '<!channel> & "$(touch ran)"'
    status = json.dumps({"name": "job", "state": "FAILED", "exit": 6, "problems": []})
    notify.send("cat > told; echo $YETO_NOTIFY_TEXT >> told", text, "end", status)
    assert os.listdir() == ["told"] and Path("told").read_text() == f"{text}{text}\n"
    hook.answers = [302]
    with pytest.raises(YetoError, match="HTTP 302"):
        notify.send(hook.url, text, "end", status)
    notify.send(hook.url, text, "end", status)
    assert hook.texts == ['&lt;!channel&gt; &amp; "$(touch ran)"']


@pytest.mark.slow(reason="waits for the deadline of a notification")
def test_a_hung_receiver_does_not_hold_the_run(islands):
    flags = line(islands, "--local-steps", "8", "--notify", "sleep 9999")
    with waiting(islands, *flags) as (process, run):
        assert process.wait(LIMIT_S) == 0
    log = (run.folder / "logs/controller.log").read_text()
    assert log.rindex("SUCCEEDED") < log.index("the receiver took too long")
    until(lambda: not processes_of(islands), "the command is gone")


@pytest.mark.slow(reason="starts a head node")
def test_a_head_notifies_and_its_result_is_waited_for(lab):
    lab.add_host("box1")
    lab.add_host("box2")
    lab.env["YETO_NOTIFY"] = f"cat >> ~/told # {SECRET}"
    head = ("--syncer-region", "ssh:box1", "--control-store", str(lab.folder / "store"))
    with waiting(lab, *line(lab, *ENDLESS, *head, gpu="ssh:1xcpu@box2")) as (process, run):
        run.wait_for_step(4)
        terminate_all(lab)
        expect_clean_stop(process, run)
    assert (lab.folder / "box1/told").read_text().count("has ended: STOPPED") == 1
    assert lab.is_clean("box1", "box2")
    assert files_with_secret(lab.folder) == [run.folder / "security/notify"]


@pytest.mark.slow(reason="starts a head node")
def test_the_best_version_outlives_a_head_that_ended_while_its_submitter_was_away(lab):
    lab.add_host("box1")
    lab.add_host("box2")
    head = ("--syncer-region", "ssh:box1", "--control-store", str(lab.folder / "store"))
    run = lab.launch("job", "ssh:1xcpu@box2", "--local-steps", "40", *head, exchange="weights")
    kill(processes_of(lab))
    leases = (lab.folder / "store" / run.folder.name).glob
    run.until(lambda: any("SUCCEEDED" in one.read_text() for one in leases("e*.lease")), "the end")
    kill_all(f"YETO_NODE={lab.nodes('box1')}")
    run.expect_end("SUCCEEDED")
    done = lab("export", "job", "--version", "best", "--out", "best")
    assert done.returncode == 0, done.stderr


def from_elsewhere(tool, words):
    """Runs a command that sees the run's folder, but none of its processes."""
    unshare = ["unshare", "-pf" if ROOT_USER else "-rpf", "--mount-proc"]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode != 0:
        pytest.skip("this user may not create PID namespaces")
    command = [*unshare, tool.program, *shlex.split(words)]
    return subprocess.run(command, env=tool.env, capture_output=True, text=True, timeout=LIMIT_S)


@pytest.mark.parametrize(("command", "end"), [("stop-run", "STOPPED"), ("down", "DOWN")])
def test_a_run_is_alive_and_obeys_from_another_pid_namespace(yeto, command, end):
    run = Run(yeto).reach("RUNNING", "TRAINING")
    status = json.loads(from_elsewhere(yeto, "status demo -o json").stdout)
    assert (status["phase"], codes(status)) == ("TRAINING", [])
    assert [island["state"] for island in status["islands"]] == ["RUNNING"] * 2
    assert "is not over" in from_elsewhere(yeto, "launch --resume-run demo").stderr
    assert from_elsewhere(yeto, f"{command} demo").returncode == 0
    run.controller.wait(LIMIT_S)
    assert run.state()["state"] == end and not any(map(is_alive, run.pids()))
    assert (run.folder / "journal.jsonl").read_text().count('"kind":"controller"') == 1


def test_processes_that_cannot_be_seen_are_not_started_twice(yeto):
    run = Run(yeto).reach("RUNNING", "TRAINING")
    run.lose_controller()
    os.utime(run.folder / "heartbeat", (1, 1))
    status = json.loads(from_elsewhere(yeto, "status demo -o json").stdout)
    assert codes(status) == ["controller_lost"]
    for command in ("launch --resume-run", "stop-run", "down"):
        assert "still active on another machine" in from_elsewhere(yeto, f"{command} demo").stderr
    kill(list(filter(is_alive, run.pids())))
    run.put("status.json", '{"updated_at": 1}')
    assert "have exited" in from_elsewhere(yeto, "status demo").stdout
    assert from_elsewhere(yeto, "down demo").returncode == 0
