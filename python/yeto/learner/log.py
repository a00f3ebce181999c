# SPDX-License-Identifier: Apache-2.0
"""The learner's logger. Information goes to stdout; warnings go to stderr with a prefix."""

import logging
import sys

from yeto.terminal import show_controls


class _Console(logging.Handler):
    """Looks the stream up for each record, because ranks and timestamps replace sys.stdout."""

    def emit(self, record: logging.LogRecord) -> None:
        warning = record.levelno >= logging.WARNING
        stream = sys.stderr if warning else sys.stdout
        text = show_controls(record.getMessage().rstrip())
        stream.write(f"{'warning: ' if warning else ''}{text}\n")
        stream.flush()


log = logging.getLogger("yeto.learner")
log.addHandler(_Console())
log.setLevel(logging.INFO)
log.propagate = False
