# SPDX-License-Identifier: Apache-2.0
"""The sample buffer after 10^6 groups against itself after 10^5, in one process.

The real reader and writer exchange tiny groups through a store in memory, so that their own
bookkeeping dominates. A round has 16 groups, the age bound is 2, and every tenth round has a cut.
10 % of the groups are filtered, 5 % fail, and all segments are kept. `rl/buffer_growth` is the
larger of the ratios of CPU time per group and of peak memory.
"""

import os
import subprocess
from collections.abc import Iterator

from bench.figures import Figure


def figures() -> Iterator[str]:
    output = subprocess.check_output([os.environ["BUFFER_GROWTH_BIN"]], text=True)
    early, late = ([float(word) for word in line.split()] for line in output.splitlines())
    for groups, (seconds, kib, cut) in (("10^5", early), ("10^6", late)):
        yield f"{groups} groups: {seconds * 1e6:.0f} µs each, {kib:.0f} KiB, cuts of {cut:.0f} B"
    time, memory, cut_size = (after / before for before, after in zip(early, late, strict=True))
    unit = "x at 10^5 groups"
    yield Figure("rl/buffer_growth", unit, limit=1.3, aim=1.0).line([max(time, memory)])
    yield Figure("rl/buffer_growth_cut", unit, limit=1.3, aim=1.0).line([cut_size])
