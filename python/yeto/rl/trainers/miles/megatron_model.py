# SPDX-License-Identifier: Apache-2.0
"""The GPTModel that Miles trains, by --custom-model-provider-path.

Miles' usual way to a Hugging Face model and to LoRA is Megatron-Bridge, which needs Transformer
Engine and an older Transformers than Yeto. So this is the native backend's model.
"""

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import torch
from megatron.training.arguments import core_transformer_config_from_args
from megatron.training.global_vars import get_args
from safetensors import safe_open

from yeto.backends.megatron.checkpoint import Checkpoint
from yeto.backends.megatron.lora import Factors, adapt_layer, layers_of
from yeto.backends.megatron.model import build_model, meta_model
from yeto.backends.megatron.pieces import Shapes, load_pieces, pieces_of
from yeto.backends.torch._lora_step import check_products
from yeto.learner.base import BaseFolder
from yeto.learner.fast_paths import FastPath, is_on
from yeto.rl.trainers.miles._lora_step import AdaptedLayer, JoinedLoraStep
from yeto.rl.trainers.miles.job import Job
from yeto.tasks.causal_lm.megatron_attention import attention_class


def provide(pre_process: bool, post_process: bool) -> Any:
    """This rank's stage. With LoRA it has the base model's weights, and they are frozen."""
    args = get_args()
    job: Job = args.yeto_job
    empty, attention = meta_model(job.base), attention_class(job.options)
    model = build_model(job.options, empty, attention, core_transformer_config_from_args(args))
    for name, parameter in model.named_parameters():
        if ".experts." in name:  # Else, without expert parallelism, tensor-parallel copies diverge.
            parameter.allreduce = False
    layers = []
    if job.options.tuning == "lora":
        checkpoint = Checkpoint(job.base, empty.config.tie_word_embeddings)
        load_pieces(list(pieces_of(model, checkpoint.shapes)), checkpoint)
        layers = _add_adapters(model.requires_grad_(False), checkpoint.shapes, job)
    model.lora_step = JoinedLoraStep(layers)
    return model


def described(shapes: dict[str, tuple[int, ...]]) -> Any:
    """As much of a TrainableModel as MegatronState reads."""
    tensors = [torch.empty(shape, device="meta") for shape in shapes.values()]
    return SimpleNamespace(names=list(shapes), tensors=tensors)


def stored_tensors(base: BaseFolder, names: Any) -> Iterator[tuple[str, torch.Tensor]]:
    for path in base.weight_files:
        with safe_open(base.path / path, "pt") as file:
            yield from ((name, file.get_tensor(name)) for name in names.keys() & file.keys())


class Adapter(torch.nn.Module):
    """The whole LoRA matrices of one Hugging Face module, as parameters that Megatron trains."""

    def __init__(self, layer: Any, outputs: int, job: Job) -> None:
        super().__init__()
        rank, dtype = job.options.lora_r, layer.weight.dtype
        self.scale, self.enabled = job.options.lora_alpha / rank, True
        self.linear_in = torch.nn.Linear(layer.input_size, rank, bias=False, dtype=dtype)
        self.linear_out = torch.nn.Linear(rank, outputs, bias=False, dtype=dtype)
        for weight in self.parameters():  # By this Megatron adds up the ranks' gradients.
            vars(weight)["sequence_parallel"] = layer.config.sequence_parallel

    def factors(self) -> Factors | None:
        weights = self.linear_in.weight, self.linear_out.weight
        return Factors(*weights, self.scale) if self.enabled else None

    def forward(self, hidden: torch.Tensor) -> Any:
        return self.linear_out(self.linear_in(hidden) * self.scale)


def _add_adapters(model: Any, shapes: Shapes, job: Job) -> list[AdaptedLayer]:
    """They have the names of Megatron-Bridge's canonical LoRA, such as `adapter.adapter_q`.
    Returns the layers that `JoinedLoraStep` must compute. The others get a hook."""
    device = next(model.parameters()).device
    # With overlap, Megatron waits for the gradient of each parameter during the backward pass.
    can_join = job.options.tensor_parallel == 1 and not get_args().overlap_grad_reduce
    can_join = can_join and is_on(FastPath.LORA) and check_products(device, job.dtype)
    layers = []
    for layer, places in layers_of(model, shapes):
        adapters = {
            name: Adapter(layer, shapes[name][0], job)
            for name, *_ in places
            if f"base_model.model.{name.removesuffix('.weight')}.lora_A.weight" in job.shapes
        }
        if not adapters:
            continue
        keys = (f"adapter_{name.split('.')[-2].removesuffix('_proj')}" for name in adapters)
        joined = torch.nn.ModuleDict(dict(zip(keys, adapters.values(), strict=True)))
        layer.adapter = joined if places[1:] else adapters[places[0].name]
        if can_join:
            adapted = [place for place in places if place.name in adapters]
            layers.append(AdaptedLayer(layer, adapted, adapters))
        else:
            adapt_layer(layer, places, {name: one.factors for name, one in adapters.items()}, 0.0)
    return layers
