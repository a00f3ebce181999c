# SPDX-License-Identifier: Apache-2.0
"""How much held-out reward RL gains on the demo's model: docs/benchmarks/diffusion.md.

python -m bench.diffusion.rewards [COMMIT]        The commit's hash gives the three seeds.
"""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import fmean

import torch
from diffusers import DiffusionPipeline

from bench.figures import Figure, print_figure
from examples.diffusion import rewards
from scripts import demo_shapes
from yeto.tasks.diffusion.components import import_libraries

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests"))
from shared.runs.islands import Islands, RunOf  # noqa: E402

BASE = ROOT / "demo-out" / "shapes-pipeline"
TRAINED = ["red circle", "green square", "blue circle", "red square"]
HELD_OUT = ["green circle", "blue square"]
STEPS, SAMPLE_STEPS, JUDGED_IMAGES = 40, 8, 128
SHUFFLED = """
import random
from rewards import to_the_right

def shuffled(images):
    scores = [to_the_right(image) for image in images]
    return random.Random(images[0].tobytes()).sample(scores, len(scores))
"""
# Islands, reward, and whether an island is killed.
ARMS = {
    "one_island": (1, "rewards.py:to_the_right", False),
    "two_islands": (2, "rewards.py:to_the_right", False),
    "two_islands_killed": (2, "rewards.py:to_the_right", True),
    "shuffled": (1, "control.py:shuffled", False),
}


def heldout_reward(adapter: Path | None) -> float:
    """By the stock pipeline, from noise that no run has seen."""
    pipe = DiffusionPipeline.from_pretrained(BASE)
    pipe.set_progress_bar_config(disable=True)
    if adapter:
        pipe.load_lora_weights(adapter, weight_name="adapter_model.safetensors")
    images = pipe(
        HELD_OUT,
        num_images_per_prompt=JUDGED_IMAGES,
        num_inference_steps=SAMPLE_STEPS,
        guidance_scale=1,
        generator=torch.Generator().manual_seed(0),
    ).images
    return fmean(map(rewards.to_the_right, images))


def train(folder: Path, arm: str, seed: int) -> Path:
    islands, reward, is_killed = ARMS[arm]
    yeto = Islands(folder)
    yeto.use_torch()
    (folder / "prompts.txt").write_text("\n".join(TRAINED))
    (folder / "rewards.py").write_bytes(Path(rewards.__file__).read_bytes())
    (folder / "control.py").write_text(SHUFFLED)
    done = yeto(
        "launch", "--training-mode=rl", "--model-kind=diffusion", f"--model={BASE}",
        "--data=prompts.txt", f"--reward-function={reward}", f"--gpu={islands}*local:1xcpu",
        f"--resolution={demo_shapes.SIDE}", f"--max-steps={STEPS}", "--lr=3e-3", f"--seed={seed}",
        f"--sample-steps={SAMPLE_STEPS}", "--name=job", "--output=out",
    )  # fmt: skip
    if done.returncode != 0:
        raise SystemExit(done.stdout + done.stderr)
    run = RunOf(yeto, "job", folder / "out")
    if is_killed:
        run.wait_for_step(STEPS // 4)
        os.kill(run.island(1)["pid"], signal.SIGKILL)
    run.expect_end("SUCCEEDED")
    return run.output


def measure(commit: str) -> None:
    os.environ.setdefault("YETO_BIN", str(Path(sys.executable).with_name("yeto")))
    digest = subprocess.check_output(["git", "rev-parse", commit], text=True, cwd=ROOT)
    seeds = [int(digest[at : at + 4], 16) for at in (0, 4, 8)]
    import_libraries()
    if not BASE.exists():
        demo_shapes.train_pipeline(BASE)
    start = heldout_reward(None)
    print(f"seeds {seeds}; the base model's reward is {start:.3f}", flush=True)
    for arm in ARMS:
        gains = []
        for seed in seeds:
            with tempfile.TemporaryDirectory() as folder:
                gains.append(heldout_reward(train(Path(folder), arm, seed)) - start)
            print(f"{arm}, seed {seed}: {gains[-1]:+.3f}", flush=True)
        if arm == "shuffled":
            print_figure(Figure("diffusion/rl_shuffled", "largest gain", limit=0.02), [max(gains)])
        else:
            print_figure(Figure(f"diffusion/rl_{arm}", "smallest gain", goal=0.05), [min(gains)])


if __name__ == "__main__":
    measure(sys.argv[1] if len(sys.argv) > 1 else "HEAD")
