# SPDX-License-Identifier: Apache-2.0
"""Before the first step: does MLX compute the model that the other islands train?

The check runs one block of each kind on a few tokens, so its cost does not grow with the depth of
the model. Activations are float32 whatever the weights are, which keeps its limits tight.
"""

from typing import Any

import mlx.core as mx
import numpy as np
from mlx_lm.models.cache import KVCache

from yeto import _core
from yeto.backends.mlx.config import head_size
from yeto.backends.mlx.model import Model, continue_row, stored_weights
from yeto.backends.mlx.packed import Spans, run_block
from yeto.backends.mlx.reference import Reference
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.model import targets
from yeto.learner.options import Options

_ROWS = 9, 15
_LOGITS = 256  # of the vocabulary
_LIMIT = 1e-3  # relative; rounding gives about 1e-6
_DISTANT = 4096  # The farthest position tried. A float32 angle is off by about 1e-3 there.
_ROTARY_LIMIT = 5e-3


def check_model(model: Model, base: BaseFolder, options: Options) -> float:
    """The largest relative error of the blocks and the head. The adapter must have its first
    values. Raises YetoError (E_MODEL) if a result differs from the reference."""

    def compare(what: str, found: Any, expected: Any, limit: float = _LIMIT) -> float:
        expected = np.asarray(expected)
        distances = np.linalg.norm(np.asarray(found) - expected, axis=-1)
        errors = distances / np.maximum(np.linalg.norm(expected, axis=-1), 1e-30)
        # Not the worst token: rounding may send one to another expert.
        error = float(np.quantile(errors, 0.9, method="lower"))
        if not error <= limit:
            raise YetoError(
                "E_MODEL",
                f"MLX computes this model differently: {what} off by {error:.2g}, and "
                f"{limit:g} is allowed",
                str(base.path),
                "use --island-backend torch for this model; yeto doctor --self-test shows whether "
                "MLX works on this machine",
            )
        return error

    read = StoredWeights(base, options, model.dtype).read
    reference, decoder = Reference(model.config, base.tensors, read), model.network.model
    draw = np.random.default_rng(0)
    vectors = draw.standard_normal((2, 4, head_size(model.config)), np.float32)
    for first in (0, min(options.seq_len, _DISTANT) - 4):
        rotated = decoder.layers[0].self_attn.rope(mx.array(vectors[None]), offset=first)[0]
        what = f"the rotary embedding at position {first} is"
        compare(what, rotated, reference.rotate(vectors, first), _ROTARY_LIMIT)
    ids = draw.integers(model.config.vocab_size, size=sum(_ROWS)).tolist()
    expected = read("model.embed_tokens.weight", ids)
    errors = [compare("the embedding is", _wide(decoder.embed_tokens(mx.array(ids))), expected)]
    kinds = [(type(block.mlp), window) for block, window in model.blocks]
    for index in sorted(map(kinds.index, set(kinds))):
        (block, window), before = model.blocks[index], expected
        rows = np.split(before, _ROWS[:1])
        expected = np.concatenate([reference.block(index, row) for row in rows])
        packed = run_block(block, window, mx.array(before[None]), Spans(_ROWS))[0]
        alone = [continue_row(block, window, mx.array(row[None]), KVCache())[0] for row in rows]
        change = np.concatenate(alone) - before
        errors.append(compare(f"the output of block {index} is", change, expected - before))
        errors.append(compare("packed rows are", np.asarray(packed) - before, change))
    head = read(reference.head, list(range(min(_LOGITS, model.config.vocab_size))))
    logits = model.network.lm_head(decoder.norm(mx.array(expected[-2:])))[:, : len(head)]
    wanted = reference.norm("model.norm", expected[-2:]) @ head.T
    errors.append(compare("the logits are", logits, wanted))
    mx.clear_cache()
    return max(errors)


class StoredWeights:
    """The tensors of the files, rounded as --dtype and --base-quantization say. They are read
    again, and are not taken from the model."""

    def __init__(self, base: BaseFolder, options: Options, dtype: Any) -> None:
        self._base, self._options, self._dtype = base, options, dtype
        self._unread: dict[str, Any] = {}

    def read(self, name: str, rows: list[int] | None = None) -> np.ndarray:
        """The whole tensor, or these rows of an embedding or head."""
        if name not in self._unread:
            self._unread = stored_weights(self._base)
        stored = self._unread.pop(name)  # MLX keeps the values of an array that it has read.
        values = _wide((stored if rows is None else stored[mx.array(rows)]).astype(self._dtype))
        layer = name.rpartition(".")[0]
        linear = values.ndim == 2 and layer.startswith("model.layers.")
        if ".experts." in layer:
            linear = self._options.nf4_experts != "off"
        if self._options.base_quantization == "nf4" and linear and targets.is_plain(layer):
            packed = _core.nf4_quantize(values.reshape(-1), self._options.nf4_double)
            unpacked = _core.nf4_dequantize(*packed, values.size).reshape(values.shape)
            values = _wide(mx.array(unpacked).astype(self._dtype))
        return values


def _wide(values: Any) -> np.ndarray:
    return np.array(values.astype(mx.float32))
