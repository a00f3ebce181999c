# SPDX-License-Identifier: Apache-2.0
"""The start of a confined process, as `python -c`. process.py is the other end."""

import os
import resource
import sys

_OPEN_FILES_MAX = 64
STACK_BYTES = 128 << 20  # Solutions of contest problems recurse deeply.
LENGTH_BYTES = 8


def _set_limit(kind: int, value: int) -> None:
    hard = resource.getrlimit(kind)[1]
    if hard != resource.RLIM_INFINITY:
        value = min(value, hard)
    resource.setrlimit(kind, (value, value))


def _main(devices: str, cpu_seconds: int, memory_bytes: int, file_bytes: int) -> None:
    requests, replies = open(os.dup(0), "rb"), open(os.dup(1), "wb")

    def receive() -> bytes:
        if not (length := requests.read(LENGTH_BYTES)):
            raise EOFError
        return requests.read(int.from_bytes(length))

    def send(data: bytes) -> None:
        replies.write(len(data).to_bytes(LENGTH_BYTES) + data)
        replies.flush()

    def reopen_streams() -> None:
        for number, name in enumerate(("stdin", "stdout", "stderr")):
            opened = os.open(f"{devices}/{name}", os.O_RDWR | os.O_APPEND)
            if opened != number:
                os.dup2(opened, number)
                os.close(opened)

    os.write(1, b"ready\n")
    script = compile(receive(), "sandbox", "exec")
    _set_limit(resource.RLIMIT_CPU, cpu_seconds)
    _set_limit(resource.RLIMIT_AS, memory_bytes)
    _set_limit(resource.RLIMIT_STACK, STACK_BYTES)
    _set_limit(resource.RLIMIT_FSIZE, file_bytes)
    _set_limit(resource.RLIMIT_NOFILE, _OPEN_FILES_MAX)
    _set_limit(resource.RLIMIT_CORE, 0)
    reopen_streams()
    os.write(replies.fileno(), b"started\n")  # From here on, a failure is the script's.
    module = sys.modules["__main__"] = type(sys)("__main__")
    vars(module).update(receive=receive, send=send, reopen_streams=reopen_streams)
    exec(script, vars(module))


if __name__ == "__main__":
    _main(sys.argv[1], *map(int, sys.argv[2:]))
