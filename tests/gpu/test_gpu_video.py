# SPDX-License-Identifier: Apache-2.0
"""With default flags, Wan 2.2 is offloaded as planned, and stays within the estimate."""

import pytest
from gpu_matrix import DIFFUSION, NF4, RATIO_MAX, RATIO_MIN, yeto
from gpu_video import VideoJob


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("video")


@pytest.mark.slow(reason="each plan starts Python")
def test_the_plan_needs_a_host_for_the_offloaded_weights(folder):
    def memory(*flags):
        job = DIFFUSION, "--model=wan22", "--num-frames=81"
        return yeto(folder, "shape", *job, *flags)["islands"][0]["memory"]

    large = "--gpu=nebius:1xh100", "--width=1280", "--height=720"
    both = memory(*large)
    assert both["fits"] and 50 < both["offloaded_weights_gb"] < both["host_need_gb"]
    one = memory(*large, "--denoiser=low-noise")
    assert one["offloaded_weights_gb"] <= both["offloaded_weights_gb"] / 2
    small = memory("--gpu=aws:1xl4", "--width=832", "--height=480")  # It has 16 GiB of RAM.
    assert small["per_gpu_gb"] < small["card_gb"] and not small["fits"]


@pytest.mark.slow(reason="traces denoisers of real size")
@pytest.mark.parametrize("flags", [NF4, f"{NF4} --memory-limit=12GB", "--denoiser=low-noise"])
def test_stills_train_on_24_gb(flags, folder):
    result = VideoJob("rtx-4090", 64, 1024, 1024, 1, flags).run(folder)
    print(result)
    log, planned = result.trace["log"], result.plan["islands"][0]["memory"]
    assert f"{planned['offloaded_weights_gb']:.1f} GB of weights are in host memory" in log
    assert result.trace["chosen"]["recomputed_layers"] == planned["recomputed_layers"]
    assert "out of memory" not in log
    step = result.trace["phases"]["step"]  # The text encoder may take more than training.
    assert RATIO_MIN <= result.planned / step["peak"] <= RATIO_MAX
