# SPDX-License-Identifier: Apache-2.0
"""The check of a causal language model before launch. It works without PyTorch, which a machine
that only submits does not have; what it cannot check then becomes a warning."""

from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

from yeto import _core
from yeto.backends.pretrained import load_config, load_tokenizer, quiet_libraries
from yeto.backends.serving import check_text_files, stop_token_notes
from yeto.errors import YetoError
from yeto.learner.automatic import resolved_lora
from yeto.learner.base import BaseFolder, open_model, stored_tensor_names
from yeto.learner.checks.check import check_inputs
from yeto.learner.model import targets
from yeto.learner.model.inheritance import check_with_files
from yeto.learner.model.parent import find_parent
from yeto.learner.model.stop_rows import choose_stop_rows, inherited_rows
from yeto.learner.options import Options
from yeto.tasks.causal_lm import tensor_check


@dataclass(frozen=True)
class CheckedModel:
    base: BaseFolder
    config: Any
    tokenizer: Any
    targets: list[str]  # As `check_targets` gives them.
    warnings: list[str]
    resolved: dict[str, str]  # As the key of yeto.check/1.


def check(options: Options) -> dict[str, Any]:
    """The yeto.check/1 report of supervised training. Raises YetoError if it would be refused."""
    model = check_model(options)
    findings = check_inputs(options, model.base)
    findings["warnings"] += stop_token_notes(model.base, model.tokenizer, findings["stop_ids"])
    rows = choose_stop_rows(options, model.base, model.tokenizer, findings["stop_ids"])
    findings["warnings"] += rows.notes + model.warnings
    findings["resolved"] |= model.resolved
    if model.targets and "recipe" in findings:
        findings["recipe"]["targets"] = ",".join(model.targets)
    return findings | {"model_type": model.config.model_type}


def check_policy(options: Options) -> dict[str, Any]:
    """The model's part of the report of RL."""
    model = check_model(options)
    inherited_rows(options)
    dropout = "--lora-dropout is not used in RL, where dropout would distort the ratios"
    return {
        "model_type": model.config.model_type,
        "model_revision": model.base.revision,
        "model_parameters": model.base.parameters,
        "vocabulary": model.base.vocabulary,
        "max_length": getattr(model.config.get_text_config(), "max_position_embeddings", None),
        "targets": model.targets,
        "resolved": model.resolved,
        "warnings": [dropout] * bool(options.lora_dropout) + model.warnings,
    }


def check_model(options: Options) -> CheckedModel:
    quiet_libraries()
    base = open_model(options, fetch_weights=False)
    chosen: list[str] = []
    notes: list[str] = []
    if find_spec("torch"):
        from yeto.tasks.causal_lm.model import automatic_lora, check_targets, target_notes

        config = load_config(base)
        chosen = check_targets(options, base)
        notes = target_notes(options, base)
        resolved = resolved_lora(options, base.config, lambda: automatic_lora(options, base))
    else:
        config, notes = _config_without_torch(base)
        notes += _unchecked_targets(options, base)
        resolved = resolved_lora(options, base.config)
    notes += _parent_notes(options, base)
    if options.untie and (warning := _core.untied_head_warning(base.config.get("model_type", ""))):
        notes.append(warning)
    tokenizer = load_tokenizer(base, options.trains_vocabulary, config)
    check_text_files(base)
    check_stored = (
        tensor_check.check_tensors if find_spec("torch") else tensor_check.check_layer_count
    )
    notes += check_stored(options, base)
    return CheckedModel(base, config, tokenizer, chosen, notes, resolved)


def _parent_notes(options: Options, base: BaseFolder) -> list[str]:
    """Raises YetoError if the parent's tensors do not fit."""
    parent = find_parent(options)
    if parent is None:
        return []
    if not find_spec("torch"):
        check_with_files(parent, base)
        return [] if base.tensors else [left_to_islands("the shape of each tensor of the parent")]
    from yeto.tasks.causal_lm.model import inherit_from_parent

    inherited = inherit_from_parent(options, base, inherited_rows(options))
    return inherited.notes() if inherited else []


def left_to_islands(what: str) -> str:
    """The warning about a check that needs PyTorch."""
    return f"{what} is checked only when the islands start, because PyTorch is not installed here"


def _config_without_torch(base: BaseFolder) -> tuple[Any, list[str]]:
    from transformers import PretrainedConfig

    try:
        return load_config(base), []
    except YetoError as error:
        if not (isinstance(error.__cause__, ImportError) and "torch" in str(error.__cause__)):
            raise
    return PretrainedConfig(**base.config), [left_to_islands("the model's configuration code")]


def _unchecked_targets(options: Options, base: BaseFolder) -> list[str]:
    """Only the built model tells its linear layers, since Transformers renames some tensors when it
    loads them. The names in the files can still reveal a typing error."""
    flag = options.lora_targets
    if options.tuning == "full" or flag in targets.PRESETS:
        return []
    note = left_to_islands(f"--lora-targets {flag}")
    layers = [name.rpartition(".")[0] for name in stored_tensor_names(base)]
    suffixes = flag.split(",") if layers and not flag.startswith("re:") else []
    absent = [one for one in suffixes if not any(targets.matches([one], name) for name in layers)]
    return [note + (f"; the weights have no layer named {', '.join(absent)}" if absent else "")]
