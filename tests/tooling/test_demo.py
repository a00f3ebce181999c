# SPDX-License-Identifier: Apache-2.0
"""Goal: the demo shows the run's own figures and fails when it should.

Method: the real scripts/demo.py against a small stand-in for `yeto` that plays one run per
`launch`: a few status answers, then a delivered summary. One test uses the real `yeto`.
"""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from shared.paths import ROOT
from shared.runs.islands import Islands, islands

assert islands  # a fixture

STAND_IN = """#!{python}
import json, os, pathlib, sys
state = pathlib.Path(os.environ["STAND_IN"])
play = json.loads((state / "play.json").read_text())
arguments = sys.argv[1:]
with open(state / "calls", "a") as file:
    file.write(json.dumps(arguments) + "\\n")
def value(flag):
    return arguments[arguments.index(flag) + 1]
if arguments[0] == "launch":
    name = value("--cluster-prefix")
    if name in play["taken"]:
        sys.exit(73)
    if play["launch"]:
        sys.stderr.write("error[E_DATA]: the reason")
        sys.exit(play["launch"])
    output = pathlib.Path(value("--output"))
    output.mkdir(parents=True)
    if play["summary"] is not None:
        (output / "summary.json").write_text(json.dumps(play["summary"]))
    (state / "polls").write_text("0")
    print("run", name, "started")
elif arguments[0] == "eval":
    print("the table of eval")
    with open(value("--out"), "x") as file:
        for before, after in play["answers"]:
            answers = {"base": [{"exact_match": before}], "result": [{"exact_match": after}]}
            print(json.dumps({"answers": answers}), file=file)
elif arguments[0] == "status":
    polls = int((state / "polls").read_text())
    (state / "polls").write_text(str(polls + 1))
    answer = play["status"][min(polls, len(play["status"]) - 1)]
    if answer is None:
        sys.exit(1)
    print(json.dumps(answer))
"""

SUMMARY = {
    "train_seconds": 230.5,
    "tokens": 40960,
    "commits": 36,
    "islands": [
        {"id": 0, "tokens": 20480, "pushes": 36, "bytes_pushed": 4e6, "bytes_received": 5e6},
        {"id": 1, "tokens": 20480, "pushes": 35, "bytes_pushed": 4e6, "bytes_received": None},
    ],
}
# Whether the answer is right before and after training.
RIGHT, WRONG = [False, True], [True, False]
RUNNING = {"state": "RUNNING", "progress": 0.25, "eta_s": 75, "loss": None,
           "tokens_per_s": 170.2, "islands": [{"id": 0, "state": "RUNNING"}]}  # fmt: skip
DONE = RUNNING | {"state": "SUCCEEDED", "exit": 0, "progress": 1.0, "eta_s": None}


class Demo:
    """A folder with the stand-in and a play; runs the demo's own functions in a child process."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.program = folder / "yeto"
        self.program.write_text(STAND_IN.replace("{python}", sys.executable))
        self.program.chmod(0o755)
        self.play: dict[str, Any] = {
            "taken": [],
            "launch": 0,
            "summary": SUMMARY,
            "answers": [RIGHT] * 9 + [WRONG],
            "status": [RUNNING, DONE],
        }

    def start(self, stdout: int = subprocess.PIPE) -> subprocess.Popen[str]:
        (self.folder / "play.json").write_text(json.dumps(self.play))
        code = (
            "import sys, pathlib; sys.path.insert(0, sys.argv[1]); import demo\n"
            "demo.ROOT = pathlib.Path(sys.argv[2]); demo.POLL_SECONDS = 0.01\n"
            "demo.demo_model.fetch = lambda: pathlib.Path('model'); sys.exit(demo.main())\n"
        )
        command = [sys.executable, "-c", code, str(ROOT / "scripts"), str(self.folder)]
        return subprocess.Popen(
            command,
            env=dict(os.environ, YETO_BIN=str(self.program), STAND_IN=str(self.folder)),
            stdout=stdout,
            stderr=subprocess.PIPE,
            text=True,
            # A shell's background job ignores the signal, and so would what it starts.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
        )

    def run(self) -> tuple[int, str]:
        process = self.start()
        out, err = process.communicate(timeout=60)
        return process.returncode, out + err

    def calls(self) -> list[list[str]]:
        return [json.loads(line) for line in (self.folder / "calls").read_text().splitlines()]


@pytest.fixture
def demo(tmp_path: Path) -> Demo:
    return Demo(tmp_path)


def test_shows_accuracy_answers_and_bytes_per_island(demo: Demo) -> None:
    code, text = demo.run()
    assert code == 0, text
    for part in (
        "Accuracy       10% → 90%  (exact answers to held-out messages)",
        "36 commits",
        "island 0     20,480 tokens, 36 pushes, 4.0 MB pushed, 5.0 MB received",
        "island 1     20,480 tokens, 35 pushes, 4.0 MB pushed, unknown received",
        "the table of eval",
        "chat demo --compare --system 'Route",
        "summary.json",
        ", 1:15 left  loss unknown  170 tokens/s  islands 0:running",
    ):
        assert part in text


WITH_TINY_INPUTS = """
import pathlib, sys
sys.path.insert(0, sys.argv[1])
import demo
demo.ROOT, demo.ROWS, demo.HELD_OUT, model = map(pathlib.Path, sys.argv[2:])
demo.demo_model.fetch = lambda: model
sys.exit(demo.main())
"""


def test_the_real_program_takes_the_commands_and_gives_every_figure(islands: Islands) -> None:
    """A tiny random model answers nothing right, so only the demo's last check fails."""
    islands.use_torch()
    islands.rows.write_text("\n".join(islands.rows.read_text().splitlines()[:8]))
    paths = ROOT / "scripts", islands.folder, islands.rows, islands.heldout, islands.model
    command = [sys.executable, "-c", WITH_TINY_INPUTS, *map(str, paths)]
    done = subprocess.run(command, env=islands.env, capture_output=True, text=True, timeout=900)
    assert done.returncode == 1 and "accuracy went from 0% to 0%" in done.stderr, done
    progress, report = done.stdout.split("\nAccuracy")
    assert "] 100%" in progress and "unknown" not in report, done.stdout
    assert re.findall(r"^  island (\d)", report, re.MULTILINE) == ["0", "1"]
    for name in ("summary.json", "loss.png", "loss.html", "syncer.jsonl"):
        assert name in report


