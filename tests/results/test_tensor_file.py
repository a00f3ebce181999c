# SPDX-License-Identifier: Apache-2.0
"""The one reader of safetensors headers agrees with the library."""

import io
import random

import numpy as np
import pytest
from safetensors import SafetensorError
from safetensors.numpy import load, save

from yeto.learner.model.tensor_file import pack_header, parse_header

CONTENT = save({"b": np.ones(3, np.float16), "empty": np.ones(0), "a": np.eye(2, dtype=np.float32)})


def test_a_header_is_written_as_the_library_writes_it():
    start, entries = parse_header(io.BytesIO(CONTENT))
    assert pack_header(entries) == CONTENT[:start]


def test_damage_is_a_value_error_and_only_where_the_library_refuses_too():
    rng = random.Random(0)
    for _ in range(2000):
        changed = bytearray(CONTENT[: rng.choice([None, None, rng.randrange(1, len(CONTENT))])])
        changed[rng.randrange(len(changed))] = rng.choice(b'019-.,:"[]{} \0\xff')
        try:
            parse_header(io.BytesIO(changed))
        except ValueError:
            with pytest.raises(SafetensorError):
                load(bytes(changed))
