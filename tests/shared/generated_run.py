# SPDX-License-Identifier: Apache-2.0
"""The folder of a generated run, for sizes and faults that no real run of a test can have.

It looks like the local copy of a live run on another machine, so it needs no processes.
"""

import json
import math
import random
import time


def _crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def _compact(value):
    return json.dumps(value, separators=(",", ":"))


class GeneratedRun:
    TURN_S = 20

    def __init__(self, runs, name, islands, turns=0, usd_per_h=12.0, **flags):
        """`turns` is how many will be trained, so that the last of them is now."""
        self.folder, self.name, self.seats = runs / f"{name}.000000", name, range(islands)
        self.turn, self.lines, self.usd_per_h = 0, 0, usd_per_h
        self.start = time.time() - 60 - turns * self.TURN_S
        self._random = random.Random(7)
        self.names = {"name": name, "run_id": f"{_crc32c(name.encode()):020}000000"}
        flags = {key.replace("_", "-"): str(value) for key, value in flags.items()}
        record = {
            "schema": "yeto.run/1", "versions": {}, "created_at": self.start, **self.names,
            "flags": {key: {"value": v, "text": v, "origin": "argv"} for key, v in flags.items()},
            "islands": [{"slot": "local:1x1xcpu"}] * islands,
            "programs": dict.fromkeys(("syncer", "learner", "finish", "plot"), ["true"]),
        }  # fmt: skip
        self.append("run.json", json.dumps(record, indent=2))
        self.append("mirror", "yeto.mirror/1")
        for seat in self.seats:
            self.journal(self.start, "rent", seat, token=f"machine-{seat}", usd=usd_per_h)
            self.tape({"ts": self.start + 50, "event": "join", "seat": seat})
        self.report()

    def append(self, name, *lines):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        with open(self.folder / name, "a") as file:
            file.writelines(f"{line}\n" for line in lines)

    def journal(self, ts, kind, who, **more):
        line = _compact({"seq": 0, "ts": ts, "kind": kind, "who": who, "attempt": 0, **more})
        self.append("journal.jsonl", f"{line} {_crc32c(line.encode()):08x}")

    def tape(self, *events):
        self.lines += len(events)
        self.append("events/syncer.jsonl", *map(_compact, events))

    def metrics(self, seat, *lines):
        """Into the island's file and onto the tape, as a learner writes them."""
        self.lines += len(lines)
        self.append(f"islands/{seat}/metrics.jsonl", *map(_compact, lines))
        self.tape(*({"ts": v["ts"], "event": "metric", "seat": seat, "data": v} for v in lines))

    def time_of(self, turn):
        return round(self.start + 60 + turn * self.TURN_S, 3)

    def step(self, turn, **changes):
        """A line of metrics with all the keys of a real one."""
        noise = self._random.random
        return {
            "ts": self.time_of(turn), "step": 10 * turn, "global_step": turn,
            "tokens": 81920 * turn, "targets": 40000 * turn,
            "tokens_global": 81920 * turn * len(self.seats),
            "loss": 1 + 2 * math.exp(-turn / 400) + 0.2 * noise(), "lr": 3e-4 / (1 + turn / 500),
            "grad_norm": 0.5 + noise(), "clip_share": 0.1, "tok_s": 4000 + 200 * noise(),
            "target_tok_s": 2000 + noise(), "step_s": 1.9 + 0.1 * noise(), "data_wait_s": 0.01,
            "boundary_ms": 30 * noise(), "mem_bytes": 40702361600, "fill": 0.99, "epoch": 0,
            "nan_steps": 0, "micro_batch": 4, "work": "p33/s11/lora/none/native",
            "tflops": 300 + noise(), "progress": min(0.9, turn / 2500), "eta_s": 3600.0,
            "versions": [turn] * 4, "staleness_max": int(2 * noise()), "pushes": 1,
            "push_bytes": 26112000, "push_norm": noise(), "pulls_waiting": 0,
            "blocked_ms": 30 * noise(), **changes,
        }  # fmt: skip

    def round(self, turn):
        """The last island misses every fourth round."""
        seats = list(self.seats)
        merged = seats[:-1] if turn % 4 == 0 and len(seats) > 1 else seats
        noise = self._random.random

        def each(key, value):
            return [{"seat": seat, key: value} for seat in merged]

        return {
            "ts": self.time_of(turn), "event": "round", "round": turn, "fragment": 0,
            "version": turn, "committed": True, "launch": turn, "commit": turn + 1 + noise(),
            "reason": "all live members answered" if merged == seats
            else "grace of 0.500 s ended, 1 missing",
            "expected": seats, "responded": merged, "dropped": [], "carried": [],
            "weights": each("weight", 1 / len(merged)), "norms": each("norm", noise()),
            "tokens": each("tokens", 81920), "steps": each("steps", 10),
        }  # fmt: skip

    def train(self, turns):
        """In each turn, each island logs a step and the syncer closes a round."""
        numbers = range(self.turn + 1, self.turn + turns + 1)
        self.turn += turns
        for seat in self.seats:
            self.metrics(seat, *map(self.step, numbers))
        for turn in numbers:
            saved = {"ts": self.time_of(turn), "event": "checkpoint", "ok": True}
            self.tape(self.round(turn), saved)
        self.report()

    def report(self, island_states=(), restarts=0, **syncer):
        """Writes the state and the syncer's status. They count as current for a minute."""
        now, price = time.time(), self.usd_per_h * len(self.seats)
        states = dict(island_states)
        state = {
            "schema": "yeto.state/1", "state": "RUNNING", "phase": "TRAINING", **self.names,
            "islands": [{"id": seat, "state": states.get(seat, "RUNNING")} for seat in self.seats],
            "syncer": {"restarts": restarts}, "usd_per_h": price,
            "spent_usd": price * (now - self.start) / 3600, "updated_at": now,
        }  # fmt: skip
        seat = {"state": "live", "tokens": 81920 * self.turn, "version_lag": 0}
        status = {
            "phase": "training", "global_step": self.turn, "updated_at": now,
            "seats": [{"seat": number, **seat} for number in self.seats], **syncer,
        }  # fmt: skip
        for name, value in (("state.json", state), ("status.json", status), ("far/heard", now)):
            (self.folder / "partial").write_text(_compact(value))
            (self.folder / name).parent.mkdir(exist_ok=True)
            (self.folder / "partial").replace(self.folder / name)


