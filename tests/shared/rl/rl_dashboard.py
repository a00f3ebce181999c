# SPDX-License-Identifier: Apache-2.0
"""Checks the dashboard of an RL run that has ended and has kept its samples."""

import json

import pytest

from shared.browser import chromium, dashboard_server, new_page
from shared.dashboard_checks import (
    content_of,
    curves,
    expect_every_tab_fits_a_phone,
    expect_figures_of_ended_run,
    figures,
    open_tab,
    rl_figures,
)


def expect_rl_dashboard(run):
    lab, status = run.islands, run.status()
    samples = json.loads(lab("rl", "samples", run.name, "--limit=1000", "-o", "json").stdout)
    assert lab("dashboard", "export", run.name, "--out", "rl.html").returncode == 0
    with (
        dashboard_server([lab.program], lab.env, run.name) as server,
        chromium(lab.enter("hub")) as browser,
    ):
        for url, offline in ((server.url, False), ((lab.folder / "rl.html").as_uri(), True)):
            with new_page(browser, offline=offline) as page:
                page.goto(url)
                expect_figures_of_ended_run(page, status)
                _expect_curves(page, run, status)
                _expect_rollout(page, samples["samples"], run.rounds())
                if offline:
                    expect_every_tab_fits_a_phone(page)
    (delivered,) = content_of((run.output / "reward.html").read_text())["runs"]
    assert delivered["kind"] == "rl" and not {"rollouts", "logs"} & set(delivered)


def _expect_curves(page, run, status):
    assert page.locator("svg.lane:has(rect.training, rect.generating)").count() == len(
        status["islands"]
    )
    open_tab(page, "RL")
    assert rl_figures(status).items() <= figures(page).items()
    for title, label, key in (
        ("Reward", "Island 0", "reward"),
        ("Response length (tokens)", "Mean", "response_len"),
        ("Entropy (nats per token)", "Island 0", "entropy"),
        ("Buffer depth (groups)", "Island 0", "buffer_groups"),
        ("Policy lag (rounds)", "Highest", "policy_lag_max"),
        ("Reward component: score", "score", "reward"),
    ):
        logged = [[one["step"], pytest.approx(one["rl"][key], rel=1e-4)] for one in run.rounds()]
        assert curves(page, title)[label] == logged, title
    scores = page.locator('[data-key="Scores of the last round"] tbody tr').first.inner_text()
    assert scores.split()[0] == "score" and scores.split()[2:] == ["4", "32", "0"]
    newest = page.locator('[data-key="Policy releases"] tbody tr').first.inner_text()
    assert run.events("rl_release")[-1]["weights"][:16] in newest


def _expect_rollout(page, samples, rounds):
    open_tab(page, "Rollouts")
    page.locator("tbody a").nth(1).click()
    page.locator("tbody tr").nth(1).locator("[aria-current]").wait_for()
    name = page.inner_text("tbody [aria-current]")
    (sample,) = (s for s in samples if name == f"Prompt {s['position']}, response {s['episode']}")
    assert sample["position"] >= max(one["position"] for one in samples) - 8
    assert page.text_content(".tokens .masked") == sample["prompt"]
    trained = page.locator(".tokens .trained")
    assert "".join(trained.all_text_contents()) == sample["response"]
    assert trained.count() == sum(sample["loss_mask"])
    assert trained.first.get_attribute("title").endswith(f" {sample['versions'][0]['version']}")
    # All samples were trained, so the rounds' entropies add up to their log-probs.
    nats = sum(32 * one["rl"]["entropy"] * one["rl"]["response_len"] for one in rounds)
    assert nats == pytest.approx(-sum(sum(one["logprobs"]) for one in samples), rel=1e-4)
