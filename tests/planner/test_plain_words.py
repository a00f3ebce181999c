# SPDX-License-Identifier: Apache-2.0
"""A first plan has no word that a TRL user would have to look up, except two that it explains."""

import json
import re

import pytest
from shared.clouds.rented_fleet import cloud
from shared.runs.lab import lab
from shared.runs.shape_fixtures import dry_run, model, shape

assert cloud and dry_run and lab and model  # fixtures
JARGON = re.compile(
    r"\b(worth|optimum|at risk|syncer|fragment|quorum|merge|stale|round trip|substitute|lease|seat"
    r"|slot|tape|push|broadcast|outer|inner|bin|card|roster)(s|d|es)?\b"
)
FLEETS = ["--gpu=aws:1xh100", "--gpu=2*aws:8xh100", "--budget=40"]


def jargon_in(text):
    return [match[0] for match in JARGON.finditer(re.sub(r"--objective worth|--[\w-]+", "", text))]


@pytest.mark.parametrize("fleet", [*FLEETS, "--gpu=local:1xh100", "--gpu=2*local:1xh100"])
@pytest.mark.parametrize("job", [[], ["--tokens=1B", "--batch-examples=256"]])
def test_shape_uses_plain_words(model, fleet, job):
    text = shape("--model", model, fleet, *job).stdout
    assert not jargon_in(text), text
    assert "An island is a machine" in text
    assert "head node" not in text or "The head node is a" in text


def test_the_notes_of_a_launch_use_plain_words(model, dry_run):
    for fleet in (*FLEETS[:2], "--gpu=local:1xcpu", "--gpu=2*local:1xcpu"):
        notes = json.loads(dry_run("launch", "--model", model, fleet).stdout)["warnings"]
        assert notes and not jargon_in("\n".join(notes)), notes


def test_total_steps_points_to_max_steps_unless_it_is_meant(model):
    line = ["--model", model, "--gpu=aws:8xh100", "--total-steps=100"]
    assert re.search("selects weight exchange.*--max-steps", shape(*line).stdout)
    for flag in ("--exchange=weights", "--training-mode=rl"):
        assert "selects weight exchange" not in shape(*line, flag).stdout
