# SPDX-License-Identifier: Apache-2.0
"""Runs a Python script in a confined process of this machine, and exchanges messages with it.

The kernel limits its memory, its processes and the size of each file. Its time, its threads and
the sum of its files are watched from outside.
"""

import math
import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from select import POLLIN, POLLOUT, poll
from typing import BinaryIO, NamedTuple

from yeto.errors import YetoError
from yeto.rl.rewards.isolation import bubblewrap, chroot, mechanism
from yeto.rl.rewards.isolation.inside import LENGTH_BYTES
from yeto.rl.rewards.isolation.mechanism import Confined

DEFAULT_MEMORY_BYTES = 1 << 30
OUTPUT_BYTES_MAX = 16 << 20  # Also of one reply.
_SCRATCH_BYTES_MAX = 64 << 20
_SCRATCH_FILES_MAX = 4096
_THREADS_MAX = 64
_POLL_SECONDS = 0.02
_STALL_SECONDS = 300
_INSIDE = Path(__file__).with_name("inside.py")
_MECHANISMS = {"bubblewrap": bubblewrap.start_python, "chroot": chroot.start_python}
_failed: set[str] = set()  # Mechanisms that are tried last.

# Each is called with 1 when a sandbox starts, and with -1 when it ends.
observers: list[Callable[[int], None]] = []


class Ended(Exception):
    """The script will not reply."""

    def __init__(self, status: str) -> None:
        super().__init__(status)
        # "passed" (exit code 0), "failed", or a limit: "time", "output", "files", "threads".
        self.status = status


class Outcome(NamedTuple):
    status: str  # As that of Ended.
    has_finished: bool  # Whether the script reached its last line.
    stdout: str
    stderr: str


@contextmanager
def observed() -> Iterator[None]:
    """The time in this block does not count towards --reward-timeout."""
    for observer in observers:
        observer(1)
    try:
        yield
    finally:
        for observer in observers:
            observer(-1)


def unavailable(problem: str) -> YetoError:
    return YetoError(
        "E_SETUP",
        f"the sandbox for generated programs does not work: {problem}",
        hint="install bubblewrap and allow it to create user namespaces, run as root in a "
        "container, or add --sandbox-url; see docs/rl/sandbox.md",
    )


@contextmanager
def start(
    script: str, *, seconds: float, memory_bytes: int = DEFAULT_MEMORY_BYTES
) -> Iterator["Child"]:
    """Runs the source `script` as __main__, for at most `seconds` in all. It is killed on leaving.

    The script has three more globals. `receive()` returns the next request or raises EOFError,
    `send(data)` replies, and `reopen_streams()` opens descriptors 0, 1 and 2 again.
    Raises YetoError (E_SETUP) if the sandbox fails, and never for what the script does.
    """
    # The kernel's limit on CPU time matters only if the monitor falls behind.
    limits = [math.ceil(seconds) + 5, int(memory_bytes), _SCRATCH_BYTES_MAX]
    try:
        with observed(), ExitStack() as stack:
            confined = stack.enter_context(_start_python(list(map(str, limits))))
            # The files are opened before the script starts, because it could replace them by links.
            # A program that root starts would own the machine's /dev/null.
            files = [
                stack.enter_context(open(confined.devices / name, "x+b", buffering=0))
                for name in ("stdin", "stdout", "stderr", "null")
            ]
            for file in files:
                os.fchmod(file.fileno(), 0o666)  # It may run as another user.
            assert confined.launcher.stdin
            with open(confined.launcher.stdin.fileno(), "wb", closefd=False) as requests:
                requests.write(_framed(script.encode()))
            child = Child(confined, files[:3], seconds)
            mechanism.expect(confined.launcher.stdout, b"started\n")
            yield child
    except OSError as error:
        raise unavailable(str(error)) from error


