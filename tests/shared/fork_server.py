# SPDX-License-Identifier: Apache-2.0
"""Calls test functions on several ranks, in a process of its own with only a loopback network.

Importing a framework takes longer than most cases, so that process imports it once and forks the
ranks.
"""

import gc
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import traceback
import weakref
from multiprocessing.connection import Pipe, wait

from shared.engine_envs import LOOPBACK_ONLY
from shared.paths import TESTS

_CALL_SECONDS = 900


class ForkServer:
    def __init__(self, command, paths):
        """`command` calls `serve`. `paths` go before PYTHONPATH."""
        paths = [*paths, TESTS, *filter(None, [os.environ.get("PYTHONPATH")])]
        variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OMP_NUM_THREADS": "1"}
        self._log = tempfile.TemporaryFile("a+b", buffering=0)
        self._process = subprocess.Popen(
            [*LOOPBACK_ONLY, *command],
            env={**os.environ, **variables, "GLOO_SOCKET_IFNAME": "lo"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        weakref.finalize(self, self._process.stdin.close)

    def call(self, case, processes, flags, *arguments):
        """Calls `case(flags, *arguments)`, which must not raise in any process. Returns what they
        printed."""
        request = [case, processes, [list(map(str, flags)), *map(str, arguments)]]
        print(json.dumps(request), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        self._log.seek(0)
        output = self._log.read().decode(errors="replace").replace("\0", "")
        self._log.truncate(0)
        print(output, file=sys.stderr)
        assert answer == "passed\n", output[-6000:]
        return output

    def close(self):
        self._process.communicate()
        self._log.close()


class _Ranks:
    """Forked processes that make the same calls."""

    def __init__(self, cases, count):
        self.pids = {}
        for rank in range(count):
            ours, theirs = Pipe()
            if (pid := os.fork()) == 0:
                for pipe in (ours, *self.pids):
                    pipe.close()
                _run_rank(cases, theirs, rank, count)
            theirs.close()
            self.pids[ours] = pid

    def call(self, case, arguments):
        """False as soon as one has failed: the others would wait for it."""
        with socket.socket() as free:
            free.bind(("127.0.0.1", 0))
            port = free.getsockname()[1]
        running = set(self.pids)
        for pipe in running:
            pipe.send((case, arguments, port))
        try:
            while running:
                for pipe in wait(running):
                    pipe.recv()
                    running.remove(pipe)
        except EOFError:
            return False
        return True

    def close(self):
        for pipe, pid in self.pids.items():
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
            pipe.close()  # Last, or the rank would print an EOFError.


def _run_rank(cases, pipe, rank, count):
    try:
        while True:
            case, arguments, port = pipe.recv()
            if count > 1:
                os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
                os.environ.update(WORLD_SIZE=str(count), RANK=str(rank), LOCAL_RANK=str(rank))
            signal.alarm(_CALL_SECONDS)
            getattr(cases, case)(*arguments)
            getattr(cases, "reset", lambda: None)()
            signal.alarm(0)
            sys.stdout.flush()
            pipe.send(None)
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(1)


def serve(import_cases):
    """`import_cases` returns the module that has the cases. If that has a function `reset`, which
    undoes what a case leaves behind, processes that have passed also take the later cases."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    gc.disable()
    cases = import_cases()
    gc.freeze()
    gc.enable()
    kept = {}
    for line in sys.stdin:
        case, count, arguments = json.loads(line)
        ranks = kept.pop(count, None) or _Ranks(cases, count)
        passed = ranks.call(case, arguments)
        if passed and hasattr(cases, "reset"):
            kept[count] = ranks
        else:
            ranks.close()
        print("passed" if passed else "failed", file=answers, flush=True)
    for ranks in kept.values():
        ranks.close()
