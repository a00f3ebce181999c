# SPDX-License-Identifier: Apache-2.0
"""Which frozen weights wait in host memory. The rule is the planner's: `with_fewest_streamed` in
src/yeto/fleet/plan/memory.h."""

import json
from dataclasses import asdict
from fractions import Fraction

import torch

from yeto._core import mem
from yeto.backends.torch._activation_offload import check_host_memory
from yeto.backends.torch._weight_offload import WeightOffload
from yeto.backends.torch.devices import kind_of
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.tasks.diffusion.components import Components
from yeto.tasks.diffusion.sizes import Sizes, denoiser_sizes


def shape_of(sizes: Sizes) -> mem.ModelShape:
    return mem.denoiser_shape(json.dumps(asdict(sizes)))


def weight_offload(
    shape: mem.ModelShape, train: mem.TrainShape, denoisers: int, device: torch.device, ranks: int
) -> WeightOffload | None:
    """What `train.savings` ask for. Raises YetoError (E_CONFLICT) if this machine lacks the memory
    for that in each of its `ranks`."""
    planned = mem.offloaded_weights(shape, train)
    if not planned.host_bytes:
        return None
    check_host_memory(planned.host_bytes, ranks)
    streamed, layers = int(planned.streamed_layers), int(shape.layers)
    parts = ["only the active denoiser is on the device"] if denoisers > 1 else []
    parts += [f"{streamed} of {layers} blocks are streamed"] if streamed else []
    log.info(f"{planned.host_bytes / 1e9:.1f} GB of weights are in host memory: {'; '.join(parts)}")
    return WeightOffload(device, Fraction(streamed, layers), parks=denoisers > 1)


def offload_for_sampling(
    components: Components, tokens: int, quantized: bool
) -> WeightOffload | None:
    """It plans for a training pass that keeps no inputs of blocks. Sampling takes less, also with
    guidance or a control image."""
    base, device = components.base, components.device
    if not (gpu := kind_of(device).properties(device)):
        return None
    try:
        shape = shape_of(denoiser_sizes(base, base.tensors, tokens))
    except YetoError:  # The denoiser has no transformer blocks.
        return None
    train = mem.TrainShape()
    train.seq_len, train.nf4, train.value_bytes = tokens, quantized, components.dtype.itemsize
    train.savings = mem.Savings.of("off", "on", "auto")
    train.savings = mem.with_fewest_streamed(shape, train, mem.CARD_SHARE * gpu.total_memory, True)
    return weight_offload(shape, train, len(base.family.denoisers), device, ranks=1)
