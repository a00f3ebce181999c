# SPDX-License-Identifier: Apache-2.0
"""metrics.jsonl, and the progress that people see. Their failure never stops a run."""

import json
import math
import os
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol, TextIO

from yeto.learner.exchange.boundary import METRIC_BYTES_MAX, Boundary
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.full_disk import ignoring_full_disk
from yeto.learner.reporting.gpu_usage import GpuUsage
from yeto.learner.tally import Tally
from yeto.learner.trainer import StepResult
from yeto.report.records import clock_text as clock_text
from yeto.report.records import read_metrics as read_metrics

NAME = "metrics.jsonl"
_UNWRITTEN_BYTES_MAX = 16 << 20  # Kept while the disk is full; later lines go only to the tape.


class MetricSink(Protocol):
    """A destination for metrics. It reports its own failures and never raises them."""

    def write(self, line: str) -> None:
        """Takes one JSON object, without a line break."""

    def close(self) -> None: ...


class FileSink:
    """metrics.jsonl in a folder. The constructor raises OSError."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        _repair_tail(folder / NAME)
        self._file = open(folder / NAME, "ab", buffering=0)
        self._unwritten = bytearray()

    def write(self, line: str) -> None:
        if self._file.closed:
            return
        if len(self._unwritten) < _UNWRITTEN_BYTES_MAX:
            self._unwritten += f"{line}\n".encode()
        try:
            self._flush()
        except OSError as error:
            log.warning(f"cannot write {NAME}; later metrics go only to the tape: {error}")
            self.close()

    def close(self) -> None:
        if not self._file.closed:
            with suppress(OSError), self._file:
                self._flush()

    def _flush(self) -> None:
        with ignoring_full_disk():
            while self._unwritten:
                del self._unwritten[: self._file.write(self._unwritten)]


class TapeSink:
    """The run's tape. Lines wait here until the island has joined the run."""

    def __init__(self) -> None:
        self._boundary: Boundary | None = None
        self._waiting: list[str] = []

    def attach(self, boundary: Boundary) -> None:
        self._boundary = boundary
        while self._waiting:
            self.write(self._waiting.pop(0))

    def write(self, line: str) -> None:
        if self._boundary is None:
            self._waiting.append(line)
        elif len(line.encode()) <= METRIC_BYTES_MAX:
            with suppress(RuntimeError):  # The session may be over; the file has the object.
                self._boundary.metric(line)

    def report_progress(self) -> None:
        if (boundary := self._boundary) is not None:
            with suppress(RuntimeError):  # The session may be over.
                boundary.metric("{}")

    def close(self) -> None:
        self._boundary = None


class Metrics:
    """Sends each object to all `sinks`, in their order."""

    def __init__(self, folder: Path | None) -> None:
        """`folder` None: no file is written, as on all ranks but the first."""
        self._tape = TapeSink()
        self.gpus = GpuUsage()
        self._lock = threading.RLock()  # Releases are reported by their own thread.
        self.sinks: list[MetricSink] = [FileSink(folder), self._tape] if folder else [self._tape]

    def attach(self, boundary: Boundary) -> None:
        self._tape.attach(boundary)

    def report_progress(self) -> None:
        """Tells the syncer that the island works on its step. Any thread may call it."""
        self._tape.report_progress()

    def emit(self, values: dict[str, Any]) -> None:
        """Writes one object; None and non-finite numbers are left out, as absent values are.
        Only the file gets `row_scores`, which would not fit into a message to the syncer."""
        if "event" not in values:
            values = values | self.gpus.take()
        clean = {
            key: value
            for key, value in {"ts": round(time.time(), 3), **values}.items()
            if value is not None and not (isinstance(value, float) and not math.isfinite(value))
        }
        whole = _line(clean)
        short = _line(clean) if clean.pop("row_scores", None) else whole
        with self._lock:
            for sink in self.sinks:
                sink.write(whole if isinstance(sink, FileSink) else short)

    def close(self) -> None:
        for sink in self.sinks:
            sink.close()


def _line(values: dict[str, Any]) -> str:
    return json.dumps(values, ensure_ascii=False, separators=(",", ":"))


def _repair_tail(path: Path) -> None:
    """A process killed while writing leaves half a line; it is cut off before more is appended."""
    if not path.exists():
        return
    with open(path, "rb+") as handle:
        data = handle.read()
        end = data.rfind(b"\n") + 1
        if end != len(data):
            handle.truncate(end)


@dataclass
class Window:
    """What happened since the last line of metrics.jsonl."""

    steps: int = 0
    loss_sum: float = 0.0
    targets: int = 0
    tokens: int = 0
    own_tokens: int = 0  # of this rank
    padded: int = 0  # positions that this rank computed
    clipped: int = 0
    seconds: float = 0.0
    data_seconds: float = 0.0
    boundary_ms: float = 0.0
    blocked_ms: float = 0.0
    pushes: int = 0
    push_bytes: int = 0
    applied: int = 0
    started: float = field(default_factory=time.monotonic)
    weight: float = 0.0  # of `loss_sum`
    tally: Tally = field(default_factory=Tally)

    def add(
        self, result: StepResult, computed: tuple[int, int], steps: int = 1, weight: float = 0
    ) -> None:
        """Counts a step that was applied; `computed`: tokens and positions of this rank."""
        self.steps += steps
        self.loss_sum += result.loss * (weight or result.targets)
        self.weight += weight or result.targets
        self.targets += result.targets
        self.tokens += result.tokens
        self.own_tokens += computed[0]
        self.padded += computed[1]
        self.clipped += result.clipped
        self.tally.merge([result.tally])

    def state(self) -> dict[str, Any]:
        """As plain values, the time as seconds since the window began."""
        return {**asdict(self), "started": time.monotonic() - self.started}

    @staticmethod
    def restored(state: dict[str, Any]) -> "Window":
        window = Window(**{"weight": state["targets"], **state})
        window.tally = Tally(**state.get("tally", {}))
        window.started = time.monotonic() - window.started
        return window


