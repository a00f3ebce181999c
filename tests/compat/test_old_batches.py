# SPDX-License-Identifier: Apache-2.0
"""Snapshots whose steps were packed sequences continue with the same mean batch, at the same share
of the data. The frozen runs of test_releases.py have real ones."""

import json

import pytest

from yeto.migrate.batches import upgrade_batch, upgrade_cursor

BINARY = "WUNVUlNPUjE="


def cursor(size, *done, share=(0, 1)):
    return json.dumps({"order": [size, *share], "done": list(done)})


@pytest.mark.parametrize(
    ("state", "batch"),
    [
        ({"cursor": cursor(200, share=(1, 2))}, {"batch_examples": 8}),
        ({"cursor": cursor(20), "packs_samples": True}, {"batch_tokens": 500}),
        ({"cursor": BINARY}, {"batch_tokens": 500}),
        ({"cursor": cursor(200), "exchange": "gradients"}, {}),
    ],
)
def test_the_batch_is_read_from_the_state(state, batch):
    assert upgrade_batch({}, state | {"bins_per_step": 4, "steps": 10, "tokens": 5000}) == batch


def test_the_position_keeps_its_share_of_the_data():
    fresh = cursor(200)
    assert upgrade_cursor(cursor(20, [0, 25]), fresh, 99) == cursor(200, [0, 250])
    assert upgrade_cursor(BINARY, fresh, 70.2) == cursor(200, [0, 70])
    assert upgrade_cursor(cursor(200, [0, 7], [9, 11]), fresh, 99) == cursor(200, [0, 7], [9, 11])
