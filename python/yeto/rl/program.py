# SPDX-License-Identifier: Apache-2.0
"""What `python -m yeto.learner` runs on a trainer island."""

import os
from collections.abc import Callable, Sequence
from functools import partial

from yeto.learner.options import Options
from yeto.learner.ranks import SUPERVISOR


def prepare(options: Options, arguments: Sequence[str]) -> Callable[[], int]:
    """As `yeto.learner.island.prepare`. It may move to the framework's interpreter first."""
    if options.rl_elastic and SUPERVISOR not in os.environ:
        from yeto.rl.elastic.supervisor import supervise

        return partial(supervise, options, arguments)
    from yeto.rl.startup import enter_environment

    enter_environment(options, arguments)
    from yeto.rl.rounds import island

    island.import_libraries(options)
    return partial(island.run_island, options, arguments)
