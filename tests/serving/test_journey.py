# SPDX-License-Identifier: Apache-2.0
"""What SmolLM2-135M learned with default flags is still there in every program that serves it."""

from pathlib import Path

import pytest
from shared.models.published import download
from shared.serving.journey import ACCURACY_KEPT, DPO_GAIN_KEPT, WAYS, Journey

pytestmark = pytest.mark.release(reason="trains SmolLM2-135M three times, and starts nine servers")


@pytest.fixture(scope="module")
def journey(tmp_path_factory):
    base = Path(download("HuggingFaceTB/SmolLM2-135M-Instruct"))
    return Journey(base, tmp_path_factory.mktemp("journey"))


def test_the_adapter_has_learned_the_task(journey):
    assert journey.accuracy(journey.reference) >= 0.6  # Guessing gives 0.25.


@pytest.mark.parametrize(("program", "result"), WAYS)
def test_a_program_keeps_the_accuracy(journey, program, result):
    replies = journey.ask(program, result)
    assert [one.prompt_tokens for one in replies] == [
        one.prompt_tokens for one in journey.reference
    ]
    assert journey.accuracy(replies) >= ACCURACY_KEPT * journey.accuracy(journey.reference)


def test_a_default_merge_keeps_the_gain_of_dpo(journey):
    gains = journey.dpo_gains()
    assert gains["adapter"] > 0.5
    assert gains["default"] >= DPO_GAIN_KEPT * gains["adapter"]
    assert gains["nearest"] < 0.6 * gains["adapter"]  # Otherwise this run would prove nothing.
