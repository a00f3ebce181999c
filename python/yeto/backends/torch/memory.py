# SPDX-License-Identifier: Apache-2.0
"""This rank's memory by the planner's model, and what was really taken, for later estimates."""

import json
import resource
import sys
from contextlib import suppress
from copy import copy
from pathlib import Path
from typing import Any

import torch

from yeto import home
from yeto._core import mem
from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.model import TrainableModel
from yeto.learner.checks.capabilities import expert_rank
from yeto.learner.fast_paths import FastPath, is_on, kernels_key
from yeto.learner.options import Options
from yeto.text._image_limits import ImageLimits

# What the optimizer keeps of each trained value. Muon keeps only 4 bytes for hidden matrices.
MOMENT_BYTES = {"adamw": 8, "adamw-8bit": 2, "sgd": 4, "muon": 8, "gradient sum": 4}
_EXPECTED = 0.85, 1.15  # of measured / estimated


def island_optimizer(options: Options) -> str:
    """The key of `MOMENT_BYTES` for what the island itself keeps."""
    return "gradient sum" if options.exchanges_gradients else str(options.optimizer)


class Memory:
    """`train.checkpointing`, `train.savings` and `train.sharded` must follow the model's. Of an
    architecture whose sizes are not known nothing is estimated. `usable_bytes` is 0 on a CPU
    without --memory-limit."""

    def __init__(
        self,
        options: Options,
        config: dict[str, Any],
        device: torch.device,
        dtype: torch.dtype,
        images: bool = False,
        tensors: dict[str, tuple[int, ...]] | None = None,
    ) -> None:
        self._options = options
        self.shape = mem.model_shape(json.dumps(config), tensors or {})
        self._kind = device_kind(device.type)
        self.gpu = self._kind.properties(device)
        self.device_name = self.gpu.name if self.gpu else "cpu"
        sizes = [options.memory_limit, self.gpu and self.gpu.total_memory]
        self.usable_bytes = mem.CARD_SHARE * min(filter(None, sizes), default=0)
        self._file = Path(home()) / "calibration.jsonl"
        self._lines = ""
        with suppress(OSError):
            self._lines = self._file.read_text(encoding="utf-8", errors="replace")
        experts = self.shape is not None and self.shape.experts > 0
        targets = options.lora_targets
        train = self.train = mem.TrainShape()
        train.full = options.tuning == "full"
        train.nf4 = options.base_quantization == "nf4"
        train.scoring_passes = options.kind.scoring_passes
        train.lora_r = options.lora_r
        train.expert_r = expert_rank(options, config)
        train.doubles_gate_up = isinstance(options.lora_expert_r, str) and train.expert_r > 0
        train.nf4_experts = options.nf4_experts != "off"
        train.attention_only = targets == "attention" or (targets == "auto" and experts)
        has_dropout = options.lora_dropout > 0 and options.training_mode == "sft"
        train.f32_adapter = has_dropout or not is_on(FastPath.LORA)
        train.checkpointing = options.gradient_checkpointing == "on"
        train.liger = device.type == "cuda" and options.kernel_backend != "native"
        train.liger &= is_on(FastPath.LIGER)
        train.trains_projector = options.train_vision is not None
        train.trains_tower = options.train_vision == "all"
        if images and self.shape is not None:
            tokens, pixels, tool = ImageLimits.of(options.recipe)
            train.image_tokens = self.shape.largest_image(tokens or 0, pixels or 0, bool(tool))
        if options.is_diffusion:
            train.savings = mem.Savings.of(
                "off", options.activation_offload, options.weight_offload
            )
        elif options.island_backend != "megatron":
            train.savings = mem.Savings.of(options.tiled_mlp, options.activation_offload)
        train.cards = options.ranks
        train.has_runtime = bool(self.gpu or not self.usable_bytes)
        train.value_bytes = dtype.itemsize
        train.moment_bytes = MOMENT_BYTES[island_optimizer(options)]
        train.loss_chunk_bytes = options.loss_chunk or self._kind.loss_chunk_bytes
        train.seq_len = options.seq_len
        train.sequences = options.kind.sequences
        train.expert_kernels = device.type == "cuda" and getattr(self.gpu, "major", 0) >= 8
        train.expert_kernels &= is_on(FastPath.EXPERTS)
        train.fused_loss = options.training_mode == "sft" and dtype == torch.bfloat16
        self.usual_pass = train  # Speed is reported for its number of recomputed layers.

    def estimate(self, rows: int, length: float | None = None) -> dict[str, Any] | None:
        """As `mem.estimate`, for a pass of so many rows of `length`, or of --seq-len."""
        if self.shape is None:
            return None
        self.train.micro_batch = rows
        self.train.pass_tokens = rows * (length or 0)
        kernels = kernels_key(self._options)
        return mem.estimate(self.shape, self.train, self.device_name, kernels, self._lines)

    def calibrated(self) -> mem.TrainShape:
        """A copy of `train`, on a GPU with what earlier runs have measured."""
        if self.shape is None or self.gpu is None:
            return copy(self.train)
        kernels = kernels_key(self._options)
        return mem.calibrated(self.shape, self.train, self.gpu.name, kernels, self._lines)

    def bytes_by_use(self, tokens: float) -> dict[str, float]:
        """The bytes of a training pass, by their use."""
        found = self.estimate(1, tokens)
        assert found is not None
        return {name: size for name, size in found["terms"].items() if name != "evaluation"}

    def given_tokens(self) -> float:
        """The most in a pass of --micro-batch-size examples, or of one."""
        longest = max(self.train.seq_len, self.train.longest_example)
        return float((self._options.micro_batch_size or 1) * longest)

    def fits(self, rows: int, length: float | None = None) -> bool:
        """False only where the estimate speaks against it."""
        found = self.estimate(rows, length)
        return not (found and 0 < self.usable_bytes < found["total"])

    def fits_whole(self, parameters: int) -> bool:
        """Whether one card can train the model at all; else the planner shares it out too."""
        options = self._options
        self.train.checkpointing = options.gradient_checkpointing != "off"
        if self.shape is None:
            self.shape = mem.coarse_shape(parameters)
            return self.fits(options.micro_batch_size or 1)
        if options.micro_batch_size or options.packing == "off":
            return self.fits(1, self.given_tokens())
        return self.fits(1, self.train.longest_example)

    def calibrate(self, rows: int, positions: int) -> dict[str, Any] | None:
        """Keeps the peak of the pass that was just tried on a card. The event takes it to the
        run's folder, where plans on another machine find it."""
        found = self.estimate(rows, positions / rows)
        measured = self._kind.peak_memory()
        savings = self.train.savings
        has_savings = savings.tiled or savings.offloaded_layers or savings.parks
        if found is None or measured is None or has_savings:  # Those would skew other plans.
            return None
        estimate = round(sum(self.bytes_by_use(positions).values()))
        line = {"key": found["key"], "estimate": estimate, "measured": measured}
        with suppress(OSError):  # The event has the same figures.
            self._file.parent.mkdir(parents=True, exist_ok=True)
            with self._file.open("a", encoding="utf-8") as file:
                file.write(json.dumps(line) + "\n")
        low, high = _EXPECTED
        return {"event": "memory", **line, "far_off": not low <= measured / estimate <= high}

    def speed(self, tokens_s: float) -> dict[str, Any]:
        """The island's speed as the planner counts it, for the line of a step."""
        if self.shape is None or self._options.is_diffusion:
            return {}
        found = mem.estimate(self.shape, self.usual_pass, "", kernels_key(self._options), "")
        return {"work": found["work"], "tflops": tokens_s * found["flops_per_token"] / 1e12}

    def estimate_text(self, rows: int, length: float | None = None) -> str:
        found = self.estimate(rows, length)
        if found is None:
            return "memory estimate: unknown for this architecture"
        terms = found["terms"]
        parts = ", ".join(f"{name} {size / 1e9:.2f}" for name, size in terms.items() if size)
        return (
            f"memory estimate: {sum(terms.values()) / 1e9:.2f} GB of tensors ({parts}); "
            f"{found['total'] / 1e9:.2f} GB with runtime overhead and safety margin "
            f"(calibration factor {found['kappa']:.2f})"
        )

    def peak_text(self) -> str:
        if (peak := self._kind.peak_memory()) is not None:
            return f"peak memory: {peak / 1e9:.2f} GB allocated on the device"
        unit = 1 if sys.platform == "darwin" else 1024
        peak = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return f"peak memory: {peak / 1e9:.2f} GB resident"


def memory_needed(adapted: TrainableModel, optimizer: str) -> tuple[int, int]:
    """Bytes on this rank that do not depend on the rows, and those of each trained value."""
    kept = [*adapted.model.parameters(), *adapted.model.buffers()]
    own = (one.to_local() if hasattr(one, "to_local") else one for one in kept)
    trained = sum(tensor.numel() for tensor in adapted.tensors)
    step = 4 + MOMENT_BYTES[optimizer]  # with its gradient
    return sum(one.nbytes for one in own) + step * trained, 4 + step