def resident_bytes() -> int | None:
    """The resident memory of this process, if the system tells it."""
    try:
        with open("/proc/self/statm", encoding="ascii") as handle:
            return int(handle.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    except (OSError, ValueError, IndexError):
        return None


def score_text(options: Options, event: dict[str, Any]) -> str:
    """The loss of an evaluation, with the headline metrics of the kind of job."""
    metrics = event.get("metrics", {})
    wanted = dict.fromkeys([options.best_metric, *options.kind.headline.split()])
    names = [name for name in wanted if name in metrics]
    over = f" over {event['targets']} target tokens" * (options.kind.objective == "cross_entropy")
    return f"{event['loss']:.4f}{over}" + "".join(f", {one} {metrics[one]:.4f}" for one in names)


def log_interval(asked: int | None, steps: int | None) -> int:
    """Steps between two lines. By itself it leaves short runs a curve of 50 points, and others not
    more lines than anybody reads. `steps` of the whole run, None where they are not known."""
    return asked or (10 if steps is None else max(1, min(10, steps // 50)))


class Progress:
    """A bar on a terminal, a line every so many steps otherwise. `total` is None where it is not
    known; `done` steps were taken by earlier processes."""

    def __init__(
        self, total: int | None, stream: TextIO | None = None, done: int = 0, every: int = 1
    ) -> None:
        self.every = every
        self._total = total
        self._done = done
        self._stream = stream if stream is not None else sys.stdout
        self._begun = time.monotonic()
        self._first_share = 0.0
        self._share = 0.0
        self._bar: Any = None
        if self._stream.isatty():
            from tqdm import tqdm

            self._bar = tqdm(
                total=total,
                initial=done,
                file=self._stream,
                unit="step",
                dynamic_ncols=True,
                leave=True,
            )

    def say(self, text: str) -> None:
        """A line beside the progress."""
        if self._bar is not None:
            self._bar.write(text, file=self._stream)
        else:
            self._stream.write(text + "\n")
            self._stream.flush()

    def begin(self, share: float) -> None:
        """Training starts now, and `share` of the run is done already."""
        self._begun, self._first_share = time.monotonic(), share

    def seconds_left(self, share: float) -> float | None:
        """When `share` of the run is done, at the pace since `begin`. None if there is no pace."""
        if share <= self._first_share:
            return None
        return (time.monotonic() - self._begun) * (1 - share) / (share - self._first_share)

    def complete(self, step: int) -> None:
        """The island has trained all that was planned, in `step` steps."""
        if self._bar is not None:
            self._bar.n = self._bar.total = step
        elif self._share < 1:
            self.say(
                f"step {step}/{step} 100% elapsed {clock_text(time.monotonic() - self._begun)}"
            )

    def step(self, line: dict[str, Any], live: int, versions: list[int]) -> None:
        """`line` is the object of metrics.jsonl for this step."""
        step = line["step"]
        parts = [
            f"loss {line['loss']:.4f}",
            "lr unknown" if line["lr"] is None else f"lr {line['lr']:.2e}",
            f"targets/s {line['target_tok_s']:.1f}",
            f"tokens {line['tokens']:,}",
        ]
        if "images_s" in line:
            parts[2:] = [f"images/s {line['images_s']:.2f}"]
        parts += [f"{name} {value:.4g}" for name, value in (line.get("metrics") or {}).items()]
        tail = [f"islands {live}"]
        if line.get("mem_bytes"):
            tail.insert(0, f"memory {line['mem_bytes'] / 2**30:.1f} GiB")
        if versions:
            tail.append(f"global step {line['global_step']}")
            tail.append("fragment versions " + ",".join(str(version) for version in versions))
        share, left = line.get("progress"), line.get("eta_s")
        elapsed = time.monotonic() - self._begun
        if share is None and self._total and step <= self._total:
            share = step / self._total
            left = elapsed / max(1, step - self._done) * (self._total - step)
        self._share = share or 0.0
        total = self._expected(step, self._share)
        if self._bar is not None:
            self._bar.n, self._bar.total = step, total
            self._bar.set_postfix_str(" ".join(parts + tail))
            return
        head = f"step {step}"
        clock = [f"elapsed {clock_text(elapsed)}"]
        if share is not None:
            head += (f"/{total}" if total else "") + f" {math.floor(100 * share + 1e-6)}%"
        if left is not None:
            clock.append(f"eta {clock_text(left)}")
        self.say(" ".join([head, *parts, *clock, *tail]))

    def _expected(self, step: int, share: float) -> int | None:
        """The steps that this island will have made in the end. A faster island makes more than
        planned, and a slower or later one fewer."""
        if not share:
            return self._total
        if (
            self._total
            and step < self._total
            and share < 1
            and abs(step / self._total - share) < 0.05
        ):
            return self._total
        return step + math.ceil((1 - share) * (self._total or step / share) - 1e-6)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()
            self._bar = None
