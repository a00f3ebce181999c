# SPDX-License-Identifier: Apache-2.0
"""Which linear layers get an adapter: from a flag and the names of modules to suffixes."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping

from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.migrate.kept import has_own_rules

PRESETS = ("auto", "all-linear", "attention")
HEADS = frozenset({"lm_head", "embed_out", "output"})
EMBEDDINGS = frozenset({"embed_tokens", "embed_in", "wte", "wpe", "word_embeddings"})
# Linear layers that decide where a token goes, not what becomes of it.
ROUTERS = frozenset({"gate", "router", "shared_expert_gate"})
# The names that the layers of an MLP or of an expert have, or had before they were fused.
EXPERT_LAYERS = frozenset({"gate_proj", "up_proj", "gate_up_proj", "down_proj", "w1", "w2", "w3"})
_USUAL = frozenset({"q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"})
_ATTENTION = re.compile(r"(^|\.)(\w*attn\w*|\w*attention\w*)\.|\.mixer\.[qkvo]_proj$")
_FEED_FORWARD = re.compile(r"\.\w*(mlp|feed_forward|ffn|moe)\w*\.")
_BLOCK = re.compile(r".*?\.\d+\.")
_EXPERTS = re.compile(r"(^|\.)experts(\.|$)")


def resolve(flag: str, linear_names: Iterable[str], experts: bool = False) -> list[str]:
    """What to adapt, sorted: suffixes, or full names for a pattern. `linear_names` are the full
    names of all linear modules; `experts` says that the model is a mixture of experts.

    auto is all linear layers of the blocks, and for a mixture of experts each block's attention or
    what the block has in its place. The head is taken only where it is named. Raises YetoError
    (E_MODEL) if nothing matches, listing the suffixes there are.
    """
    every = list(linear_names)
    experts = experts or any(_EXPERTS.search(name) for name in every)
    names = [name for name in every if not _EXPERTS.search(name)]
    counts = Counter(name.rsplit(".", 1)[-1] for name in names)
    if flag.startswith("re:"):
        chosen = {name for name in names if re.fullmatch(flag[3:], name)}
    elif flag == "attention":
        chosen = _suffixes([name for name in names if _ATTENTION.search(name)], names)
    elif flag == "auto" and experts:
        chosen = _suffixes(_token_mixers(names), names)
    elif flag in PRESETS:
        chosen = set(counts) - HEADS - ROUTERS
    else:
        chosen = set(flag.split(","))
        missing = {suffix for suffix in chosen if not any(matches([suffix], n) for n in names)}
        if missing:
            raise _no_match(flag, missing, counts, experts)
    if not chosen:
        raise _no_match(flag, set(), counts, experts)
    return sorted(chosen)


def follows_tool(options: Options) -> bool:
    """Whether the targets come from another trainer's config, and mean what they mean there."""
    is_translated = options.recipe.get("conventions") or isinstance(options.lora_expert_r, str)
    return bool(is_translated) and not has_own_rules(options.upgraded)


def without_unmatched(
    flag: str, linear_names: Iterable[str], any_name: bool, experts: bool
) -> tuple[str, list[str]]:
    """A list of targets without the names that match no layer, and those names.

    Unless `any_name`, only the usual seven and the names of `experts` are dropped, so that a typing
    error remains an error. Nothing is dropped if no name would be left.
    """
    layers = [name for name in linear_names if not _EXPERTS.search(name)]
    known = _USUAL | EXPERT_LAYERS if experts else _USUAL
    names = flag.split(",")
    unmatched = [
        name
        for name in names
        if (any_name or name.rpartition(".")[2] in known)
        and not any(matches([name], layer) for layer in layers)
    ]
    kept = [name for name in names if name not in unmatched]
    if not kept or flag in PRESETS or flag.startswith("re:"):
        return flag, []
    return ",".join(kept), unmatched


def is_plain(name: str) -> bool:
    """Whether a linear layer is one of a block's own: no head, no router."""
    return name.rsplit(".", 1)[-1] not in HEADS | ROUTERS


def matches(suffixes: Iterable[str], name: str) -> bool:
    """Whether PEFT selects the module `name` for these target modules."""
    return f".{name}".endswith(tuple(f".{suffix}" for suffix in suffixes))


def _token_mixers(names: list[str]) -> list[str]:
    """Of each block: its attention, else its convolution or state-space layers, else all."""
    blocks = defaultdict(list)
    for name in filter(is_plain, names):
        if block := _BLOCK.match(name):
            blocks[block[0]].append(name)
    found = []
    for layers in blocks.values():
        attention = [name for name in layers if _ATTENTION.search(name)]
        found += attention or [name for name in layers if not _FEED_FORWARD.search(name)] or layers
    return found


def _suffixes(inside: list[str], names: list[str]) -> set[str]:
    """Suffixes that select `inside` among `names`: the last part of a name, with the part before
    it where other layers end in the same word."""
    outside = {name.rsplit(".", 1)[-1] for name in set(names) - set(inside)}
    suffixes = set()
    for name in inside:
        leaf = name.rsplit(".", 1)[-1]
        suffixes.add(".".join(name.split(".")[-2:]) if leaf in outside else leaf)
    return suffixes


def _no_match(flag: str, missing: set[str], counts: Mapping[str, int], experts: bool) -> YetoError:
    known = ", ".join(f"{suffix} ({count})" for suffix, count in sorted(counts.items()))
    what = f"{', '.join(sorted(missing))} of " if missing else ""
    hint = "choose among these, or use all-linear"
    if experts:
        hint += "; experts cannot have an adapter alone: also name a layer such as q_proj"
    return YetoError(
        "E_MODEL",
        f"{what}--lora-targets {flag} matches no linear layer of the model",
        f"linear layers: {known or 'none'}",
        hint,
    )
