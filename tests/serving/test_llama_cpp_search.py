# SPDX-License-Identifier: Apache-2.0
"""Where `yeto merge --gguf` finds llama.cpp."""

import sys

import pytest

from yeto.errors import YetoError
from yeto.gguf.tools import find_tools


@pytest.fixture(autouse=True)
def empty_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("YETO_LLAMA_CPP", raising=False)
    monkeypatch.delenv("YETO_LLAMA_CPP_PYTHON", raising=False)


def install(converter, programs):
    files = [programs / f"llama-{name}" for name in ("server", "quantize", "tokenize")]
    for file in (converter / "convert_hf_to_gguf.py", *files):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()


@pytest.mark.parametrize(
    ("converter", "programs", "linked"),
    [
        ("llama.cpp", "llama.cpp/build/bin", False),
        ("llama.cpp", "bin", False),
        ("src/checkout", "src/checkout/build/bin", True),
        ("Cellar/llama.cpp/9222/libexec", "Cellar/llama.cpp/9222/bin", True),
    ],
)
def test_usual_layouts_are_found(tmp_path, converter, programs, linked):
    install(tmp_path / converter, tmp_path / programs)
    if linked:
        (tmp_path / "bin").mkdir()
        (tmp_path / "bin/llama-server").symlink_to(tmp_path / programs / "llama-server")
    tools = find_tools("")
    assert tools.converter == str(tmp_path / converter / "convert_hf_to_gguf.py")
    assert tools.quantize == str(tmp_path / programs / "llama-quantize")
    assert tools.python == sys.executable


def test_a_named_checkout_and_its_python_come_first(tmp_path):
    install(tmp_path / "bin", tmp_path / "bin")
    install(tmp_path / "own", tmp_path / "own/build/bin")
    python = tmp_path / "own/.venv/bin/python"
    python.parent.mkdir(parents=True)
    python.write_text("#!/bin/sh\n")
    python.chmod(0o755)
    assert all(path.startswith(f"{tmp_path}/own/") for path in vars(find_tools("~/own")).values())
    python.write_text("#!/bin/sh\nexit 1\n")
    assert find_tools("~/own").python == sys.executable


def test_the_error_says_how_to_get_what_is_missing(tmp_path):
    with pytest.raises(YetoError, match="llama-server") as raised:
        find_tools("")
    assert "git clone" in raised.value.hint and "brew install" in raised.value.hint
    install(tmp_path / "elsewhere", tmp_path / "bin")
    with pytest.raises(YetoError, match="convert_hf_to_gguf") as raised:
        find_tools("")
    assert "git clone" in raised.value.hint and "brew install" not in raised.value.hint
