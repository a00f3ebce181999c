# SPDX-License-Identifier: Apache-2.0
"""What `--recipe-version 1` trains, and under which names.

Runs of that version hold other tensors than new ones: they loaded a multimodal model with its
text-only class where there is one, and otherwise trained its towers too. Their snapshots and
checkpoints fit only that set of tensors.
"""

from collections.abc import Callable, Mapping
from typing import Any

from yeto.backends.pretrained import causal_class_name
from yeto.errors import YetoError
from yeto.learner.model import targets
from yeto.tasks.causal_lm import layers


def is_text_only(model: Any) -> bool:
    """Whether version 1 loaded only the text model of this one."""
    wraps = model.config.get_text_config() is not model.config
    return wraps and causal_class_name(model.config) not in (None, type(model).__name__)


def trained(model: Any) -> Callable[[str], bool]:
    """A test of whether version 1 had a parameter or module."""
    return layers.in_text_model(model) if is_text_only(model) else lambda _name: True


def choose_targets(model: Any, flag: str) -> layers.Targets:
    names = list(filter(trained(model), layers.linear_layers(model)))
    experts = layers.has_experts(model)
    resolve = layers.resolve_text_names if is_text_only(model) else targets.resolve
    modules = resolve("attention" if flag == "auto" and experts else flag, names, experts)
    return layers.select(model, modules, names)


def adapted_layers(model: Any, flag: str) -> set[str]:
    """The `text_name` of each layer that has an adapter in version 1."""
    try:
        return set(map(layers.text_name, choose_targets(model, flag).layers))
    except YetoError:
        return set()


def migrate(stored: Mapping[str, Any], own: Mapping[str, Any], former: set[str]) -> dict[str, Any]:
    """The weights of an adapter under the names of `own`, which is a new adapter.

    If it has exactly the `former` layers, it was made with the same flags by version 1. Then its
    tensors that text never trained are dropped, and layers that it lacks keep their first values,
    which change nothing. So do the experts, if any adapter has nothing for them.
    """
    names = {layers.text_name(name): name for name in own}
    renamed = {names.get(layers.text_name(name), name): value for name, value in stored.items()}
    # Rows of stop tokens that the adapter lacks begin as those of the base model.
    renamed = {name: value for name, value in own.items() if ".token_adapter." in name} | renamed
    adapted = {
        layers.text_name(name).removeprefix("base_model.model.").partition(".lora_")[0]
        for name in stored
        if ".lora_" in name
    }
    if not any(".experts." in name for name in stored):
        renamed |= {name: one.detach().cpu() for name, one in own.items() if ".experts." in name}
    if adapted != former:
        return renamed
    first = {name: value for name, value in own.items() if ".lora_" in name}
    return first | {n: value for n, value in renamed.items() if n in own or ".lora_" not in n}
