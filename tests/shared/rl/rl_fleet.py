# SPDX-License-Identifier: Apache-2.0
"""A real syncer with real trainer and engine processes, but no controller. The processes are forked
from one that has imported the libraries, so that each starts in a second."""

import hashlib
import hmac
import importlib
import json
import multiprocessing
import os
import secrets
import socket
import subprocess
import sys

from shared.runs.cli_fakes import until
from yeto.report.records import read_metrics

# What `yeto launch` gives the syncer; rl_launch_test.cc expects the same.
_SHARED = ("--sync-interval-steps=0", "--outer=direct", "--wire-dtype=f32")
SYNCER_FLAGS = {
    "strict": (*_SHARED, "--roster=fixed", "--weights=equal"),
    "async": (*_SHARED, "--pipeline=64", "--weights=tokens", "--quorum=all"),
}
REWARDS = """
import time

def mixed(sample):
    '''Half of the prompts have no variance, and some responses get no reward.'''
    if sample.columns["number"] % 2:
        return 0.5
    code = sum(sample.response.encode())
    return float("nan") if code % 7 == 0 else code % 5 / 4

def slow(sample):
    time.sleep(0.02)
    return sum(sample.response.encode()) % 5 / 4

def always(sample):
    return 1.0
"""
_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(
    [
        "yeto.rl.rounds.island",
        "yeto.rl.trainers.native",
        "yeto.engines.hf_server",
        "peft",
        "transformers.models.llama.modeling_llama",
    ]
)


def _main(module, words, folder, log):
    os.chdir(folder)
    os.environ["YETO_ENGINE_KEY"] = "key"
    with open(log, "a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    sys.argv = [module, *words]
    sys.exit(importlib.import_module(module).main())


def _secret_file(path, text):
    path.touch(mode=0o600)
    path.write_text(text)
    return path


class Fleet:
    def __init__(self, folder, model, seats, mode, *flags):
        self.folder, self.model, self.seats, self.mode = folder, model, seats, mode
        self.flags, self.trainers, self.engines, self.syncer = flags, {}, {}, None
        folder.mkdir()
        (folder / "rewards.py").write_text(REWARDS)
        for name, numbers in (("prompts", range(200)), ("held_out", range(200, 216, 2))):
            rows = [json.dumps({"prompt": f"Question {n}?", "number": n}) for n in numbers]
            (folder / f"{name}.jsonl").write_text("\n".join(rows) + "\n")
        self._token = secrets.token_bytes(32)
        _secret_file(folder / "run.token", self._token.hex())

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in (*self.trainers.values(), *(one for one, _ in self.engines.values())):
            process.kill()
            process.join()
        if self.syncer is not None:
            self.syncer.kill()
            self.syncer.wait()

    def start_syncer(self, *flags, awaited=None):
        with (self.folder / "syncer.log").open("a") as log:
            self.syncer = subprocess.Popen(
                [
                    os.environ["YETO_BIN"], "syncer", "--run-id=rl", "--bind=127.0.0.1:0",
                    f"--learners={awaited or self.seats}", "--token-file=run.token",
                    "--endpoint=endpoint.json", "--checkpoint=checkpoint", "--tape=tape.jsonl",
                    "--description=description.safetensors", *SYNCER_FLAGS[self.mode], *flags,
                ],
                cwd=self.folder,
                stderr=log,
            )  # fmt: skip

    def start(self, seat, *flags):
        if seat not in self.engines:
            with socket.create_server(("127.0.0.1", 0)) as free:
                port = free.getsockname()[1]
            words = [f"--model={self.model}", f"--port={port}"]
            self.engines[seat] = self._fork("yeto.engines.hf_server", words, "engines"), port
        words = [
            "--training-mode=rl", f"--model={self.model}", "--data=prompts.jsonl", "--device=cpu",
            f"--rollout-url=http://127.0.0.1:{self.engines[seat][1]}", "--rollout-engine=hf",
            "--n-samples-per-prompt=4", "--rollout-max-prompt-len=32", "--reward-workers=1",
            "--rollout-max-response-len=4", "--matrix-merge=avg", "--threads=1", "--run-id=rl",
            f"--run-dir={self.folder}", f"--seat={seat}", f"--seats={self.seats}",
            f"--rl-sync-mode={self.mode}", *self.flags, *flags,
        ]  # fmt: skip
        if self.syncer is not None:
            root = hmac.digest(bytes(32), self._token, hashlib.sha256)
            key = hmac.digest(root, f"yeto-seat-{seat}\x01".encode(), hashlib.sha256)
            file = _secret_file(self.folder / f"seat-{seat}.key", key.hex())
            words += ["--syncer=@endpoint.json", f"--token-file={file}"]
        self.trainers[seat] = self._fork("yeto.learner.cli", words, f"trainer-{seat}")

    def kill(self, seat):
        self.trainers[seat].kill()
        self.trainers[seat].join()

    def stop(self):
        words = ["_finish", "--endpoint=endpoint.json", "--token-file=run.token"]
        subprocess.run([os.environ["YETO_BIN"], *words], cwd=self.folder, check=True)
        self.expect_success()

    def expect_success(self):
        self.until(lambda: not any(one.is_alive() for one in self.trainers.values()), "the end")
        assert {one.exitcode for one in self.trainers.values()} == {0}, self.logs()
        assert self.syncer is None or self.syncer.wait(60) == 0, self.logs()

    def until(self, condition, what):
        def met_or_failed():
            return condition() or any((one.exitcode or 0) > 0 for one in self.trainers.values())

        try:
            until(met_or_failed, what, 600)
            assert condition(), f"a trainer failed before {what}"
        except AssertionError as failure:
            raise AssertionError(f"{failure}\n{self.logs()}") from None

    def advance(self, seat, rounds):
        wanted = len(self.rounds(seat)) + rounds
        self.until(lambda: len(self.rounds(seat)) >= wanted, f"rounds of island {seat}")

    def logs(self):
        logs = sorted(self.folder.glob("*.log"))
        return "\n".join(f"--- {log.name}\n{log.read_text()[-5000:]}" for log in logs)

    def island(self, seat):
        return self.folder / "islands" / str(seat)

    def rounds(self, seat):
        return [one for one in read_metrics(self.island(seat) / "metrics.jsonl") if "rl" in one]

    def events(self, seat, name):
        lines = read_metrics(self.island(seat) / "metrics.jsonl")
        return [one for one in lines if one.get("event") == name]

    def merges(self):
        """The islands of each."""
        lines = read_metrics(self.folder / "tape.jsonl")
        return [one["responded"] for one in lines if one["event"] == "round"]

    def _fork(self, module, words, name):
        log = self.folder / f"{name}.log"
        process = _FORKS.Process(target=_main, args=(module, words, self.folder, log))
        process.start()
        return process
