# SPDX-License-Identifier: Apache-2.0
"""The GGUF check does not load a model that is too large for this machine."""

from types import SimpleNamespace

from yeto.gguf.check import _compare_answers


def test_answers_are_not_compared_without_enough_memory():
    notes = []
    request = SimpleNamespace(parameters=10**15)
    assert _compare_answers(request, [SimpleNamespace(tokens=[1])], notes) is None
    assert notes == ["answers were not compared: that needs 5000000 GB of memory"]
