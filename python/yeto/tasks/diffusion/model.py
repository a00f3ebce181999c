# SPDX-License-Identifier: Apache-2.0
"""The denoisers with their LoRA adapters, as one trainable model."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, inject_adapter_in_model
from torch.utils.checkpoint import checkpoint

from yeto.backends.torch._compile import compile_blocks
from yeto.backends.torch.lora import LoraLinear
from yeto.backends.torch.model import TrainableModel, set_first_values
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.tasks.diffusion import training_adapter
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.lora_file import read_lora
from yeto.tasks.diffusion.model_check import describe_model, model_warnings
from yeto.tasks.diffusion.targets import choose_targets


@dataclass(frozen=True)
class Denoisers(TrainableModel):
    """`model` holds the denoisers by their names in the pipeline, which begin the tensors' names.
    `targets` are full module names within a denoiser."""

    def set_checkpointing(self, on: bool) -> None:
        for denoiser in self.model.values():
            getattr(denoiser, f"{'enable' if on else 'disable'}_gradient_checkpointing")()

    def recompute_layers(self, share: float) -> None:
        """The recomputed blocks are spread evenly, because blocks differ in size."""
        order: dict[Any, int] = {}

        def run_block(block: Any, *inputs: Any) -> Any:
            index = order.setdefault(block, len(order))
            if math.ceil((index + 1) * share) > math.ceil(index * share):
                return checkpoint(block, *inputs, use_reentrant=False)
            return block(*inputs)

        for denoiser in self.model.values():
            denoiser.enable_gradient_checkpointing(run_block)


def load_denoisers(options: Options, components: Components) -> Denoisers:
    base = components.base
    for line in describe_model(base):
        log.info(line)
    for line in model_warnings(options, base):
        log.warning(line)
    model: Any = torch.nn.ModuleDict()
    targets: set[str] = set()
    for part in components.family.denoisers:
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
        quantized = options.base_quantization == "nf4"
        denoiser = components.denoiser(part, quantized, options.nf4_double)
        model[part] = inject_adapter_in_model(config, denoiser)
        targets.update(chosen)
    if options.training_adapter:
        frozen = read_lora(Path(options.training_adapter), base.family, base.tensors, frozen=True)
        for part, deltas in frozen.deltas.items():
            training_adapter.attach(model[part], deltas, components.device, components.dtype)
    trained = ((name, one) for name, one in model.named_parameters() if one.requires_grad)
    named = dict(sorted((name.replace(".default.", "."), one) for name, one in trained))
    set_first_values(named, options.seed, components.device)
    kinds = ["lora_a" if ".lora_A." in name else "lora_b" for name in named]
    device, dtype = components.device, components.dtype
    out = Denoisers(
        model, list(named), list(named.values()), kinds, sorted(targets), device, dtype, None, False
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
