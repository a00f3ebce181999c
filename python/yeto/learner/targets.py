# SPDX-License-Identifier: Apache-2.0
"""Which linear layers get an adapter: from a flag and the names of modules to suffixes."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping

from yeto.errors import YetoError

PRESETS = ("auto", "all-linear", "attention")
HEADS = frozenset({"lm_head", "embed_out", "output"})
EMBEDDINGS = frozenset({"embed_tokens", "embed_in", "wte", "wpe", "word_embeddings"})
# Linear layers that decide where a token goes, not what becomes of it.
ROUTERS = frozenset({"gate", "router", "shared_expert_gate"})
_ATTENTION = re.compile(r"(^|\.)(\w*attn\w*|\w*attention\w*)\.")
_EXPERTS = re.compile(r"(^|\.)experts(\.|$)")


def resolve(flag: str, linear_names: Iterable[str], experts: bool = False) -> list[str]:
    """What to adapt, sorted: suffixes, or full names for a pattern. `linear_names` are the full
    names of all linear modules; `experts` says that the model is a mixture of experts.

    auto is all linear layers of the blocks, and attention alone for a mixture of experts. The head
    is taken only where it is named. Raises YetoError (E_MODEL) if nothing matches, listing the
    suffixes there are.
    """
    every = list(linear_names)
    experts = experts or any(_EXPERTS.search(name) for name in every)
    names = [name for name in every if not _EXPERTS.search(name)]
    counts = Counter(name.rsplit(".", 1)[-1] for name in names)
    if flag.startswith("re:"):
        chosen = {name for name in names if re.fullmatch(flag[3:], name)}
    elif flag == "attention" or (flag == "auto" and experts):
        chosen = _attention(names)
    elif flag in PRESETS:
        chosen = set(counts) - HEADS - ROUTERS
    else:
        chosen = set(flag.split(","))
        missing = {suffix for suffix in chosen if not _found(suffix, names)}
        if missing:
            raise _no_match(flag, missing, counts, experts)
    if not chosen:
        raise _no_match(flag, set(), counts, experts)
    return sorted(chosen)


def is_plain(name: str) -> bool:
    """Whether a linear layer is one of a block's own: no head, no router."""
    return name.rsplit(".", 1)[-1] not in HEADS | ROUTERS


def _attention(names: list[str]) -> set[str]:
    """Suffixes of the linear layers inside attention modules: the last part of a name, with the
    part before it where other layers end in the same word."""
    inside = [name for name in names if _ATTENTION.search(name)]
    outside = {name.rsplit(".", 1)[-1] for name in set(names) - set(inside)}
    suffixes = set()
    for name in inside:
        leaf = name.rsplit(".", 1)[-1]
        suffixes.add(".".join(name.split(".")[-2:]) if leaf in outside else leaf)
    return suffixes


def _found(suffix: str, names: list[str]) -> bool:
    return any(name == suffix or name.endswith(f".{suffix}") for name in names)


def check_suffixes(flag: str, tensors: Mapping[str, tuple[int, ...]]) -> None:
    """The same refusal for named suffixes from weight names alone, before any model is built."""
    if flag in PRESETS or flag.startswith("re:") or not tensors:
        return
    matrices = [
        name.removesuffix(".weight")
        for name, shape in tensors.items()
        if name.endswith(".weight") and len(shape) == 2 and "embed" not in name
    ]
    resolve(flag, [*matrices, "lm_head"])  # a tied head has no weight of its own in the files


def _no_match(flag: str, missing: set[str], counts: Mapping[str, int], experts: bool) -> YetoError:
    known = ", ".join(f"{suffix} ({count})" for suffix, count in sorted(counts.items()))
    what = f"{', '.join(sorted(missing))} of " if missing else ""
    hint = "choose among these, or use all-linear"
    if experts:
        hint += "; fused MoE experts cannot have an adapter"
    return YetoError(
        "E_MODEL",
        f"{what}--lora-targets {flag} matches no linear layer of the model",
        f"linear layers: {known or 'none'}",
        hint,
    )
