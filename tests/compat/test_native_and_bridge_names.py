# SPDX-License-Identifier: Apache-2.0
"""`yeto._core` and the methods of `python -m yeto.bridge` keep the names and parameters of the
release. The SkyPilot part lives in another environment; test_bridge_sky.py calls all its methods.
"""

import importlib
import inspect
import re
from functools import reduce
from pathlib import Path

from yeto import _core
from yeto.bridge.__main__ import PARTS

LINES = Path(__file__).with_name("cdee151_native_and_bridge.txt").read_text().splitlines()


def released(module):
    """Maps each name of the module to its parameters."""
    rows = [line.split(":")[1].split() for line in LINES if line.startswith(f"{module}:")]
    assert rows
    return {name: parameters for name, *parameters in rows}


def test_the_native_module_keeps_its_names_and_parameters():
    for name, parameters in released("yeto._core").items():
        found = reduce(getattr, name.split("."), _core)
        if parameters:  # nanobind puts the signature on the first line of the docstring
            now = re.findall(r"(\w+): ", found.__doc__.splitlines()[0])
            assert now[: len(parameters)] == parameters, name


def test_the_bridge_keeps_its_parts_methods_and_parameters():
    assert "sky" in PARTS
    for part in ("chat", "hub", "modal", "store"):
        methods = importlib.import_module(PARTS[part]).METHODS
        for name, parameters in released(f"yeto.bridge.{part}").items():
            inspect.signature(methods[name]).bind(**dict.fromkeys(parameters))
