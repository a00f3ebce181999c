# SPDX-License-Identifier: Apache-2.0
"""Compares the rows of supervised training with the sequence length and the model's context."""

from yeto._core._model import Trait, families_with
from yeto.errors import YetoError
from yeto.learner.dataset import Dataset
from yeto.learner.options import Options
from yeto.text.tokenizer import context_length


def fit_context(options: Options, dataset: Dataset) -> tuple[Options, list[str]]:
    """The options with the --seq-len and --overlong that the data has decided, and warnings. A
    packed sequence may be longer than the context, as each row has its own positions. Raises
    YetoError."""
    fitted, found = dataset.with_length(options), dataset.at_seq_len
    warnings = [f"{found['problem']}; {found['remedy']}"] if found.get("problem") else []
    context = context_length(dataset.model_config)
    longest = dataset.summary["lengths"]["longest"]
    if not context or min(options.seq_len, longest) <= context:
        return fitted, warnings
    what = f"the longest row has {longest:,} tokens, but the model's context is {context:,}"
    if fitted.seq_len <= context:
        return fitted, [f"--seq-len {context}: {what}", *warnings]
    hint = f"pass --seq-len {context}; --overlong says what happens to longer rows"
    crashes = dataset.model_config.get("model_type") in families_with(Trait.POSITION_TABLE)
    if crashes or "strict" in options.recipe:
        raise YetoError("E_RANGE", what, f"--seq-len {options.seq_len}", hint)
    return fitted, [f"{what}; unless you mean to extend it, {hint}", *warnings]
