# SPDX-License-Identifier: Apache-2.0
"""A child process that never outlives its parent, and takes its own children with it."""

import asyncio
import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

# Only the parent can write to the shell's input, so `read` returns when the parent is gone, even
# after SIGKILL. The watcher then kills the process group, which the command's children are in.
_GUARD = 'exec 3<&0; (read _ <&3; kill -KILL 0) & exec "$@" </dev/null 3<&-'
_EXIT_SECONDS = 60
_TAIL_LINES = 15
_EXCEPTION = re.compile(r"\w+(Error|Exception): ")


@dataclass(frozen=True)
class Child:
    process: asyncio.subprocess.Process
    log: Path
    log_start: int

    async def ended(self, seconds: float | None = None) -> str:
        """Waits for the end of the process, and says how it ended."""
        try:
            async with asyncio.timeout(seconds):
                code = await self.process.wait()
        except TimeoutError:
            return f"did not finish within {seconds:g} s"
        return f"exited with code {code}" if code >= 0 else f"was killed by signal {-code}"

    async def shut_down_at_exit(self, connection: socket.socket) -> None:
        """Other processes of its group hold its end of a socket too, so its exit closes nothing."""
        await self.process.wait()
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RD)

    def tail(self) -> str:
        """The last lines that this process wrote. Earlier exceptions come first, since a server
        with several processes reports the cause long before it ends."""
        with contextlib.suppress(OSError), open(self.log, "rb") as file:
            file.seek(max(self.log_start, self.log.stat().st_size - 65536))
            lines = list(filter(str.strip, file.read().decode(errors="replace").splitlines()))
            causes = [line for line in lines[:-_TAIL_LINES] if _EXCEPTION.search(line)][-3:]
            shown = [*causes, *(["..."] if causes else []), *lines[-_TAIL_LINES:]]
            return "\n".join(f"    {line[:400]}" for line in shown)
        return ""


@contextlib.asynccontextmanager
async def start_child(
    command: Sequence[str], variables: Mapping[str, str], log: Path | None, fds: Sequence[int] = ()
) -> AsyncIterator[Child]:
    """Runs the command with its output appended to `log`, or without one to this process's. It
    inherits the descriptors `fds`. Leaving kills all its processes."""
    watched, held = os.pipe()
    path = log or Path(os.devnull)
    with open(watched, "rb") as stdin, open(held, "wb"), open(path, "ab") as output:
        log_start = output.tell()
        process = await asyncio.create_subprocess_exec(
            *("/bin/sh", "-c", _GUARD, "yeto-child", *command),
            stdin=stdin,
            stdout=output if log else None,
            stderr=output if log else None,
            pass_fds=fds,
            env=variables,
            start_new_session=True,
        )
        try:
            yield Child(process, path, log_start)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
            # A server's children hold its GPU memory until they have ended too.
            deadline = time.monotonic() + _EXIT_SECONDS
            while _group_runs(process.pid) and time.monotonic() < deadline:
                await asyncio.sleep(0.02)


def _group_runs(group: int) -> bool:
    """A zombie does not count once all its threads have ended: nobody may ever reap it."""
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, IndexError):
            if os.getpgid(int(path.name)) == group:
                fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
                state, threads = fields[0], int(fields[17])
                if state != b"Z" or threads > 1:
                    return True
    return False
