# SPDX-License-Identifier: Apache-2.0
"""Diffusion with a denoiser of real width, few layers, and tiny encoders.

Diffusers has no training loop to be the judge. Its place is taken by a launch in float32 without
fast paths, which tests/diffusion compares with plain code on CPUs.
"""

import os
from functools import partial
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

from real_gpu import judge
from real_gpu.gradients import SGD
from real_gpu.workbench import result_of, steps_of

_WIDE = {
    "flux": ("transformer", {
        "attention_head_dim": 128, "num_attention_heads": 24, "axes_dims_rope": (16, 56, 56),
    }),
    "sdxl": ("unet", {
        "block_out_channels": (640, 1280), "attention_head_dim": (10, 20), "norm_num_groups": 32,
    }),
}  # fmt: skip
_UPDATE_ERROR = 0.1  # As the self-test allows in bf16.
_PROMPT = "a yellow disc"


def _write_pipeline(bench, family):
    pipe, (part, changes) = make_pipeline(family), _WIDE[family]
    if not bench.is_rehearsal:
        small = getattr(pipe, part)
        config = {key: value for key, value in small.config.items() if not key.startswith("_")}
        with torch.device(judge.DEVICE):
            pipe.register_modules(**{part: type(small)(**config | changes)})
    pipe.to(dtype=torch.bfloat16).save_pretrained("base")
    return Path("base")


def _update(run):
    tensors = load_file(next(Path(result_of(run)).glob("*.safetensors")))
    return torch.cat([one.flatten() for name, one in sorted(tensors.items()) if "lora_B" in name])


def train_and_sample(bench, family):
    from diffusers import DiffusionPipeline
    from PIL import Image

    base, side = _write_pipeline(bench, family), 64 if bench.is_rehearsal else 512
    flags = {"model_kind": "diffusion", "model": base, "resolution": side, "batch_examples": 4}
    flags |= SGD | {"data": write_pictures(Path("pictures"), 4, (side, side)), "save_steps": None}
    run = bench.launch(**flags)
    plain = bench.launch("-plain", dtype="fp32", fast_paths="off", **flags)
    bench.finish(run)
    plain.wait(progress=False)
    error = float((_update(run) - _update(plain)).norm() / _update(plain).norm())
    losses = [steps_of(one)[0]["loss"] for one in (run, plain)]
    bench.note(loss=losses, update_error=error)
    judge.check_loss(*losses)
    assert error <= _UPDATE_ERROR, f"the update is off by {error}"
    words = f"--adapter={result_of(run)}", f"--prompt={_PROMPT}", "--steps=2", "--out=samples"
    sampling = bench.start("diffusion", "sample", *words)
    os.environ["USE_HUB_KERNELS"] = "NO"  # Only now, so that Yeto must do without them by itself.
    pipe = DiffusionPipeline.from_pretrained(base, dtype=torch.float32).to(judge.DEVICE)
    pipe.load_lora_weights(result_of(run))
    seeded = torch.Generator().manual_seed(0)
    (expected,) = pipe(_PROMPT, height=side, width=side, num_inference_steps=2, generator=seeded)[0]
    assert sampling.wait() == 0
    found = Image.open(next(Path("samples").glob("*.png")))
    bench.note(pixel_error=np.abs(np.asarray(found, float) - np.asarray(expected)).mean())
    assert found.size == expected.size and np.asarray(found).std() > 0


CASES = {f"diffusion_{family}": partial(train_and_sample, family=family) for family in _WIDE}
