# SPDX-License-Identifier: Apache-2.0
"""What an island's servers are started with, derived from the flags without importing PyTorch."""

import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from yeto import ascend
from yeto._core.flags import rollout_engine
from yeto._model_config import describe, text_part
from yeto.engines.memory import (
    DETERMINISTIC_BYTES,
    GRAPH_BYTES,
    LOGIT_BYTES,
    OWN_FRACTION,
    RUNTIME_BYTES,
    SCORED_TOKENS,
    SHARED_FRACTION,
    STATES_PER_SEQUENCE,
    TEACHER_SEQUENCES,
    USUAL_BATCH,
    GpuMemory,
)
from yeto.environments import Environment
from yeto.errors import YetoError
from yeto.learner.base import read_json
from yeto.learner.checks.capabilities import overflows_fp16
from yeto.learner.options import Options
from yeto.text.processor import ImageProcessor

_DTYPES = {"fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}
_SLOW_DISK_BYTES_PER_S = 50e6
_TEACHER_CONCURRENCY = 8


@cache
def gpu_capabilities() -> list[float]:
    """The CUDA compute capability of each GPU of this machine."""
    query = ["nvidia-smi", "--query-gpu=compute_cap", "--format=csv,noheader"]
    try:
        answer = subprocess.run(query, capture_output=True, text=True, timeout=60, check=True)
        return [float(word) for word in answer.stdout.split()]
    except (OSError, ValueError, subprocess.SubprocessError):
        return []


@cache
def _has_npu() -> bool:
    return bool(ascend.visible_chips())


def device_of(options: Options) -> str:
    """Returns "cpu" or "cuda". Raises YetoError for an NPU, on which no engine runs."""
    device = str(options.device)
    if device == "auto":
        device = "cuda" if gpu_capabilities() else "npu" if _has_npu() else "cpu"
    if device == "npu":
        hint = "use NVIDIA GPUs, or --device cpu"
        raise YetoError("E_CONFLICT", "RL is not supported on Ascend NPUs", hint=hint)
    return device


def engine_name(options: Options) -> str:
    return rollout_engine(options.rollout_engine, device_of(options))


def engine_environment(options: Options) -> Environment:
    return Environment(engine_name(options), options.rollout_python, device_of(options) == "cpu")


@dataclass(frozen=True)
class ModelFacts:
    """The parts of config.json that decide how a model is served."""

    kind: str
    positions: int | None
    vocabulary: int | None
    tied: bool | None
    has_experts: bool
    parameters: float = 0  # By the size of the weight files; 0 before they are downloaded.
    kv_values: int = 0  # In the KV cache, per token. 0 if unknown.
    state_bytes: int = 0  # Of the linear-attention and Mamba layers, per sequence.
    attention_interval: int = 0  # Among such layers, every n-th has full attention. Else 0.

    @staticmethod
    def read(folder: Path) -> "ModelFacts":
        config = read_json(folder / "config.json")
        shape, settings = describe(config), config | text_part(config)
        stored = sum(file.stat().st_size for file in folder.glob("*.safetensors"))
        is_float32 = "float32" in (settings.get("dtype"), settings.get("torch_dtype"))
        return ModelFacts(
            kind=shape.type,
            positions=shape.positions or None,
            vocabulary=shape.vocabulary or None,
            tied=shape.tied,
            has_experts=shape.experts > 0,
            parameters=stored / (4 if is_float32 else 2),
            kv_values=shape.kv_values,
            state_bytes=4 * shape.state_values,
            attention_interval=shape.attention_interval,
        )


@dataclass(frozen=True)
class Settings:
    options: Options
    base: Path
    model: ModelFacts
    servers: int = 1
    shares_devices: bool = False
    gpu: GpuMemory | None = None  # Measured at each start of a server.
    is_teacher: bool = False  # It only scores, and its weights never change.
    teacher: "Settings | None" = None  # Of a teacher on the same devices.
    processor: ImageProcessor | None = None  # If prompts have images.
    # Plain LoRA by name, among which each request chooses. The policy must then be the base model.
    adapters: Mapping[str, Path] = field(default_factory=dict)
    serves_results: bool = False  # Outside training. It takes grammars, and gives raw log-probs.
    shared_model: Any = None  # An `hf_model.Model` on the weights of a trainer in this process.

    @property
    def on_cpu(self) -> bool:
        return device_of(self.options) == "cpu"

    @property
    def dtype(self) -> str:
        """The precision that the trainer computes in."""
        if self.options.dtype != "auto":
            return _DTYPES[self.options.dtype]
        if self.on_cpu:
            return "float32"
        if min(gpu_capabilities(), default=8) >= 8:
            return "bfloat16"
        return "float32" if overflows_fp16(self.model.kind) else "float16"

    @property
    def context(self) -> int:
        """The longest sequence, with its prompt."""
        wanted = int(self.options.rollout_max_prompt_len + self.options.rollout_max_response_len)
        if self.options.is_multi_turn:  # A teacher generates one more token.
            wanted = min(wanted, self.options.seq_len + self.is_teacher)
        return min(wanted, self.model.positions or wanted)

    @property
    def concurrency(self) -> int:
        """The responses that all servers together generate at once."""
        return self.concurrency_of(self.servers)

    def concurrency_of(self, servers: int) -> int:
        if self.is_teacher:
            return _TEACHER_CONCURRENCY * servers
        is_hf = engine_name(self.options) == "hf"  # For results, it takes only as many as fit.
        is_small = not self.serves_results if is_hf else self.on_cpu
        each = 64 if is_small else USUAL_BATCH
        automatic = max(each * servers, self.options.n_samples_per_prompt)
        return int(self.options.rollout_concurrency or automatic)

    @property
    def batch_size(self) -> int:
        return -(-self.concurrency // self.servers)

    @property
    def sleeps(self) -> bool:
        """Whether the servers give their memory to the trainer between rounds."""
        return self.shares_devices and not self.on_cpu

    @property
    def memory_fraction(self) -> float:
        """The server's share of a whole GPU."""
        usual = SHARED_FRACTION if self.sleeps else OWN_FRACTION
        wanted = float(self.options.rollout_memory_fraction or usual)
        is_alone = self.is_teacher and self.options.teacher_island
        if self.gpu is None:
            return wanted / 2 if (self.is_teacher or self.teacher) and not is_alone else wanted
        if self.is_teacher:  # Only hf's share is a limit that includes the logits.
            logits = self.logits_bytes if engine_name(self.options) == "hf" else 0
            spare = wanted * self.gpu.total - self.logits_bytes if is_alone else 0
            wanted = (max(self.scoring_bytes, spare) + logits) / self.gpu.total
        elif self.teacher:
            wanted -= (self.teacher.scoring_bytes + self.teacher.logits_bytes) / self.gpu.total
        return round(self.gpu.budget(wanted) / self.gpu.total, 4)

    @property
    def scoring_bytes(self) -> float:
        """What a teacher needs on each GPU, without `logits_bytes`."""
        longest = self.context * self.model.kv_values * self.value_bytes
        cache = TEACHER_SEQUENCES * (longest + STATES_PER_SEQUENCE * self.model.state_bytes)
        gpus: int = self.options.rollout_num_gpus_per_engine
        return RUNTIME_BYTES + (self.weights_bytes + cache) / gpus

    @property
    def logits_bytes(self) -> float:
        return SCORED_TOKENS * LOGIT_BYTES * (self.model.vocabulary or 0)

    @property
    def static_bytes(self) -> float:
        """For weights and caches, on each GPU. It needs a measured `gpu`."""
        assert self.gpu is not None
        return max(0.0, self.memory_fraction * self.gpu.total - self._runtime_bytes)

    @property
    def _runtime_bytes(self) -> float:
        """A response in a CUDA graph also has a row of float32 logits."""
        engine = engine_name(self.options)
        if engine == "hf" or self.is_teacher:
            return RUNTIME_BYTES
        response_bytes = GRAPH_BYTES + 4 * (self.model.vocabulary or 0)
        total = RUNTIME_BYTES + max(0, self.batch_size - USUAL_BATCH) * response_bytes
        if engine == "sglang" and self.options.deterministic:
            total += DETERMINISTIC_BYTES
        return total

    @property
    def value_bytes(self) -> int:
        return 4 if self.dtype == "float32" else 2

    @property
    def weights_bytes(self) -> float:
        return self.value_bytes * self.model.parameters

    @property
    def read_seconds(self) -> float:
        """How long a slow disk takes for the weights."""
        return self.weights_bytes / _SLOW_DISK_BYTES_PER_S

    @property
    def gets_adapters(self) -> bool:
        options = self.options
        return options.tuning == "lora" and options.rl_release_format in ("auto", "adapter")
