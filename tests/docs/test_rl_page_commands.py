# SPDX-License-Identifier: Apache-2.0
"""The commands of the pages on RL planning and the simulator are run as they are written."""

import re

import pytest
from shared.runs.doc_page import DocPage


def command_lines(page, start):
    return re.findall(rf"^({start} .*?)(?: +#.*)?$", page.text.replace("\\\n", ""), re.MULTILINE)


def test_the_rl_plans_have_a_speed_and_a_launch_command(tmp_path):
    page = DocPage("rl/planning.md", tmp_path / "empty")
    search, named = (page.run(f"{line} --offline") for line in command_lines(page, "yeto shape"))
    assert "RL rounds per hour" in search and "yeto launch --budget" in search
    assert "RL rounds per hour" in named and "8 x H100" in named


@pytest.mark.slow(reason="simulates 1,000 islands; test_sim.py has a small fleet")
def test_the_simulated_fleet_has_a_report_and_a_timeline(tmp_path):
    page = DocPage("internals/simulator.md", tmp_path / "empty")
    (line,) = command_lines(page, "yeto sim --learners")
    report = page.run(line)
    assert all(name in report for name in ("goodput", "trained", "participation", "staleness"))
    assert (page.folder / "plan.html").exists()
