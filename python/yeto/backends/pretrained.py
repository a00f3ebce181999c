# SPDX-License-Identifier: Apache-2.0
"""A base model's tokenizer and configuration as objects of Transformers."""

import os
import warnings
from collections.abc import Iterable
from typing import Any

from yeto.errors import YetoError, first_line
from yeto.learner.base import BaseFolder
from yeto.text.tokenizer import cut_as_in_file, load_error

# Transformers has no causal class for these, but their image-text class trains on text alone.
_IMAGE_TEXT_ONLY = """idefics3 kimi_k25 llava mistral3 qwen2_vl qwen2_5_vl qwen3_vl qwen3_vl_moe
    smolvlm""".split()


def token_count(tokenizer: Any) -> int:
    """How many rows an embedding needs for every token."""
    return max(tokenizer.get_vocab().values()) + 1


def load_tokenizer(base: BaseFolder, grows: bool = False, config: Any = None) -> Any:
    """The model's tokenizer. Raises YetoError (E_MODEL), also if it has tokens that the embedding
    lacks, unless that `grows` with them. Without a `config`, Transformers loads the model's."""
    from transformers import AutoTokenizer

    try:
        tokenizer = AutoTokenizer.from_pretrained(
            base.path, config=config, trust_remote_code=base.code
        )
    except Exception as error:  # the library raises many kinds
        raise load_error(base.path, error) from error
    if not tokenizer.is_fast:
        raise YetoError(
            "E_MODEL",
            "a fast tokenizer is required, because loss masks need character offsets",
            str(base.path),
            "save it with a tokenizer.json",
        )
    if (base.path / "tokenizer.json").is_file():
        cut_as_in_file(tokenizer.backend_tokenizer, base.path / "tokenizer.json")
    if not grows and base.vocabulary is not None and token_count(tokenizer) > base.vocabulary:
        raise YetoError(
            "E_MODEL",
            f"the tokenizer has {token_count(tokenizer)} tokens, but the embedding has only "
            f"{base.vocabulary} rows",
            str(base.path),
            "use the tokenizer that belongs to the model, or train the new rows with "
            "--train-modules embed_tokens,lm_head",
        )
    return tokenizer


def load_config(base: BaseFolder) -> Any:
    """The model's configuration object; its kind must be a causal language model."""
    from transformers import AutoConfig

    try:
        config = AutoConfig.from_pretrained(base.path, trust_remote_code=base.code)
    except Exception as error:  # as in load_tokenizer
        raise YetoError(
            "E_MODEL",
            f"the model configuration cannot be loaded: {first_line(error)}",
            str(base.path / "config.json"),
            "a model with custom code needs --trust-remote-code",
        ) from error
    own = base.code and "AutoModelForCausalLM" in getattr(config, "auto_map", {})
    if not (own or causal_class_name(config) or config.model_type in _IMAGE_TEXT_ONLY):
        raise YetoError(
            "E_MODEL",
            f"a model of type {config.model_type} is not a causal language model",
            str(base.path / "config.json"),
            "use a text model with a language-model head",
        )
    for part in (config, config.get_text_config()):  # Yeto builds the model with plain layers.
        vars(part).pop("quantization_config", None)
    return config


def causal_class_name(config: Any) -> str | None:
    """The class that AutoModelForCausalLM loads for a configuration."""
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    return MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(config.model_type)


def auto_class(config: Any, tensor_names: Iterable[str]) -> Any:
    """The Auto class whose model has tensors of these names, or the published ones if none are
    known. For a multimodal model that is the whole model, as servers load it."""
    import transformers
    from transformers.models.auto.modeling_auto import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES

    nested = ["language_model." in name for name in tensor_names]
    whole = (
        config.model_type in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
        and (any(nested) or not nested or not causal_class_name(config))
        and not type(config).__module__.startswith("transformers_modules")  # custom code
    )
    return transformers.AutoModelForImageTextToText if whole else transformers.AutoModelForCausalLM


def quiet_libraries() -> None:
    """Libraries print bars and advice of their own; a log should hold the run's lines only."""
    os.environ.setdefault("TRANSFORMERS_NO_ADVISORY_WARNINGS", "1")
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    warnings.filterwarnings("ignore", category=FutureWarning)
    warnings.filterwarnings("ignore", category=UserWarning, module=r"(peft|transformers)\.")
    from transformers.utils import logging

    logging.set_verbosity_error()
    # This logger says when a layer runs without its fast kernel.
    logging.get_logger("transformers.integrations.hub_kernels").setLevel(logging.WARNING)
    logging.disable_progress_bar()