def run(script: str, stdin: str, seconds: float, memory_bytes: int) -> Outcome:
    """Runs a script that gets no requests."""
    receipt = os.urandom(16)  # It comes back only after the script's last line.
    whole = f"exec(receive())\nsend({receipt!r})"
    with start(whole, seconds=seconds, memory_bytes=memory_bytes) as child:
        child.reset_streams(stdin)
        try:
            has_finished = child.ask(script.encode(), seconds) == receipt
            status = child.wait()
        except Ended as ended:
            has_finished, status = False, ended.status
        return Outcome(status, has_finished, *child.output())


@contextmanager
def _start_python(arguments: list[str]) -> Iterator[Confined]:
    if not os.path.exists("/proc/self") or os.readlink("/proc/self") != str(os.getpid()):
        raise OSError("it needs Linux, with the /proc of this PID namespace")
    problems = []
    for name in sorted(_MECHANISMS, key=_failed.__contains__):
        with ExitStack() as stack:
            try:
                confined = stack.enter_context(_MECHANISMS[name](_INSIDE.read_text(), arguments))
            except OSError as error:
                _failed.add(name)
                problems.append(f"{name}: {error}")
                continue
            _failed.discard(name)
            yield confined
            return
    raise OSError("; ".join(problems))


def _framed(message: bytes) -> bytes:
    return len(message).to_bytes(LENGTH_BYTES) + message


class Child:
    """The outer end of a script, for one thread. Its standard streams are regular files.

    `seconds` restarts its time limit; without it, the last limit continues. The limit counts the
    time in which it computes, or sleeps during a call, but not that in which it waits for a core.
    """

    def __init__(self, confined: Confined, streams: Sequence[BinaryIO], seconds: float) -> None:
        assert confined.launcher.stdin and confined.launcher.stdout
        self._confined = confined
        self._requests, self._replies = confined.launcher.stdin, confined.launcher.stdout
        os.set_blocking(self._requests.fileno(), False)
        self._streams = streams
        self._monitor = _Monitor(confined, streams, seconds)
        self._received = bytearray()

    def reset_streams(self, stdin: str = "") -> None:
        """Replaces the input, and empties the output. The script then calls `reopen_streams`."""
        for stream in self._streams:
            stream.truncate(0)
        data, written = stdin.encode(errors="replace"), 0
        while written < len(data):
            written += os.pwrite(self._streams[0].fileno(), data[written:], written)

    def output(self) -> tuple[str, str]:
        """The standard output and error since `reset_streams`."""
        stdout, stderr = (
            os.pread(fd, min(os.fstat(fd).st_size, OUTPUT_BYTES_MAX), 0).decode(errors="replace")
            for fd in (stream.fileno() for stream in self._streams[1:])
        )
        return stdout, stderr

    def ask(self, request: bytes, seconds: float | None = None) -> bytes:
        """Sends a request, and returns the next reply, which may be forged. Raises Ended."""
        self._monitor.resume(seconds)
        unsent = memoryview(_framed(request))
        waiting = poll()
        waiting.register(self._replies, POLLIN)
        waiting.register(self._requests, POLLOUT)
        while unsent or (reply := self._take_reply()) is None:
            for descriptor, _ in waiting.poll(1000 * _POLL_SECONDS):
                if descriptor == self._replies.fileno():
                    self._receive()
                elif not (unsent := self._send(unsent)):
                    waiting.unregister(descriptor)
            self._monitor.check()
        self._monitor.check_output()
        return reply

    def wait(self, seconds: float | None = None) -> str:
        """Closes the requests. Returns the status, once the script ends or exceeds a limit."""
        self._monitor.resume(seconds)
        self._requests.close()
        launcher = self._confined.launcher
        try:
            while launcher.returncode is None:
                with suppress(subprocess.TimeoutExpired):
                    launcher.wait(_POLL_SECONDS)
                self._monitor.check()
            self._monitor.check_files()
        except Ended as ended:
            return ended.status
        if launcher.returncode < 0 and launcher.pid != self._confined.pid:
            raise OSError(f"bubblewrap was killed by signal {-launcher.returncode}")
        return "failed" if launcher.returncode else "passed"

    def _send(self, data: memoryview) -> memoryview:
        """Returns the rest."""
        try:
            return data[self._requests.write(data) or 0 :]
        except BrokenPipeError:
            return data[:0]

    def _receive(self) -> None:
        if not (data := self._replies.read(1 << 16)):
            raise Ended(self.wait())
        self._received += data
        if len(self._received) > LENGTH_BYTES + OUTPUT_BYTES_MAX:
            raise Ended("failed")

    def _take_reply(self) -> bytes | None:
        end = LENGTH_BYTES + int.from_bytes(self._received[:LENGTH_BYTES])
        if len(self._received) < end:
            return None
        reply = bytes(self._received[LENGTH_BYTES:end])
        del self._received[:end]
        return reply


