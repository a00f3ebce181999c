# SPDX-License-Identifier: Apache-2.0
"""Calls functions of rl_framework_cases.py in the interpreter of Miles or verl.

Importing a framework takes longer than most cases, so one process imports it and forks for each
call. Run as a script, this is that process.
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
from importlib import import_module
from pathlib import Path

_TESTS = Path(__file__).resolve().parent.parent
_CALL_SECONDS = 900
# Ranks of verl are started as by torchrun. Miles starts its own from one driver.
FORKS_RANKS = {"verl": True, "miles": False}


class FrameworkProcess:
    def __init__(self, name, *more):
        """`more` names further lists of packages in tests/engines."""
        from engine_envs import LOOPBACK_ONLY, engine_python, install

        self.python = engine_python(name)
        paths = [*map(install, more), _TESTS, _TESTS.parents[1] / "tests" / "shared"]
        paths += filter(None, [os.environ.get("PYTHONPATH")])
        variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OMP_NUM_THREADS": "1"}
        self._log = tempfile.TemporaryFile("a+b", buffering=0)
        self._process = subprocess.Popen(
            [*LOOPBACK_ONLY, self.python, __file__, name],
            env={**os.environ, **variables, "GLOO_SOCKET_IFNAME": "lo"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )
        self._flags = ["--rl-backend", name, "--rl-trainer-python", self.python]

    def __call__(self, case, ranks, *arguments, flags=()):
        """Calls `case(flags, *arguments)`, which must not raise on any rank."""
        flags = [*self._flags, "--ranks", ranks, *flags]
        request = [case, ranks, [list(map(str, flags)), *map(str, arguments)]]
        print(json.dumps(request), file=self._process.stdin, flush=True)
        answer = self._process.stdout.readline()
        self._log.seek(0)
        output = self._log.read().decode(errors="replace").replace("\0", "")
        self._log.truncate(0)
        print(output)
        assert answer == "passed\n", output[-6000:]

    def close(self):
        self._process.communicate()
        self._log.close()


def _run_rank(function, arguments):
    code = 1
    try:
        signal.alarm(_CALL_SECONDS)
        function(*arguments)
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        sys.stdout.flush()
        os._exit(code)


def _call(function, processes, arguments):
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free.getsockname()[1])}
    running = set()
    for rank in map(str, range(processes)):
        if (pid := os.fork()) == 0:
            if processes > 1:
                os.environ.update(place, WORLD_SIZE=str(processes), RANK=rank, LOCAL_RANK=rank)
            _run_rank(function, arguments)
        running.add(pid)
    passed = True
    while running:
        pid, status = os.wait()
        running.discard(pid)
        passed &= status == 0
        for other in running if status else ():  # They would wait for the one that failed.
            os.kill(other, signal.SIGKILL)
    return passed


def _serve(name):
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    gc.disable()
    cases = import_module("rl_framework_cases")
    cases.import_framework(name)
    gc.freeze()
    gc.enable()
    for line in sys.stdin:
        case, ranks, arguments = json.loads(line)
        passed = _call(getattr(cases, case), ranks if FORKS_RANKS[name] else 1, arguments)
        print("passed" if passed else "failed", file=answers, flush=True)


if __name__ == "__main__":
    _serve(sys.argv[1])