def test_terminal_gets_one_redrawn_line(demo: Demo) -> None:
    demo.play["status"] = [RUNNING] * 3 + [DONE]
    ours, theirs = pty.openpty()
    process = demo.start(stdout=theirs)
    os.close(theirs)
    text = ""
    with open(ours, "rb", buffering=0) as terminal:
        try:
            while part := terminal.read(65536):
                text += part.decode(errors="replace")
        except OSError:  # how Linux says that the other end is closed
            pass
    errors = process.communicate(timeout=60)[1]
    assert process.returncode == 0, errors
    progress = [line for line in text.split("\r\n") if "100%" in line]
    assert len(progress) == 1 and progress[0].count("\r") >= 4


def test_launches_the_run_it_names(demo: Demo) -> None:
    demo.run()
    launch = demo.calls()[0]
    assert launch[launch.index("--gpu") + 1] == "local:1xcpu,local:1xcpu"
    assert launch[launch.index("--cluster-prefix") + 1] == "demo"
    trained, held_out = (Path(one[one.index("--data") + 1]) for one in (launch, demo.calls()[-1]))
    assert trained.is_file() and held_out.is_file() and trained != held_out


def test_takes_the_next_name_if_one_is_alive(demo: Demo) -> None:
    demo.play["taken"] = ["demo", "demo2"]
    code, text = demo.run()
    assert code == 0, text
    assert demo.calls()[-1][:2] == ["eval", "demo3"]


@pytest.mark.parametrize(
    ("answers", "said"),
    [
        ([RIGHT] * 6 + [[False, False]] * 4, "from 0% to 60%"),
        ([RIGHT] * 2 + [[True, True]] * 8, "from 80% to 100%"),
    ],
)
def test_accuracy_that_does_not_rise_clearly_is_a_failure(demo: Demo, answers, said) -> None:
    demo.play["answers"] = answers
    code, text = demo.run()
    assert code == 1 and said in text


def test_no_held_out_message_is_trained() -> None:
    trained, held_out = (
        {json.loads(line)["messages"][1]["content"] for line in file.read_text().splitlines()}
        for file in sorted((ROOT / "examples" / "data").glob("routing*.jsonl"))
    )
    assert (len(trained), len(held_out), trained & held_out) == (160, 40, set())


def test_an_unknown_figure_is_shown_as_unknown(demo: Demo) -> None:
    demo.play["summary"] = SUMMARY | {"commits": None}
    code, text = demo.run()
    assert code == 0 and "unknown commits" in text


def test_failed_run_is_a_failure(demo: Demo) -> None:
    demo.play["status"] = [RUNNING, RUNNING | {"state": "FAILED", "exit": 4}]
    code, text = demo.run()
    assert code == 1 and "ended as FAILED (exit 4)" in text and "logs demo" in text


def test_refused_launch_shows_the_refusal(demo: Demo) -> None:
    demo.play["launch"] = 65
    code, text = demo.run()
    assert code == 1 and "ended with 65" in text and "E_DATA" in text


def test_run_without_summary_is_a_failure(demo: Demo) -> None:
    demo.play["summary"] = None
    code, text = demo.run()
    assert code == 1 and "no readable summary" in text


def test_status_that_fails_now_and_then_is_no_failure(demo: Demo) -> None:
    demo.play["status"] = [RUNNING, None, None, RUNNING, DONE]
    code, text = demo.run()
    assert code == 0, text


def test_status_that_never_answers_ends_the_demo(demo: Demo) -> None:
    demo.play["status"] = [None]
    code, text = demo.run()
    assert code == 1 and "gives no answer any more" in text


def test_ctrl_c_tells_how_to_go_on(demo: Demo) -> None:
    demo.play["status"] = [RUNNING]
    process = demo.start()
    assert process.stdout
    for line in process.stdout:
        if " 25%" in line:
            break
    process.send_signal(signal.SIGINT)
    rest = process.communicate(timeout=60)[0]
    assert process.returncode == 130
    assert "yeto stop-run demo" in rest.replace(str(demo.program), "yeto")
    assert "yeto down demo" in rest.replace(str(demo.program), "yeto")
