# SPDX-License-Identifier: Apache-2.0
"""A diffusion run from the files that users of other tools have, and the plan of a large one."""

import io
import json
import re

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from shared.diffusion.launches import WEIGHTS, ok, prepare
from shared.runs.islands import RunOf, islands
from shared.runs.lab import lab

from shared.diffusion.checkpoint_fixtures import fine_tuned, sdxl_checkpoint, write_tensors  # isort: skip
from shared.diffusion.diffusion_fixtures import make_pipeline  # isort: skip

assert lab and islands  # fixtures
LAYERS = "input_blocks_4_1_proj_in", "middle_block_1_transformer_blocks_0_attn1_to_q"


def deltas(path):
    state = {name.removeprefix("lora_unet_"): one.float() for name, one in load_file(path).items()}
    return [
        state[f"{n}.alpha"] / 2 * state[f"{n}.lora_up.weight"] @ state[f"{n}.lora_down.weight"]
        for n in LAYERS
    ]


@pytest.mark.slow(reason="starts PyTorch and Diffusers to check, train and sample")
def test_an_ssh_host_continues_a_kohya_lora_on_a_v_prediction_checkpoint(lab):
    lab.use_torch()
    lab.add_host("box1")
    flags, pipe = prepare(lab, "sdxl"), fine_tuned(make_pipeline("sdxl"))
    write_tensors(lab.folder / "my model", sdxl_checkpoint(pipe) | {"v_pred": torch.ones(0)})
    shapes = {"lora_down.weight": (2, 16), "lora_up.weight": (16, 2), "alpha": ()}
    state = {f"lora_unet_{n}.{key}": torch.rand(shapes[key]) for n in LAYERS for key in shapes}
    lora = write_tensors(lab.folder / "lora", state | {"lora_te1_x.alpha": torch.ones(())})
    frozen = write_tensors(lab.folder / "frozen", state)
    line = (
        "launch", *flags, "--model-file=my model", "--branch-from=lora", "--gpu=ssh:1xcpu@box1",
        "--training-adapter=frozen", "--local-steps=4", "--lr=1e-7", "--sample-prompt=a",
        "--sample-steps=1", "--sample-every=50", "--name=out", "--output=out",
    )  # fmt: skip
    assert "lora_te1_x.alpha" in lab(*line).stderr
    assert "since the parent" not in ok(lab(*line, "--allow-unused-tensors"))
    run = RunOf(lab, "out", lab.folder / "out")
    run.expect_end("SUCCEEDED")
    assert re.search(r"(?s)v prediction.*images/s", ok(lab("logs", "out")))
    assert re.search(r"(?s)IMAGES/S.*100%", ok(lab("status", "out")))
    ok(lab("export", "out", "--out=again"))
    (kept,) = run.output.glob("samples/*.safetensors")
    for path in kept, *(lab.folder / one / "comfyui/lora.safetensors" for one in ("out", "again")):
        torch.testing.assert_close(deltas(path), deltas(lora), atol=5e-3, rtol=0)
    assert len(load_file(run.output / WEIGHTS)) == 4
    assert re.search("base +ok|ok +base", ok(lab("verify", "out", "--deep", "--base=my model")))

    pipe.scheduler.register_to_config(prediction_type="v_prediction")
    pipe.save_pretrained(lab.folder / "converted")
    words = "--adapter=out", "--prompt=a", "--steps=2"
    far = ok(lab("sample-diffusion", *words, "--gpu=ssh:1xcpu@box1", "--out=far")).strip()
    here = ok(lab("diffusion", "sample", *words, "--model=./converted", "--out=here")).strip()
    assert (lab.folder / far).read_bytes() == (lab.folder / here).read_bytes()

    frozen.write_bytes(lora.read_bytes())
    refused = lab("launch", "--resume-run=out", "--local-steps=6").stderr
    assert "--training-adapter: the content has changed" in refused


@pytest.mark.slow(reason="plans four jobs, each with several Python processes")
def test_the_plan_follows_the_number_of_images(islands):
    Image.new("1", (1024, 1024)).save(content := io.BytesIO(), "PNG")

    def planned(images, *words):
        folder = islands.folder / str(images)
        folder.mkdir(exist_ok=True)
        for number in range(images):
            (folder / f"{number}.png").write_bytes(content.getvalue())
        words += ("--instance-prompt=a toy",)
        return ok(
            islands(
                *words, "--model-kind=diffusion", "--model=flux", f"--data={folder}", "--offline"
            )
        )

    for images, most in (20, 1), (500, 6):
        plan = json.loads(planned(images, "shape", "--budget=40", "-o", "json"))
        assert 0 < sum(one["gpus_per_node"] for one in plan["islands"]) <= most
    assert "up to 126 GB" in planned(20_000, "shape", "--gpu=aws:1xl40s")
    shown = planned(20_000, "launch", "--gpu=aws:1xl40s", "--dry-run", "-o", "json")
    assert int(re.search(r"disk\D{1,20}(\d+)", shown)[1]) > 126 + 150
