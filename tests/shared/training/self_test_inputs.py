# SPDX-License-Identifier: Apache-2.0
"""The checks of `yeto doctor --self-test` and their inputs."""

import pytest

from yeto.self_test.cases import CASES
from yeto.self_test.inputs import write_inputs

BY_NAME = {case.name: case for case in CASES}


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("self-test")
    write_inputs(folder)
    return folder
