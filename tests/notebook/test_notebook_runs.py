# SPDX-License-Identifier: Apache-2.0
"""Whole runs from a notebook, a script and a terminal."""

import json
import os
import pty
import re
import shutil
import subprocess
import sys
from contextlib import suppress

import pytest
from shared import engine_envs
from shared.paths import ROOT
from shared.rl.rl_runs import RlRun, numpy_rl
from shared.runs.islands import RunOf, islands
from shared.runs.lab import lab

assert islands and lab and numpy_rl  # fixtures
EXAMPLES = ROOT / "examples/python"
installs = pytest.mark.slow(reason="installs Jupyter, Optuna, pandas and Polars")


def python(lab, *words, packages=False, code=0):
    env = dict(lab.env)
    if packages:
        env["PYTHONPATH"] += f":{engine_envs.install('notebook')}"
    line = [*lab.enter("hub"), sys.executable, *map(str, words)]
    done = subprocess.run(line, env=env, cwd=lab.folder, capture_output=True, text=True)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout


EXECUTE = """
import sys, nbclient, nbformat
folder, model, checks = sys.argv[1:]
notebook = nbformat.read(f"{folder}/fine_tune.ipynb", 4)
(parameters,) = [cell for cell in notebook.cells if cell.metadata.get("tags") == ["parameters"]]
parameters.source = f"MODEL, GPU = {model!r}, 'local:1xcpu'"
notebook.cells.append(nbformat.v4.new_code_cell(checks))
nbclient.execute(notebook, cwd=folder)
"""
CHECKS = """
losses = metrics[metrics["event"] == "eval"].set_index("when")["loss"]
assert losses["after"] < losses["before"]
assert -1 < rl.status()["rl"]["functions"]["right_and_short"]["reward"] < 1
assert reward["rows"] == 40
(module,) = rl.folder.glob("code/*/*.py")
assert "def right_and_short" in module.read_text() and "python=None" in module.read_text()
"""


