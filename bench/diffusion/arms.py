# SPDX-License-Identifier: Apache-2.0
"""One side of the benchmark in a process of its own: python -m bench.diffusion.arms ARM FOLDER.

Yeto runs first and records the image and seed of each step, so that the plain loops can train on
the same noise. Each arm writes FOLDER/ARM.json.
"""

import gc
import json
import resource
import shutil
import sys
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image

from bench.diffusion.models import SIDE

STEPS, RATE, RANK, ALPHA = 8, 1e-3, 16, 32
Steps = list[dict[str, Any]]


def yeto(folder: Path) -> Steps:
    from yeto.backends.torch.trainer import TorchTrainer
    from yeto.learner.cli import main

    steps, step = [], TorchTrainer.step

    def recorded(trainer: Any, batch: Any, lr: float) -> Any:
        result, (sample,) = step(trainer, batch, lr), batch.bins
        drawn = {"file": sample.example.entry.place, "seed": sample.seed}
        steps.append({"loss": result.loss, "cpu_s": time.process_time(), **drawn})
        return result

    TorchTrainer.step = recorded  # type: ignore[assignment,method-assign]
    shutil.rmtree(folder / "out", ignore_errors=True)
    flags = ["--model-kind=diffusion", f"--model={folder}/model", f"--data={folder}/data"]
    flags += [f"--out-dir={folder}/out", f"--cache-dir={folder}/out/cache", f"--resolution={SIDE}"]
    flags += [f"--local-steps={STEPS}", f"--lr={RATE}", "--schedule=constant", "--warmup=0"]
    if main([*flags, f"--lora-r={RANK}", f"--lora-alpha={ALPHA}", "--threads=1"]) != 0:
        raise SystemExit("the learner failed")
    return steps


def _encode(pipe: Any, file: Path) -> tuple[Any, Any]:
    caption = file.with_suffix(".txt").read_text()
    with torch.no_grad():
        pixels = torch.from_numpy(np.array(Image.open(file))).permute(2, 0, 1)[None] / 127.5 - 1
        if hasattr(pipe, "unet"):
            text = pipe.encode_prompt(caption, "cpu", 1, False)
        else:
            text = pipe.encode_prompt(caption, None, None, do_classifier_free_guidance=False)
        return pipe.vae.encode(pixels).latent_dist, text


def _loss(pipe: Any, vae: Any, encoded: tuple[Any, Any], seed: int) -> torch.Tensor:
    (posterior, text), generator = encoded, torch.Generator().manual_seed(seed)
    quantile = torch.rand(2, generator=generator, dtype=torch.float64)[:1]
    spread, noise = torch.randn(2, *posterior.mean.shape, generator=generator)
    clean = (posterior.mean + posterior.std * spread - (vae.shift_factor or 0)) * vae.scaling_factor
    if hasattr(pipe, "unet"):
        step = (1000 * quantile).long()
        output = pipe.unet(pipe.scheduler.add_noise(clean, noise, step), step, text[0]).sample
        return torch.nn.functional.mse_loss(output, noise)
    share, shift = torch.special.ndtri(quantile).sigmoid().float(), pipe.scheduler.config.shift
    sigma = shift * share / (1 + (shift - 1) * share)
    output = pipe.transformer((1 - sigma) * clean + sigma * noise, text[0], text[2], 1000 * sigma)
    return torch.nn.functional.mse_loss(output.sample, noise - clean)


def plain(folder: Path, cached: bool) -> Steps:
    """As the training scripts of Diffusers do it, with Yeto's target modules and first values."""
    from diffusers import DiffusionPipeline
    from peft import LoraConfig

    from yeto.learner.lora_init import initial_values

    pipe = DiffusionPipeline.from_pretrained(folder / "model")
    part = "unet" if hasattr(pipe, "unet") else "transformer"
    vae, denoiser = pipe.vae.config, getattr(pipe, part).requires_grad_(False)
    files = sorted((folder / "data").glob("*.png"))
    cache = {file.name: _encode(pipe, file) for file in files} if cached else {}
    for name in pipe.components if cached else ():
        if name.startswith(("vae", "text_encoder")):
            setattr(pipe, name, None)
    gc.collect()
    targets = json.loads((folder / "out/adapter/adapter_config.json").read_text())["target_modules"]
    denoiser.add_adapter(LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules=targets))
    trained = {name: one for name, one in denoiser.named_parameters() if one.requires_grad}
    for name, one in trained.items():
        first = initial_values(0, f"{part}.{name.replace('.default', '')}", tuple(one.shape))
        one.data.copy_(torch.from_numpy(first))
    optimizer, steps = torch.optim.AdamW(trained.values(), RATE, weight_decay=0), []
    denoiser.train()
    for drawn in json.loads((folder / "yeto.json").read_text())["steps"]:
        encoded = cache.get(drawn["file"]) or _encode(pipe, folder / "data" / drawn["file"])
        loss = _loss(pipe, vae, encoded, drawn["seed"])
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained.values(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        steps.append({"loss": loss.item(), "cpu_s": time.process_time()})
    return steps


if __name__ == "__main__":
    arm, place = sys.argv[1], Path(sys.argv[2])
    torch.set_num_threads(1)
    done = yeto(place) if arm == "yeto" else plain(place, cached=arm == "cached")
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    (place / f"{arm}.json").write_text(json.dumps({"steps": done, "peak_kib": peak}))
