# SPDX-License-Identifier: Apache-2.0
"""The dashboard of a generated run with 256 islands and a million event lines, in Chromium.

It runs in a network namespace of its own, and needs 1 GB of disk.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

from bench.figures import Figure, print_figure

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.browser import chromium, dashboard_server, new_page  # noqa: E402
from shared.generated_run import GeneratedRun  # noqa: E402

ISLANDS, EVENTS, TIMES = 256, 1_000_000, 5
TURNS = EVENTS // (2 * ISLANDS + 2) + 1
YETO = [os.environ["YETO_BIN"]]
# True in the frame after the figures and the loss curve were drawn.
PAINTED = """() => document.querySelector("[data-field=loss]") &&
  Chart.getChart(document.querySelector("canvas")).data.datasets[0].data.length > 10 &&
  new Promise((done) => requestAnimationFrame(() => setTimeout(done, 0, true)))"""


def first_paint(browser: Any, run: GeneratedRun) -> float:
    """Seconds from starting the server, which has read nothing yet."""
    run.report()
    with new_page(browser, bypass_csp=True) as page:
        begin = time.perf_counter()
        with dashboard_server(YETO, None, run.folder) as server:
            page.goto(server.url, wait_until="commit")
            page.wait_for_function(PAINTED)
            seconds = time.perf_counter() - begin
            page.goto("about:blank")
    return seconds


def cpu_seconds(pid: int) -> float:
    """Of the process and the children that it has waited for."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


def measure_server(run: GeneratedRun) -> None:
    with dashboard_server(YETO, None, run.folder) as server:
        url = server.url.replace("/?", "/api/run?").replace("#", "&")

        def document() -> dict[str, Any]:
            with build_opener(ProxyHandler({})).open(url) as response:
                return json.load(response)

        begin = cpu_seconds(server.pid)
        document()
        used = None
        while used != (used := cpu_seconds(server.pid)) or "read_share" in document():
            time.sleep(2)  # It asks only an idle server, since answers would add to the cost.
        full, shares = cpu_seconds(server.pid) - begin, []
        for _ in range(TIMES):
            run.train(1)
            begin, shown = cpu_seconds(server.pid), document()
            shares.append(100 * (cpu_seconds(server.pid) - begin) / full)
            steps = {island["series"]["step"][-1] for island in shown["islands"]}
            if steps != {10 * run.turn} or shown["rounds"]["commits"] != run.turn:
                raise SystemExit("an update does not show what was appended")
        peak = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{server.pid}/status").read_text())
    assert peak
    print_figure(Figure("dashboard/full_read", "CPU s"), [full])
    print_figure(Figure("dashboard/update", "% of a full read", limit=5), shares)
    print_figure(Figure("dashboard/server_memory", "MB", limit=200), [int(peak[1]) * 1024 / 1e6])


def measure_export(browser: Any, run: GeneratedRun, out: Path) -> None:
    command = [*YETO, "dashboard", "export", str(run.folder), "--out", str(out)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    with new_page(browser) as page:
        page.goto(f"{out.as_uri()}#tab=islands")
        if page.locator("svg.lane").count() != ISLANDS:
            raise SystemExit("the exported page does not show all islands")
    print_figure(Figure("dashboard/export", "MB", limit=10), [out.stat().st_size / 1e6])


def main() -> None:
    if sys.argv[1:] != ["--isolated"]:
        script = 'ip link set lo up && exec "$0" -m bench.dashboard --isolated'
        os.execvp("unshare", ["unshare", "-rn", "sh", "-c", script, sys.executable])
    with tempfile.TemporaryDirectory() as folder, chromium(()) as browser:
        os.environ["YETO_RUNS_DIR"] = folder
        run = GeneratedRun(Path(folder), "large", ISLANDS, TURNS)
        run.train(TURNS)
        for seat in run.seats:
            lines = (f"step {step} " + "loss 1.2345 " * 14 for step in range(100))
            run.append(f"logs/learner/{seat}-a0.log", *lines)
        size = sum(path.stat().st_size for path in run.folder.rglob("*.jsonl"))
        print(f"{ISLANDS} islands, {run.lines:,} event lines, {size / 1e6:.0f} MB", flush=True)
        paints = [first_paint(browser, run) for _ in range(TIMES)]
        print_figure(Figure("dashboard/first_paint", "s", limit=2), paints)
        measure_server(run)
        measure_export(browser, run, Path(folder) / "large.html")


if __name__ == "__main__":
    main()
