# SPDX-License-Identifier: Apache-2.0
"""The diffusion demo: two islands teach an image model that "sks" means yellow on purple.

    make demo-diffusion [MODEL=sd15] [GPU=local:1xcpu,local:1xcpu]

Without MODEL it first trains a tiny pipeline on drawn shapes. It samples the model with and without
the adapter, and fails unless clearly more of the pixels have the two new colors.
"""

import os
import random
import subprocess
import sys
from pathlib import Path

import demo_shapes
import numpy as np
from PIL import Image

import demo
from yeto.tasks.diffusion.components import import_libraries
from yeto.tasks.diffusion.sheet import Tile, draw_sheet

FOLDER = demo.ROOT / "demo-out"
YELLOW, PURPLE = (250, 210, 40), (120, 40, 160)
COLOR_DISTANCE_MAX = 60  # In RGB values. The base model's colors are at least twice as far.
GAIN_MIN = 0.3
PROMPTS = [f"sks {shape}" for shape in demo_shapes.SHAPES]
SAMPLES = 4


def write_concept(side: int) -> Path:
    folder, dice = FOLDER / f"sks-{side}", random.Random(1)
    folder.mkdir(parents=True, exist_ok=True)
    for number in range(24):
        shape = demo_shapes.SHAPES[number % 2]
        demo_shapes.draw(shape, YELLOW, PURPLE, dice, side).save(folder / f"{number:02}.png")
        (folder / f"{number:02}.txt").write_text(f"sks {shape}\n")
    return folder


def share_in_new_colors(images: list[Image.Image]) -> float:
    pixels = np.stack([np.asarray(image, dtype=float) for image in images])
    distances = [np.linalg.norm(pixels - color, axis=-1) for color in (YELLOW, PURPLE)]
    return float((np.minimum(*distances) < COLOR_DISTANCE_MAX).mean())


def sample(adapter: Path, strength: int, more: list[str]) -> list[Image.Image]:
    out = adapter.with_name(f"{adapter.name}-strength-{strength}")
    command = [demo.yeto_program(), "diffusion", "sample", f"--adapter={adapter}", f"--out={out}"]
    command += [f"--strength={strength}", f"--count={SAMPLES}", *more]
    command += [f"--prompt={prompt}" for prompt in PROMPTS]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise demo.DemoError(f"the adapter cannot be sampled\n{done.stderr}")
    return [Image.open(path) for path in sorted(out.glob("*.png"))]


def run_demo() -> None:
    flags = ["--model-kind", "diffusion", "--gpu", os.environ.get("GPU", "local:1xcpu,local:1xcpu")]
    if model := os.environ.get("MODEL"):
        side, sampling = 512, []
        flags += ["--model", model, "--epochs", "30", "--lr", "3e-4"]
    else:
        side, sampling, base = demo_shapes.SIDE, ["--guidance=1"], FOLDER / "shapes-pipeline"
        if not base.exists():
            print(
                "Training a tiny pipeline on drawn shapes; this takes a few minutes\n", flush=True
            )
            import_libraries()
            demo_shapes.train_pipeline(base)
        flags += ["--model", str(base), "--epochs", "60", "--lr", "3e-3", "--micro-batch-size", "4"]
    flags += ["--data", str(write_concept(side)), "--resolution", str(side), "--val-rows", "4"]
    name, output = demo.launch([*flags, "--eval-every", "0"], "demo-diffusion")
    demo.await_success(name, demo.loss_and_speed)
    print("\nSampling the model with and without the adapter\n", flush=True)
    rows = {"before": sample(output, 0, sampling), "after": sample(output, 1, sampling)}
    tiles = [Tile(images, f"{when}: {', '.join(PROMPTS)}") for when, images in rows.items()]
    grid = output.with_name(f"{output.name}-before-after.png")
    draw_sheet(tiles, 1, 128).save(grid)
    before, after = map(share_in_new_colors, rows.values())
    print(
        f"Pixels in the new colors {before:.0%} → {after:.0%}  ({len(rows['after'])} samples each)"
    )
    print(f"adapter        {demo.shown(output)}")
    print(f"before, after  {demo.shown(grid)}")
    if after < before + GAIN_MIN:
        raise demo.DemoError(f"that share should have risen by at least {GAIN_MIN:.0%}")


if __name__ == "__main__":
    sys.exit(demo.main(run_demo))