def row_scores(mean, seed=0, rows="heldout"):
    """Of 40 rows, whose difficulty varies much more than their noise."""
    noise = random.Random(seed)
    totals = [mean + (row - 19.5) / 40 + noise.gauss(0, 0.005) for row in range(40)]
    return {"rows": rows, "totals": totals, "weights": [1] * 40}


def finished_run(runs, name, scores, code=0, **flags):
    """`scores` are by metric, and the first one selects. With None, the run has no result."""
    run = GeneratedRun(runs, name, 1, 3, **flags)
    run.train(3)
    state = json.loads((run.folder / "state.json").read_text())
    state |= {"state": "FAILED" if code else "SUCCEEDED", "phase": None, "exit": code}
    state["usd_per_h"] = 0
    if scores is not None:
        state["artifact"] = f"s3://results/{name}"
        heldout = {"metric": next(iter(scores), "loss"), "scores": scores}
        score = {"heldout": heldout | {"start": {"loss": row_scores(3)}}} if scores else {}
        manifest = {"schema": "yeto.manifest/1", "kind": "adapter", "score": score}
        manifest["run"] = {"global_step": 30}
        run.append("far/artifacts/yeto_manifest.json", _compact(manifest))
        run.append("far/artifacts/summary.json", _compact({"train_seconds": 75}))
    (run.folder / "state.json").write_text(_compact(state))
    return run
