# SPDX-License-Identifier: Apache-2.0
"""The commands of the page on RL planning are run as they are written."""

import re

from shared.runs.doc_page import DocPage


def command_lines(page, start):
    return re.findall(rf"^({start} .*?)(?: +#.*)?$", page.text.replace("\\\n", ""), re.MULTILINE)


def test_the_rl_plans_have_a_speed_and_a_launch_command(tmp_path):
    page = DocPage("rl/planning.md", tmp_path / "empty")
    search, named = (page.run(f"{line} --offline") for line in command_lines(page, "yeto shape"))
    assert "RL rounds per hour" in search and "yeto launch --budget" in search
    assert "RL rounds per hour" in named and "8 x H100" in named
