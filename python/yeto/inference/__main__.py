# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.inference`, which the executable starts after it has checked the flags."""

import logging
import os
import shutil
import signal
import sys
import tempfile
from functools import partial
from importlib import import_module
from pathlib import Path

from yeto import home
from yeto.errors import YetoError, install_hint
from yeto.inference.request import Request, read_request, say
from yeto.learner.log import log


class _Stderr(logging.Handler):
    """Keeps the engines' messages out of the answer."""

    def emit(self, record: logging.LogRecord) -> None:
        say("warning: " * (record.levelno >= logging.WARNING) + record.getMessage())


def run(request: Request) -> None:
    os.makedirs(home(), 0o700, exist_ok=True)
    # A merged model may not fit into /tmp.
    with tempfile.TemporaryDirectory(prefix=f"{request.command}-", dir=home()) as scratch:
        try:
            import_module(f"yeto.inference.{request.command}").run(request, Path(scratch))
        except ModuleNotFoundError as error:
            what = f"yeto {request.command} needs the package {error.name}"
            hint = install_hint("lm-eval" if request.tasks else "rl")
            raise YetoError("E_SETUP", what, hint=hint) from None
        except YetoError as error:
            if error.where.startswith(scratch):
                is_log = error.where.endswith(".log")
                error.where = str(shutil.copy(error.where, home())) if is_log else request.result
            raise


def clean_up_on_signals() -> None:
    """Only in this process. With a handler, a forked worker of lm-eval can miss the SIGTERM that
    ends it, and its pool then waits forever."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # As under nohup.
            signal.signal(number, lambda number, _: sys.exit(128 + number))
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])
    os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


def main() -> int:
    request = read_request(sys.argv[1:])
    log.handlers = [_Stderr()]
    clean_up_on_signals()
    try:
        run(request)
        return 0
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 141
    except OSError as error:
        failure = YetoError("E_IO", str(error))
    except YetoError as error:
        failure = error
    if request.o == "table":
        say(failure.text().rstrip())
    else:
        why, hints = failure.where and f"at {failure.where}", [failure.hint] * bool(failure.hint)
        one: dict[str, object] = dict(
            code=failure.code, what=failure.what, where={}, why=why or None, hint=hints
        )
        request.print_json({"schema": "yeto.error/1", "errors": [one]})
    return failure.exit_code


if __name__ == "__main__":
    sys.exit(main())