@installs
def test_the_example_notebook_runs_in_a_kernel(lab):
    lab.use_torch()
    lab.env |= {name: str(lab.folder / "jupyter") for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR")}
    python(lab, "-c", EXECUTE, EXAMPLES, lab.model, CHECKS, packages=True)


FRAMES = """
import pandas as pd, polars as pl
from yeto.api.rows import as_sources
rows = [{"text": "a", "answer": 7, "score": 0.5, "ids": [1]}, {"score": float("nan")}]
frame = pd.DataFrame(rows, index=[5, 5])
dates = pd.DataFrame({"day": pd.to_datetime(["2020-01-02", None])})
for one in frame, frame.convert_dtypes(), pl.DataFrame(rows), dates:
    print(as_sources("data", one)[0].read_text(), end="")
assert frame["answer"].dtype == float
"""


@installs
def test_empty_cells_of_a_data_frame_are_missing_values(lab):
    row = {"text": "a", "answer": 7, "score": 0.5, "ids": [1]}
    expected = [row, dict.fromkeys(row)] * 3 + [{"day": "2020-01-02T00:00:00"}, {"day": None}]
    assert python(lab, "-c", FRAMES, packages=True).splitlines() == [*map(json.dumps, expected)]


def search(lab, epochs, *flags, code=0):
    """A host costs a dollar a second, and a run keeps ten minutes of its limit in reserve."""
    hosts = [{"host": name, "gpu": "1xcpu", "price": 3600} for name in ("box1", "box2")]
    for host in hosts:
        lab.add_host(host["host"])
    (lab.home / "hosts.yaml").write_text(json.dumps(hosts))
    job = {"model": "./model", "data": "rows.jsonl", "val-data": "heldout.jsonl", "epochs": epochs}
    job |= {"island-backend": lab.backend[1], "seq-len": 128, "controller-poll": 1}
    (lab.folder / "job.yaml").write_text(json.dumps(job))
    line = [EXAMPLES / "search_learning_rate.py", "job.yaml", "--gpu=ssh:box1", "--gpu=ssh:box2"]
    text = python(lab, *line, *flags, packages=True, code=code)
    runs = [RunOf(lab, link.name, None) for link in sorted(lab.home.glob("runs/lr-*-?"))]
    assert f"cost ${sum(run.status()['spent_usd'] for run in runs):.2f}" in text
    return text, runs


@installs
def test_optuna_finds_the_best_of_parallel_runs(lab):
    text, runs = search(lab, 1, "--trials=3", "--trial-cost=2000", "--total-cost=4000")
    losses = {run.name: run.status()["heldout_score"] for run in runs}
    assert len(set(losses.values())) == 3 and f"{min(losses, key=losses.get)} is the best" in text
    # Two limits fit only while nothing is spent, so the third trial waits for both.
    assert re.findall(r"-\d (starts|ends)", text) == "starts starts ends ends starts ends".split()


@installs
def test_a_search_of_endless_runs_ends_within_its_total_cost(lab):
    _, (run,) = search(lab, 100_000, "--trial-cost=620", "--total-cost=630", code=1)
    assert run.status()["exit"] == 8 and 10 < run.status()["spent_usd"] < 620


SCRIPT = """
import functools, os, sys, yeto

def low_ids(completion_ids, limit, **_):
    return [sum(token < limit for token in ids) / len(ids) for ids in completion_ids]

class Witness:
    def __init__(self):
        self.log = os.getcwd() + "/loaded"
        self.private = "a private value"
    def __setstate__(self, state):
        open(state["log"], "w").close()
    async def __call__(self, sample):
        return len(os.environ["JUDGE_KEY"])

rewards = [functools.partial(low_ids, limit=160), Witness(), lambda sample: 2]
if sys.argv[1] == "resume":
    yeto.launch(resume_run="yeto", total_steps=3, reward_function=rewards).wait()
else:
    yeto.launch(
        training_mode="rl", gpu="ssh:1xcpu@box1", model="./model", data="prompts.jsonl",
        reward_function=rewards, reward_env="JUDGE_KEY", total_steps=2, rollout_batch_size=2,
        rollout_max_response_len=6, rollout_max_prompt_len=32, lr=0.005, controller_poll=1,
    ).wait()
"""


@pytest.mark.slow(reason="trains on a host three times, and opens the result with each command")
def test_rewards_of_a_script_train_on_a_host_and_never_run_from_the_result(numpy_rl, lab):
    lab.add_host("box1")
    lab.env["JUDGE_KEY"] = "swordfish"
    (lab.folder / "script.py").write_text(SCRIPT)
    python(lab, "script.py", "start")
    python(lab, "script.py", "resume")
    (lab.folder / "script.py").unlink()
    (lab.home / "code").rename(lab.home / "away")
    done = lab("launch", "--resume-run=yeto", "--total-steps=4", "--wait")
    assert done.returncode == 0, done.stderr
    (lab.home / "away").rename(lab.home / "code")
    status = RlRun(lab, "yeto", None).status()
    scores = {name: one["reward"] for name, one in status["rl"]["functions"].items()}
    assert status["rl"]["round"] == 4 and 0 < scores.pop("low_ids") < 1
    assert scores == {"Witness": 9, "function_lambda": 2}
    result = shutil.copytree(status["artifact"], lab.folder / "result")
    for path in filter(os.path.isfile, result.rglob("*")):
        assert not re.search(b"swordfish|a private value|def low_ids", path.read_bytes()), path

    def opens(line):
        done = lab(*line.split())
        assert done.returncode == 0, done.stdout + done.stderr
        assert not (lab.folder / "loaded").exists(), line

    (lab.folder / "loaded").unlink()
    opens("status yeto")
    opens("export yeto --out=exported")
    opens("merge yeto --out=merged")
    opens(
        "launch --name=branch --branch-from=result --training-mode=rl --gpu=local:1xcpu --wait "
        "--model=./model --data=prompts.jsonl --reward-function=rewards:low_ids --total-steps=1 "
        "--rollout-batch-size=2 --rollout-max-response-len=6 --rollout-max-prompt-len=32"
    )
    lab.use_torch()
    opens("eval yeto --data=held_out.jsonl --max-new-tokens=2")
    chat = [*lab.enter("hub"), lab.native, "chat", "yeto", "--max-new-tokens=2"]
    subprocess.run(chat, env=lab.env, input=b"Hello", check=True)
    assert not (lab.folder / "loaded").exists()


def test_launch_wait_shows_progress_in_a_terminal(islands):
    line = [islands.program, "launch", "--gpu=local:1xcpu", "--wait", *islands.backend]
    line += [f"--model={islands.model}", f"--data={islands.rows}", "--max-steps=2"]
    screen, terminal = pty.openpty()
    env = islands.env | {"TERM": "xterm"}
    shown = b""
    with subprocess.Popen(line, env=env, stdout=terminal, stderr=terminal) as child:
        os.close(terminal)
        with open(screen, "rb", buffering=0) as file, suppress(OSError):  # EIO is its end.
            while more := file.read(4096):
                shown += more
    assert child.returncode == 0 and re.search(rb"\ryeto: [A-Z]+[^\n]*\x1b\[K", shown)
    assert b"\r\x1b[Krun yeto has ended: SUCCEEDED" in shown
    assert all(b"warning: " in one for one in shown.splitlines() if b" | " in one)
