# SPDX-License-Identifier: Apache-2.0
"""What a pass does if recomputing all layers is not enough: it tiles the MLP, and then offloads
layer inputs. The rule is `with_fewest_savings` in src/yeto/fleet/plan/memory.h."""

import math

from yeto._core import mem
from yeto.backends.torch._activation_offload import ActivationOffload, check_host_memory
from yeto.backends.torch._tiled_mlp import TiledMlp
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.model import TrainableModel
from yeto.learner.log import log
from yeto.learner.process.memory_level import HIGHEST, memory_level

_RECOVERY_STEPS = 4  # So many out-of-memory errors lead from no offloaded layer to all.
_SIMILAR_PASS = 0.75  # A pass with this share of the tokens of a failed one gets its savings too.
_UNKNOWN_TILE_TOKENS = 4096


class Savings:
    """The model is left as it is until a pass needs a saving. `local_ranks` share this machine."""

    def __init__(self, model: TrainableModel, memory: Memory, local_ranks: int) -> None:
        self._model = model
        self._memory = memory
        self._local_ranks = local_ranks
        self._tiling: TiledMlp | None = None
        self._offload: ActivationOffload | None = None
        self._offloaded_bytes = 0
        self._checked_bytes = 0
        self._allowed = allowed = memory.calibrated().savings
        # What out-of-memory errors have added, and for which passes.
        self._extra_tiling = False
        self._extra_layers = 0
        self._failed_tokens = math.inf
        if memory_level() >= HIGHEST and model.offloadable_layers:
            self._extra_tiling = allowed.may_tile
            self._extra_layers = model.offloadable_layers if allowed.may_offload else 0
            self._failed_tokens = 0
        if allowed.may_tile and memory.train.sequences * memory.train.seq_len > mem.LONGEST_TILE:
            self._tile(False)

    def adapt(self, train: mem.TrainShape, recomputed: int, usable_bytes: float) -> None:
        """For the pass `train`, which recomputes so many layers. It may change `train`."""
        if self._memory.shape is not None and self._memory.usable_bytes:
            train = mem.with_fewest_savings(self._memory.shape, train, usable_bytes)
        savings = train.savings
        if train.pass_tokens >= _SIMILAR_PASS * self._failed_tokens:
            savings.tiled |= self._extra_tiling
            savings.offloaded_layers += self._extra_layers
        savings.offloaded_layers = min(savings.offloaded_layers, recomputed)
        if savings.tiled or self._tiling:
            self._tile(savings.tiled)
        if savings.offloaded_layers or self._offload:
            self._offload_inputs(int(savings.offloaded_layers), int(train.pass_tokens))
        self._memory.train.savings = savings

    def escalate(self, tokens: int, recomputed: int) -> bool:
        """After a pass of so many tokens has run out of memory. False if nothing more helps."""
        layers, current = self._model.offloadable_layers, self._memory.train.savings
        if not layers or recomputed < layers:
            return False
        if self._allowed.may_tile and not current.tiled:
            self._extra_tiling = True
            log.info("out of memory: retrying with a tiled MLP")
        elif self._allowed.may_offload and current.offloaded_layers < layers:
            more = math.ceil(layers / _RECOVERY_STEPS)
            self._extra_layers += more
            count = min(layers, int(current.offloaded_layers) + more)
            log.info(f"out of memory: retrying with the inputs of {count} layers offloaded")
        else:
            return False
        self._failed_tokens = min(self._failed_tokens, tokens)
        return True

    def describe(self) -> str:
        """The end of a sentence about the current pass."""
        text = ""
        if self._tiling and self._tiling.is_on:
            text += f"; its MLP is computed in tiles of {self._tiling.tile_tokens:,} tokens"
        if self._offload and self._offload.count:
            text += (
                f"; the inputs of {self._offload.count} layers are offloaded to "
                f"{self._offloaded_bytes / 1e9:.1f} GB of host memory"
            )
        return text

    def _tile(self, on: bool) -> None:
        if self._tiling is None:
            shape = self._memory.shape
            tokens = int(mem.tile_tokens(shape)) if shape else _UNKNOWN_TILE_TOKENS
            self._tiling = TiledMlp(self._model.decoder_layers, tokens, mem.LONGEST_TILE)
        self._tiling.switch(on)

    def _offload_inputs(self, layers: int, tokens: int) -> None:
        self._offload = self._model.activation_offload
        self._offloaded_bytes = layers * tokens * self._model.input_bytes
        if self._offloaded_bytes > self._checked_bytes:
            shape, train = self._memory.shape, self._memory.train
            weights = mem.offloaded_weights(shape, train).host_bytes if shape else 0
            check_host_memory(weights + self._offloaded_bytes, self._local_ranks)
            self._checked_bytes = self._offloaded_bytes
        self._offload.count = layers
