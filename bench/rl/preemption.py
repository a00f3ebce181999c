# SPDX-License-Identifier: Apache-2.0
"""The tokens that are generated twice when one of two rollout islands gets a preemption notice.

One round of `yeto launch` has responses of about 280 tokens. The notice comes when an island has
generated about half its share. The engines themselves count every token that they sample."""

import json
import os
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from bench.figures import Figure
from bench.rl.arms import YETO, reported, run
from yeto.rl.stores import trainer_store
from yeto.rl.transport.buffer import read_segments

TESTS = Path(__file__).resolve().parents[2] / "tests"
sys.path.insert(0, str(TESTS))
from shared.rl import known_policy  # noqa: E402

NOTICE_TOKENS = 9000
NEXT_TOKEN = {"a": 0.5, "b": 0.4975, known_policy.END: 0.0025}


def launch(folder: Path) -> None:
    known_policy.make(folder / "model", {"": NEXT_TOKEN})
    known_policy.rows(folder / "prompts.jsonl", 16)
    (folder / "counts").mkdir()
    engine = [sys.executable, f"{TESTS}/shared/rl/counting_engine.py", f"{folder}/counts"]
    python = folder / "python"
    python.write_text(
        f'#!/bin/sh\n[ "$1" = -m ] && exec {shlex.join(engine)} "$@"\n'
        f'exec {shlex.quote(sys.executable)} "$@"\n'
    )
    python.chmod(0o755)
    run(
        YETO, "launch", "--training-mode=rl", "--gpu=local:1xcpu", "--name=bench",
        "--rl-rollout-fleet=2*local:1xcpu", f"--rollout-python={python}", "--rl-keep-samples",
        f"--model={folder}/model", f"--data={folder}/prompts.jsonl", f"--output={folder}/out",
        "--reward-function=regex:^a", "--total-steps=1", YETO_HOME=f"{folder}/home",
    )  # fmt: skip


def sampled_tokens(folder: Path) -> dict[int, int]:
    """By the engine's process id."""
    return {int(file.name): file.stat().st_size for file in (folder / "counts").iterdir()}


def give_notice(folder: Path, engine: int) -> int:
    """Signals the island of this engine as a node does, and returns the island's number."""
    status = json.loads(run(YETO, "status", "bench", "-o", "json", YETO_HOME=f"{folder}/home"))
    parents = {parent.pid for parent in psutil.Process(engine).parents()}
    pids = [island["pid"] for island in status["islands"]]
    (pid,) = parents.intersection(pids)
    os.killpg(pid, signal.SIGTERM)
    return pids.index(pid)


def figures() -> Iterator[str]:
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        launch(folder := Path(temporary))
        run_folder = folder / "home" / "runs" / "bench"
        victim = island = None
        while (state := json.loads((run_folder / "state.json").read_text()))["exit"] is None:
            for engine, tokens in sampled_tokens(folder).items():
                if victim is None and tokens >= NOTICE_TOKENS:
                    victim = engine
                    island = give_notice(folder, engine)
            time.sleep(0.05)  # Polls the counts.
        if state["state"] != "SUCCEEDED" or victim is None:
            raise SystemExit(run(YETO, "logs", "bench", "--tail=40", YETO_HOME=f"{folder}/home"))
        sampled = sampled_tokens(folder)
        (trained,) = reported(run_folder / "islands" / "0", "rl")
        unfinished = sampled[victim]
        for key, group in read_segments(trainer_store(None, run_folder, None, 0).child("buffer")):
            if key.startswith(f"island-{island}.000000001-"):  # Its first process finished it.
                unfinished -= sum(episode.generated_tokens for episode in group.episodes)
    repeated = sum(sampled.values()) - trained["generated_tokens"]
    yield f"{repeated} of {unfinished} tokens were generated again; {trained['outcomes']}"
    figure = Figure("rl/tokens_lost_at_notice", "of the unfinished groups' tokens", limit=0.1)
    yield figure.line([repeated / unfinished])