class _Monitor:
    """Counts what a script uses from now on. Its checks raise Ended."""

    def __init__(self, confined: Confined, streams: Sequence[BinaryIO], seconds: float) -> None:
        self._confined = confined
        self._process = Path(f"/proc/{confined.pid}")
        self._streams = streams
        self._files_at_start = confined.file_usage()
        self._cpu_at_start = 0.0
        self._checked_at = time.monotonic()
        self.resume(seconds)

    def resume(self, seconds: float | None) -> None:
        """Until now the script may have slept because it had no request."""
        self._resumed_at = self._advanced_at = time.monotonic()
        if seconds is not None:
            self._seconds = seconds
            self._slept_seconds = self._used_seconds = 0.0
            with suppress(FileNotFoundError, ProcessLookupError):
                self._cpu_at_start = self._cpu_seconds()

    def check(self) -> None:
        """It is cheap to call often."""
        if (now := time.monotonic()) - self._checked_at < _POLL_SECONDS:
            return
        self._checked_at = now
        self.check_files()
        with suppress(FileNotFoundError, ProcessLookupError):  # It may have just ended.
            self._check_process(now)
        if now - self._advanced_at > _STALL_SECONDS:
            raise OSError(f"the program got no CPU time for {_STALL_SECONDS} s")

    def check_output(self) -> None:
        if sum(os.fstat(one.fileno()).st_size for one in self._streams[1:]) > OUTPUT_BYTES_MAX:
            raise Ended("output")

    def check_files(self) -> None:
        self.check_output()
        now = self._confined.file_usage()
        of_streams = sum(512 * os.fstat(one.fileno()).st_blocks for one in self._streams)
        size = now.size_bytes - self._files_at_start.size_bytes - of_streams
        count = now.files - self._files_at_start.files
        if size >= _SCRATCH_BYTES_MAX or count > _SCRATCH_FILES_MAX:
            raise Ended("files")

    def _check_process(self, now: float) -> None:
        threads = list((self._process / "task").iterdir())
        if len(threads) > _THREADS_MAX:
            raise Ended("threads")
        if now - self._resumed_at >= _POLL_SECONDS and _is_asleep(threads):
            self._slept_seconds += _POLL_SECONDS
        used = self._cpu_seconds() - self._cpu_at_start + self._slept_seconds
        if used > self._used_seconds:
            self._used_seconds, self._advanced_at = used, now
        if used > self._seconds:
            raise Ended("time")

    def _cpu_seconds(self) -> float:
        user, system = _stat(self._process)[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _is_asleep(threads: list[Path]) -> bool:
    """Whether a thread sleeps or is stopped, and none runs or waits for a core or a disk."""
    states = set()
    for thread in threads:
        with suppress(FileNotFoundError, ProcessLookupError):
            states.add(_stat(thread)[0])
    return not states.isdisjoint([b"S", b"T"]) and states.isdisjoint([b"R", b"D"])


def _stat(task: Path) -> list[bytes]:
    """The fields of proc_pid_stat(5), from the state on."""
    return (task / "stat").read_bytes().rpartition(b")")[2].split()
