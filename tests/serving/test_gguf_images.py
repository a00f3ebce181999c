# SPDX-License-Identifier: Apache-2.0
"""llama.cpp gives an image as many tokens as training did."""

import shutil
from pathlib import Path

import pytest
from shared.models.published import download
from shared.serving import tiny
from shared.serving.programs import merge, path_with_server_flags

from yeto.text.processor import ImageProcessor

pytestmark = pytest.mark.slow(reason="converts a model with its vision part")


def image_prompt(base, tokens, folder):
    """The lengths that the check finds for a result of --image-max-tokens."""
    result = Path(shutil.copytree(base, folder / "result"))
    ImageProcessor(base, tokens).write(result)
    gguf = merge(result, folder / "out", "--gguf=f16", "--gguf-check=1")["gguf"]
    assert gguf["notes"] == [
        "llama-server takes images with --mmproj; the Modelfile covers only text"
    ]
    return gguf["check"]["image_prompt"]


def test_smolvlm_makes_no_tiles_if_training_made_none(tmp_path):
    lengths = image_prompt(download("HuggingFaceTB/SmolVLM-256M-Instruct"), 64, tmp_path)
    assert 64 < lengths["trained"] < 100
    assert abs(lengths["served"] - lengths["trained"]) <= 2


def test_qwen_keeps_its_limit(tmp_path):
    lengths = image_prompt(tiny.qwen_vision_model(tmp_path / "base"), 48, tmp_path)
    assert 48 < lengths["trained"] < 100
    assert lengths["served"] == lengths["trained"]


def test_the_check_fails_if_llama_cpp_scales_an_image_differently(tmp_path):
    base = tiny.qwen_vision_model(tmp_path / "base")
    path = path_with_server_flags(tmp_path, "--image-min-tokens 4 --image-max-tokens 8")
    error = merge(base, tmp_path / "out", "--gguf=f16", "--gguf-check=1", code=65, PATH=path)
    assert "an image prompt has" in error["what"]
    assert (tmp_path / "out-gguf/mmproj-f16.gguf").exists()
