# SPDX-License-Identifier: Apache-2.0
"""Goal: each line of a learner's log begins with one time, in the form that `yeto logs` reads."""

import io
import re

from yeto.learner.reporting.log_times import Timed


def test_a_line_has_one_time_however_it_is_written() -> None:
    log = io.StringIO()
    timed = Timed(log)
    for piece in ("a", "", "b", "\n", "c\n\nd", "e\n"):
        assert timed.write(piece) == len(piece)
    time = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z"
    assert re.sub(time, "T", log.getvalue()) == "T ab\nT c\nT \nT de\n"
