# SPDX-License-Identifier: Apache-2.0
"""Goal: what the controller needs of a cloud's refusal survives its shortening to one line."""

from yeto.bridge.provider import refusal


def test_v5_a_pause_in_another_line_is_passed_on() -> None:
    text = "(429) Too Many Requests\nHeaders: {'Retry-After': '20', 'Date': 'today'}"
    assert refusal(text, "E_IO") == (
        "E_RATE_LIMITED",
        "(429) Too Many Requests (Retry-After': '20)",
    )
    assert refusal("Throttled: retry in 5 s", "E_IO")[1] == "Throttled: retry in 5 s"
