# SPDX-License-Identifier: Apache-2.0
"""Runs inside the sandbox, as `python -c`. sandbox.py is the other end, and provides the files."""

import os
import resource
import sys

_OPEN_FILES_MAX = 64
_STACK_BYTES = 128 << 20  # Solutions of contest problems recurse deeply.


def _take(path: str) -> str:
    with open(path, encoding="utf-8") as file:
        os.unlink(path)
        return file.read()


def _set_limit(kind: int, value: int) -> None:
    hard = resource.getrlimit(kind)[1]
    if hard != resource.RLIM_INFINITY:
        value = min(value, hard)
    resource.setrlimit(kind, (value, value))


def _main(cpu_seconds: int, memory_bytes: int, file_bytes: int) -> None:
    os.write(1, b"ready\n")
    receipt = os.read(0, 64)  # It is written back only after the last test.
    program = _take("/program")
    tests = _take("/tests")
    _set_limit(resource.RLIMIT_CPU, cpu_seconds)
    _set_limit(resource.RLIMIT_AS, memory_bytes)
    _set_limit(resource.RLIMIT_STACK, _STACK_BYTES)
    _set_limit(resource.RLIMIT_FSIZE, file_bytes)
    _set_limit(resource.RLIMIT_NOFILE, _OPEN_FILES_MAX)
    _set_limit(resource.RLIMIT_CORE, 0)
    os.write(1, b"started\n")  # From here on, a failure is the program's.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        os.dup2(os.open(f"/dev/{name}", os.O_RDWR | os.O_APPEND), number)

    # With tests, the program is imported, so an example under `if __name__ == ...` does not run.
    module = type(sys)("solution" if tests else "__main__")
    module.__file__ = "solution.py"
    sys.modules[module.__name__] = sys.modules["__main__"] = module
    sys.argv = [module.__file__]
    run = exec  # The program could replace built-in names.
    compiled_tests = compile(tests, "tests.py", "exec")
    run(compile(program, "solution.py", "exec"), module.__dict__)
    if tests:
        module.__name__ = "__main__"
        run(compiled_tests, module.__dict__)
        os.write(os.open("/receipt", os.O_WRONLY), receipt)


if __name__ == "__main__":
    _main(*map(int, sys.argv[1:]))
