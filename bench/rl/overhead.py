# SPDX-License-Identifier: Apache-2.0
"""The time of a whole round through Yeto, against a framework's bare step on the same batch.

overhead_arm.py measures it in the framework's interpreter. Without a GPU that is the one of the
tests, with their CPU shims."""

import json
import os
import runpy
import sys
from collections.abc import Iterator
from pathlib import Path

from bench.figures import Figure
from bench.rl.arms import run

FRAMEWORKS = ("miles", "verl")


def figures() -> Iterator[str]:
    model = run(sys.executable, "scripts/demo_model.py").splitlines()[-1]
    tests = runpy.run_path(str(Path(__file__).parents[2] / "tests" / "shared" / "engine_envs.py"))
    for name in os.environ.get("YETO_BENCH_FRAMEWORKS", " ".join(FRAMEWORKS)).split():
        python = (*tests["LOOPBACK_ONLY"], tests["engine_python"](name))
        printed = run(*python, "-m", "bench.rl.overhead_arm", name, model, GLOO_SOCKET_IFNAME="lo")
        pairs = json.loads(printed.splitlines()[-1])
        for ours, bare in pairs:
            yield f"{name}: a round takes {ours:.2f} CPU seconds, and the bare step {bare:.2f}"
        figure = Figure(f"rl/overhead_{name}", "x the bare step", limit=1.05)
        yield figure.line([ours / bare for ours, bare in pairs])
