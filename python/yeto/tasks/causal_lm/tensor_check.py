# SPDX-License-Identifier: Apache-2.0
"""Compares the tensors that a checkpoint's headers list with those of its model."""

import math
import re
from collections import Counter
from collections.abc import Collection
from types import SimpleNamespace
from typing import Any

from yeto._model_config import describe
from yeto.backends.pretrained import auto_class, load_config
from yeto.errors import YetoError, first_line
from yeto.learner.base import BaseFolder, stored_tensor_names
from yeto.learner.options import Options

_LISTED = 5
_HINT = "use the config.json that belongs to these weights, or download the model again"

# Published checkpoints hold these beside the language model, whose output does not depend on them.
_EXTRA = re.compile(
    r"mtp|nextn|medusa|v_head|value_head|^score\.|vision|visual|image|audio|speech|talker|projector"
    r"|rotary_emb|inv_freq|masked_bias|(attn|attention)\.(bias|causal_mask|[kv]_scale)$|_extra_state"
)
_DECODER_LAYER = re.compile(r"(?:model\.|language_model\.)+layers\.(\d+)\.")


def check_tensors(options: Options, base: BaseFolder) -> list[str]:
    """Warnings about tensors that the model would not use. Raises YetoError (E_MODEL) for missing
    ones and wrong shapes, and for unused ones unless the options accept them."""
    import torch

    from yeto.tasks.causal_lm.layers import in_text_model

    if base.code or not stored_tensor_names(base):  # A model's own code may load in any way.
        return []
    config = load_config(base)
    try:
        with torch.device("meta"):
            loader = auto_class(config, stored_tensor_names(base))
            model = loader.from_config(config, trust_remote_code=False)
    except ImportError as error:  # The islands may have that package.
        return [f"the stored tensors were not compared with the model: {first_line(error)}"]
    except Exception as error:  # The library raises many kinds.
        what = f"the model cannot be built: {first_line(error)}"
        raise YetoError("E_MODEL", what, str(base.path / "config.json"), _HINT) from error
    missing, unused = _match(model, base)
    odd = SimpleNamespace(missing_keys=missing, unexpected_keys=unused)
    model._adjust_missing_and_unexpected_keys(odd)
    if absent := sorted(filter(in_text_model(model), odd.missing_keys)):
        what = f"{len(absent)} weights are missing, starting with {absent[0]}"
        what += f"; {unused_text(odd.unexpected_keys)}" if odd.unexpected_keys else ""
        raise YetoError("E_MODEL", what, str(base.path), _HINT)
    return _refuse_unused(options, base, odd.unexpected_keys)


def check_layer_count(options: Options, base: BaseFolder) -> list[str]:
    """The part of `check_tensors` that needs no PyTorch: stored layers that the config lacks."""
    count = describe(base.config).layers
    if base.code or not count:
        return []
    layers = filter(None, map(_DECODER_LAYER.match, stored_tensor_names(base)))
    return _refuse_unused(options, base, [one.string for one in layers if int(one[1]) >= count])


def _refuse_unused(options: Options, base: BaseFolder, names: Collection[str]) -> list[str]:
    # A layer for multi-token prediction may be numbered like a further layer of the decoder.
    predictors = tuple(name.partition("eh_proj")[0] for name in names if ".eh_proj." in name)
    unused = [name for name in names if not (_EXTRA.search(name) or name.startswith(predictors))]
    if unused and not options.accepts_unused_tensors:
        hint = f"{_HINT}; to train without these tensors, pass --allow-unused-tensors"
        raise YetoError("E_MODEL", unused_text(unused), str(base.path), hint)
    return [unused_text(unused)] if unused else []


def unused_text(names: Collection[str]) -> str:
    listed = ", ".join(sorted(names)[:_LISTED]) + ", ..." * (len(names) > _LISTED)
    return f"the model does not use {len(names)} of the stored tensors: {listed}"


def _match(model: Any, base: BaseFolder) -> tuple[set[str], set[str]]:
    """The model's tensors that are not stored, and the stored ones that it lacks."""
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightConverter, WeightRenaming, rename_source_key

    conversions = get_model_conversion_mapping(model)
    renamings = [one for one in conversions if isinstance(one, WeightRenaming)]
    converters = [one for one in conversions if isinstance(one, WeightConverter)]
    outputs = {source: one.target_patterns for one in converters for source in one.source_patterns}
    state, prefix = model.state_dict(), model.base_model_prefix
    found: set[str] = set()
    unused = set()
    fused: Counter[str] = Counter()  # The stored values of each tensor that holds all experts.
    for stored in stored_tensor_names(base):
        name, pattern = rename_source_key(stored, renamings, converters, prefix, state)
        if name not in state:
            name, pattern = rename_source_key(stored, [], [], prefix, state)
        if name not in state:
            unused.add(stored)
        elif pattern:
            found.update(name.replace(outputs[pattern][0], one) for one in outputs[pattern])
            if base.tensors and ".experts." in name and len(outputs[pattern]) == 1:
                fused[name] += math.prod(base.tensors[stored])
        elif base.tensors.get(stored, shape := tuple(state[name].shape)) != shape:
            what = f"{stored} has the shape {base.tensors[stored]}, but the model needs {shape}"
            raise YetoError("E_MODEL", what, str(base.path), _HINT)
        found.add(name)
    found -= {name for name, count in fused.items() if count < state[name].numel()}
    for pair in model.all_tied_weights_keys.items():
        if not found.isdisjoint(pair):
            found.update(pair)
    return state.keys() - found, unused
