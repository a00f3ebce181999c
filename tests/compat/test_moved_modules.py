# SPDX-License-Identifier: Apache-2.0
"""A saved reward names classes and functions by the modules of its release."""

from pkgutil import resolve_name

import pytest

from yeto.migrate.saved_rewards import current_module


@pytest.mark.parametrize(
    ("stored", "name"),
    [
        ("yeto.rl.engines", "open_engines"),
        ("yeto.rl.engines.server", "Server"),
        ("yeto.rl.environments", "Environment"),
        ("yeto.rl.images", "PromptImages"),
        ("yeto.rl._prompts.images", "PromptImages"),
        ("yeto.rl.rollouts.journal", "Journal"),
        ("yeto.rl.rollouts.serving_clock", "ServingClock"),
        ("yeto.rl.process", "start_child"),
        ("yeto.rl.transport.shared_memory", "memory_folder"),
        ("yeto.rl.ports", "Sampling"),
        ("yeto.rl.samples", "VersionSpan"),
    ],
)
def test_a_name_of_an_earlier_release_is_found(stored, name):
    assert resolve_name(f"{current_module(stored)}:{name}").__name__ == name
