# SPDX-License-Identifier: Apache-2.0
"""Shows control characters as signs, so that users' text cannot control a terminal."""

# The same signs as in the native program (base/terminal.h).
_SIGNS = {point: chr(0x2400 + point) for point in range(0x20) if chr(point) not in "\n\t"}
_SIGNS |= {point: f"\\u{point:04x}" for point in (*range(0x7F, 0xA0), 0x202D, 0x202E)}


def show_controls(text: str) -> str:
    return text.translate(_SIGNS)
