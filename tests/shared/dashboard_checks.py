# SPDX-License-Identifier: Apache-2.0
"""Reads what the dashboard shows, and compares it with `yeto status -o json`."""

import json
import math
import re
from decimal import ROUND_HALF_UP, Decimal


def content_of(html):
    """The data in an exported page."""
    return json.loads(re.search(r'id="content">(.*?)</script>', html)[1])


def figures(page):
    """The texts of the figures on the page, by their names."""
    script = "(nodes) => nodes.map((node) => [node.dataset.field, node.textContent])"
    return dict(page.locator("[data-field]").evaluate_all(script))


def curves(page, title):
    """The measured (x, y) of each line that a chart draws; y is None in a gap."""
    script = """(canvas) => Chart.getChart(canvas).data.datasets.filter((one) => !one.faint)
      .map((one) => [one.label, one.data.map((point) => [point.x, point.value ?? point.y])])"""
    return dict(page.locator(f'canvas[aria-label="{title}"]').evaluate(script))


def open_tab(page, name):
    page.locator("nav").get_by_role("link", name=re.compile(f"^{name}")).click()
    page.locator(f"main[data-key={name.lower()}]").wait_for()


def _number(value, digits=0, prefix=""):
    if value is None:
        return "–"
    return f"{prefix}{Decimal(value).quantize(Decimal(10) ** -digits, ROUND_HALF_UP):,}"


def _words(name):
    return name.capitalize().replace("_", " ")


def overview_figures(status):
    """What the first screen must show of this status."""
    progress = status["progress"]
    state = "FINISHED_EARLY" if status["finished_early"] else status["state"]
    out = {
        "state": _words(status["phase"] or state),
        "progress": "–" if progress is None else f"{math.floor(100 * progress + 1e-6)}%",
        "global_step": _number(status["global_step"]),
        "spent_usd": _number(status["spent_usd"], 2, "$"),
        "usd_per_h": _number(status["usd_per_h"], 2, "$"),
    }
    if status["total_steps"] is not None:
        out["total_steps"] = _number(status["total_steps"])
    if "rl" in status:
        return out | {"rl.reward": _number(status["rl"]["reward"], 3)}
    if status["tokens_per_s"] is not None:
        out["tokens_per_s"] = _number(status["tokens_per_s"])
    return out | {"loss": _number(status["loss"], 4)}


def island_figures(status):
    out = {}
    for island in status["islands"]:
        out[f"islands.{island['id']}.state"] = _words(island["state"])
        for key in ("tokens", "version_lag", "restarts"):
            out[f"islands.{island['id']}.{key}"] = _number(island[key])
    return out


def rl_figures(status):
    digits = {"reward": 3, "response_len": 1, "policy_lag": 1, "buffer_groups": 0}
    return {f"rl.{key}": _number(status["rl"][key], count) for key, count in digits.items()}


def expect_figures_of_ended_run(page, status):
    for tab, wanted in (("Islands", island_figures), ("Overview", overview_figures)):
        open_tab(page, tab)
        assert wanted(status).items() <= figures(page).items(), (wanted(status), figures(page))


def expect_every_tab_fits_a_phone(page):
    size = page.viewport_size
    page.set_viewport_size({"width": 360, "height": 740})
    for name in page.locator("nav a").all_inner_texts():
        open_tab(page, re.match("[A-Za-z]+", name)[0])
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, name
    page.set_viewport_size(size)
