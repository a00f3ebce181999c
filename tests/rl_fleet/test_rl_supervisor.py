# SPDX-License-Identifier: Apache-2.0
"""How the supervisor of --rl-elastic treats a trainer that ends, hangs or does not leave. The
trainer is a script in a real process, and the planner always wants two ranks."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from yeto.errors import YetoError
from yeto.learner.cli import exit_code_of
from yeto.learner.options import parse
from yeto.rl.elastic import supervisor
from yeto.rl.elastic.planner import Decision, Planner

pytestmark = pytest.mark.slow(reason="each case starts a supervisor")
TRAINER = """
import json, os, signal, socket, sys, threading
ranks = int(sys.argv[-3].removeprefix("--ranks="))
link = socket.socket(fileno=int(os.environ["YETO_RL_SUPERVISOR"])).makefile("rwb", 0)
def report(done=1, left=9):
    values = dict(round=done, rounds_left=left, tokens=1, train_s=0, release_s=0, ranks_min=1)
    link.write(json.dumps(values).encode() + b"\\n")
    answer = json.loads(link.readline())
    print(json.dumps(answer), flush=True)
    return answer
def hang():
    threading.Event().wait()
"""


class Worker:
    is_healthy = True

    def __init__(self, *_):
        pass

    async def run(self):
        while not Path("worker-fails").exists():
            await asyncio.sleep(0.01)  # Polls for the test's signal.
        raise YetoError("E_SETUP", "the engine is gone")

    def busy_seconds(self):
        return 0

    async def resize(self, count):
        pass

    async def until_serving(self):
        pass


def main(script):
    start = supervisor.start_child
    trainer = [sys.executable, "-S", "-c", TRAINER + script]
    supervisor.start_child = lambda command, *more: start([*trainer, *command[-3:]], *more)
    supervisor.open_model = supervisor.Prompts = lambda *_, **__: None
    supervisor.RolloutWorker, supervisor._START_SECONDS = Worker, 0 if "late" in script else 300
    Planner.observe = lambda *_: Decision(2, 1, 0, 1, 9, 1)
    flags = "--training-mode=rl --model=m --data=d --out-dir=. --device=cpu --preempt-grace=1"
    options = parse(f"{flags} --rl-elastic --rl-rollout-gpus=2".split())
    return supervisor.supervise(options, [])


def run(folder, script):
    """The supervisor's exit code, its answers and its errors."""
    done = subprocess.run(
        [sys.executable, __file__, script], cwd=folder, capture_output=True, text=True, timeout=900
    )
    answers = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    return done.returncode, answers, done.stderr


TERMINATE = "os.kill(os.getppid(), 15); hang()"


@pytest.mark.parametrize(
    ("script", "code"),
    [
        ("sys.exit(80)", 80),
        ("os.kill(os.getpid(), 9)", -9),
        (f"report(); {TERMINATE}", 81),
        (
            f"signal.signal(signal.SIGUSR1, signal.SIG_IGN); {TERMINATE}",
            81,
        ),  # After --preempt-grace.
        ("open('worker-fails', 'w'); hang()", 11),
        ("report(); sys.exit(9)", 9),  # A newer island has taken over.
    ],
)
def test_the_island_ends_as_its_trainer_would_alone(script, code, tmp_path):
    assert run(tmp_path, script)[0] == code  # The pipes close only when the trainer is gone too.
    assert not (tmp_path / "split.json").exists()


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("if report()['leave']: report()", "could not save a snapshot"),
        ("late = hang() if ranks == 2 else report()", "did not start in time"),
        ("os.kill(os.getpid(), 9) if ranks == 2 else report()", "killed by signal 9"),
    ],
)
def test_a_move_that_fails_is_not_tried_again(script, reason, tmp_path):
    code, answers, errors = run(tmp_path, script)
    assert code == 0 and [answer["leave"] for answer in answers] == [True, False], errors
    assert answers[1]["split"] == {"trainer_ranks": 1, "engines": 2, "state": "off"}
    assert reason in answers[1]["events"][0]["reason"]
    assert [answer["leave"] for answer in run(tmp_path, "report()")[1]] == [False]


if __name__ == "__main__":
    sys.exit(exit_code_of(lambda: main(sys.argv[1])))
