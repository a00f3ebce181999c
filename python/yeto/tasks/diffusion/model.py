# SPDX-License-Identifier: Apache-2.0
"""The denoisers with their LoRA adapters, as one trainable model."""

import math
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, inject_adapter_in_model
from torch.utils.checkpoint import checkpoint

from yeto._core import mem
from yeto.backends.torch._compile import compile_blocks
from yeto.backends.torch.lora import LoraLinear
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.model import TrainableModel, set_first_values
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.tasks.diffusion import training_adapter
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.lora_file import read_lora
from yeto.tasks.diffusion.model_check import describe_model, model_warnings
from yeto.tasks.diffusion.noise_range import draws_samples, trained_denoisers
from yeto.tasks.diffusion.placement import weight_offload
from yeto.tasks.diffusion.targets import choose_targets


@dataclass(frozen=True, kw_only=True)
class Denoisers(TrainableModel):
    """`model` holds the denoisers by their names in the pipeline, which begin the tensors' names.
    `targets` are full module names within a denoiser."""

    shape: mem.ModelShape | None  # None without transformer blocks.

    @property
    def offloadable_layers(self) -> int:
        return int(self.shape.layers) if self.shape else 0

    @property
    def input_bytes(self) -> int:
        return int(self.shape.hidden * self.dtype.itemsize) if self.shape else 0

    def set_checkpointing(self, on: bool) -> None:
        self.recompute_layers(float(on))

    def recompute_layers(self, share: float) -> None:
        """The recomputed blocks are spread evenly, because blocks differ in size."""
        recompute = partial(checkpoint, use_reentrant=False)

        def run_block(order: dict[Any, int], block: Any, *inputs: Any) -> Any:
            index = order.setdefault(block, len(order))
            if math.ceil((index + 1) * share) > (before := math.ceil(index * share)):
                return self.activation_offload.run_layer(before, recompute, block, *inputs)
            return block(*inputs)

        for denoiser in self.model.values():
            if share:
                denoiser.enable_gradient_checkpointing(partial(run_block, {}))
            else:
                denoiser.disable_gradient_checkpointing()


def load_denoisers(options: Options, components: Components, memory: Memory) -> Denoisers:
    """`memory` says which weights are offloaded. A denoiser that only samples gets no adapter."""
    base = components.base
    for line in describe_model(base):
        log.info(line)
    for line in model_warnings(options, base):
        log.warning(line)
    model: Any = torch.nn.ModuleDict()
    targets: set[str] = set()
    device, dtype = components.device, components.dtype
    adapted = trained_denoisers(options, base.family)
    loaded = base.family.denoisers if draws_samples(options) else adapted
    ranks = int(os.environ.get("LOCAL_WORLD_SIZE", options.ranks))
    offload = None
    if memory.shape:
        offload = weight_offload(memory.shape, memory.train, len(loaded), device, ranks)
    quantized = options.base_quantization == "nf4"
    for part in loaded:
        model[part] = components.denoiser(part, quantized, options.nf4_double, offload)
    for part in adapted:
        chosen = choose_targets(options.lora_targets, base, part)
        config = LoraConfig(
            r=options.lora_r,
            lora_alpha=options.lora_alpha,
            lora_dropout=options.lora_dropout,
            use_rslora=options.rslora,
            # PEFT takes a list for suffixes, and blocks.0.ff would select other_blocks.0.ff too.
            target_modules="|".join(chosen),
        )
        config._register_custom_module({torch.nn.Linear: LoraLinear})
        inject_adapter_in_model(config, model[part])
        targets.update(chosen)
    if options.training_adapter:
        frozen = read_lora(Path(options.training_adapter), base.family, base.tensors, True, adapted)
        for part in adapted:
            training_adapter.attach(model[part], frozen.deltas[part], device, dtype)
    trained = ((name, one) for name, one in model.named_parameters() if one.requires_grad)
    named = dict(sorted((name.replace(".default.", "."), one) for name, one in trained))
    set_first_values(named, options.seed, device)
    kinds = ["lora_a" if ".lora_A." in name else "lora_b" for name in named]
    tensors = list(named), list(named.values()), kinds
    out = Denoisers(
        model, *tensors, sorted(targets), device, dtype, None, False, shape=memory.shape
    )
    out.set_checkpointing(options.gradient_checkpointing == "on")
    if options.torch_compile:
        compile_blocks([block for one in model.values() for block in _repeated_blocks(one)], dtype)
    model.train()
    return out


def _repeated_blocks(denoiser: Any) -> list[torch.nn.Module]:
    names = denoiser._repeated_blocks or denoiser._no_split_modules or ()
    lists = (one for one in denoiser.modules() if isinstance(one, torch.nn.ModuleList))
    return [block for blocks in lists for block in blocks if type(block).__name__ in names]
