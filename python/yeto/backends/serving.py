# SPDX-License-Identifier: Apache-2.0
"""The tokenizer, processor and generation files of a result, with which a server gets the token ids
of training and stops at the trained stop token. This module finds what training changed, and
src/yeto/adapter/model_files.h applies that to the base's files."""

import json
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from yeto import _core
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.dataset import Dataset
from yeto.learner.log import log
from yeto.learner.model.stop_tokens import (
    GENERATION_CONFIG,
    generation_config,
    missing_stop_ids,
    trained_stop_ids,
)
from yeto.text._call_format import RULE, with_call_format
from yeto.text._template_fit import fitted
from yeto.text._template_flags import Overrides, adds_bos_to_chats, read_overrides, template_arg
from yeto.text.tokenizer import TextTokenizer, open_tokenizer, optional_json

# The class that takes tokenizer.json as it is, by its name in Transformers 4 and 5.
_PLAIN_CLASS = "PreTrainedTokenizerFast"
_TOKENIZER_CONFIG = "tokenizer_config.json"


def stop_token_notes(base: BaseFolder, tokenizer: Any, trained: Sequence[int]) -> list[str]:
    """Tells the user about each trained stop token that the base model does not stop at."""
    return [
        f"answers end with {tokenizer.convert_ids_to_tokens(token_id)} (id {token_id}), at which "
        f"the base model does not stop; it is added to eos_token_id in the result's "
        f"{GENERATION_CONFIG}"
        for token_id in missing_stop_ids(base, trained)
    ]


def apply_text_flags(tokenizer: Any, base: BaseFolder, recipe: Mapping[str, Any]) -> None:
    """Gives a tokenizer of Transformers --chat-template and --special-token, for the result."""
    overrides = read_overrides(base.path, recipe)
    if overrides.template is not None:
        tokenizer.chat_template = overrides.template
    for name, token in overrides.tokens.items():
        setattr(tokenizer, name, token)


@dataclass(frozen=True)
class ServingFiles:
    """`tokenizer` is that of `load_tokenizer`, and is changed by the first `write`. `stop_ids` are
    the trained ones, and `chat` says whether rows were rendered with the chat template.
    `template_args` are the values of --template-arg, which become the template's defaults.
    `call_format` says whether rows were rendered with the standard format for tool calls, and
    `template_fit` for which data the template was fitted."""

    base: BaseFolder
    tokenizer: Any
    stop_ids: Sequence[int] = ()
    chat: bool = False
    template_args: Sequence[str] = ()
    recipe: Mapping[str, Any] = field(default_factory=dict)  # That of `Options`.
    _overrides: Overrides = field(init=False)
    call_format: bool = False
    template_fit: Sequence[str] = ()

    def __post_init__(self) -> None:
        # A template file may be gone when training ends.
        object.__setattr__(self, "_overrides", read_overrides(self.base.path, self.recipe))
        check_text_files(self.base)

    @classmethod
    def trained_on(
        cls, dataset: Dataset, base: BaseFolder, tokenizer: Any, recipe: Mapping[str, Any]
    ) -> "ServingFiles":
        chat, call_format = bool(dataset.meta["chat_rows"]), RULE in dataset.meta.get("rules", {})
        arguments, fit = recipe.get("template_arg", ()), dataset.meta.get("template_fit", ())
        stop_ids = trained_stop_ids(dataset)
        return cls(base, tokenizer, stop_ids, chat, arguments, recipe, call_format, fit)

    def write(self, folder: Path) -> None:
        """Writes the files into a folder, replacing those that it has."""
        for name, content in self._files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(content)

    @cached_property
    def _files(self) -> dict[Path, bytes]:
        with tempfile.TemporaryDirectory() as changes, tempfile.TemporaryDirectory() as temporary:
            folder = Path(temporary)
            settings = self._write_changes(Path(changes))
            _write_text_files(Path(changes), self.base, folder, self.template_args)
            if "tokenizer_class" in settings:
                self._warn_if_class_is_ignored(folder)
            if "auto_map" in optional_json(folder / _TOKENIZER_CONFIG):
                for name in self.base.code_files():
                    shutil.copyfile(self.base.path / name, folder / name)
            files = sorted(path for path in folder.rglob("*") if path.is_file())
            return {path.relative_to(folder): path.read_bytes() for path in files}

    def _write_changes(self, folder: Path) -> dict[str, Any]:
        """Writes files with only what may differ from the base's. Returns the tokenizer config."""
        tokenizer = self.tokenizer
        trained = open_tokenizer(str(self.base.path))
        wants_bos = trained.begin_id is not None
        has_bos = tokenizer.encode("a")[:1] == [tokenizer.bos_token_id]
        if has_bos != wants_bos:
            tokenizer.add_bos_token = wants_bos
        if has_bos != wants_bos or not (self.base.path / "tokenizer.json").is_file():
            # The class may have built the model anew, without options such as ignore_merges.
            tokenizer.backend_tokenizer.model = trained.backend.model
            tokenizer.backend_tokenizer.save(str(folder / "tokenizer.json"))
        tokenizer.chat_template = tokenizer.chat_template or trained.template
        if self.call_format or self.template_fit:
            self._change_templates(self._overrides.with_tokens(trained))
        if wants_bos and self.chat and adds_bos_to_chats(self.recipe):
            self._begin_templates_with_bos()
        stops = self._end_as_trained() + self._overrides.stop_ids(trained)
        generation = generation_config(self.base, stops)
        if "bos_token" in self._overrides.tokens:
            generation["bos_token_id"] = tokenizer.bos_token_id
            generation.pop("_from_model_config", None)
        write_json(folder / GENERATION_CONFIG, generation)
        settings = self._changed_settings(trained)
        write_json(folder / _TOKENIZER_CONFIG, settings)
        return settings

    def _changed_settings(self, trained: TextTokenizer) -> dict[str, Any]:
        tokenizer = self.tokenizer
        named: dict[str, Any] = tokenizer.special_tokens_map
        if self._class_changes_ids(trained):  # The replaced class had defaults for all of these.
            settings = named | {
                "tokenizer_class": _PLAIN_CLASS,
                "model_input_names": tokenizer.model_input_names,
                "padding_side": tokenizer.padding_side,
            }
        else:
            settings = {
                name: named.get(name)
                for name, before in trained.named.items()
                if named.get(name) != before
            }
        settings |= self._overrides.tokens
        first_new_id = trained.vocabulary
        settings["added_tokens_decoder"] = {
            token_id: token.__getstate__()
            for token_id, token in tokenizer.added_tokens_decoder.items()
            if token_id >= first_new_id
        }
        settings["chat_template"] = tokenizer.chat_template
        return settings

    def _change_templates(self, trained: TextTokenizer) -> None:
        """Builds the templates as the tokenizer worker did."""
        arguments = dict(map(template_arg, self.template_args))
        given = self._overrides.template
        source = fitted(given or trained.template or "", trained, arguments, self.template_fit)
        if self.call_format:
            source = with_call_format(source, trained.named | arguments)
        templates = self.tokenizer.chat_template
        if not isinstance(templates, dict):
            self.tokenizer.chat_template = source
            return
        changed = {"default": source} if source else {}
        if trained.tool_template and not given:
            changed["tool_use"] = fitted(
                trained.tool_template, trained, arguments, self.template_fit
            )
        self.tokenizer.chat_template = templates | changed

    def _begin_templates_with_bos(self) -> None:
        """Training puts the BOS token before every example, also where the template has none."""
        tokenizer = self.tokenizer

        def with_bos(source: str) -> str:
            if "bos_token" in source or tokenizer.bos_token in source:
                return source
            # Jinja strips the indentation of a tag only at the start of a line.
            line_break = "{##}\n" if source[:1].isspace() else ""
            return "{{ bos_token }}" + line_break + source

        templates = tokenizer.chat_template
        if isinstance(templates, dict):
            tokenizer.chat_template = {name: with_bos(one) for name, one in templates.items()}
        elif templates:
            tokenizer.chat_template = with_bos(templates)

    def _end_as_trained(self) -> list[int]:
        """Makes a new stop token the EOS token, which is all that some servers read. Returns the
        ids that the generation config must have."""
        tokenizer, stops = self.tokenizer, list(self.stop_ids)
        if "eos_token" in self._overrides.tokens or not missing_stop_ids(self.base, stops[:1]):
            return stops
        before = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
        token = tokenizer.added_tokens_decoder.get(stops[0])
        # A template that writes eos_token would render other text after the change.
        if token is not None and "eos_token" not in str(tokenizer.chat_template):
            tokenizer.eos_token = token.content
        return stops + before

    def _class_changes_ids(self, trained: TextTokenizer) -> bool:
        """Transformers 5 builds the rules of most tokenizer classes anew, ignoring the file's."""
        from transformers import PreTrainedTokenizerFast

        kind = type(self.tokenizer)
        if kind is PreTrainedTokenizerFast or not (self.base.path / "tokenizer.json").is_file():
            return False
        rebuilt = kind.from_pretrained(self.base.path, trust_remote_code=False).backend_tokenizer
        return bool(_rules(rebuilt) != _rules(trained.backend))

    def _warn_if_class_is_ignored(self, folder: Path) -> None:
        """For some model types, Transformers ignores the class that the files name."""
        from transformers import AutoTokenizer, PreTrainedTokenizerFast

        model_config = Path(shutil.copyfile(self.base.path / "config.json", folder / "config.json"))
        served = type(AutoTokenizer.from_pretrained(folder, trust_remote_code=False))
        model_config.unlink()
        if served is not PreTrainedTokenizerFast:
            log.warning(
                f"in a full or merged model of this type, AutoTokenizer uses {served.__name__}, "
                "whose rules differ from the tokenizer.json used in training; to get the trained "
                f"token ids, load the tokenizer with {_PLAIN_CLASS} or from the adapter's folder"
            )


def check_text_files(base: BaseFolder) -> None:
    """Raises YetoError before training if the base's files could not be saved with a result."""
    with tempfile.TemporaryDirectory() as folder:
        _write_text_files(base.path, base, Path(folder), ())


def _write_text_files(changes: Path, base: BaseFolder, out: Path, arguments: Sequence[str]) -> None:
    try:
        _core.write_text_files(str(changes), str(base.path), str(out), list(arguments))
    except _core.ArtifactError as error:
        what = str(error).splitlines()[0].partition(": ")[2]
        hint = "download the model again" if error.code == "E_MODEL" else "free disk space"
        raise YetoError(error.code, what, str(base.path), hint) from error


def _rules(backend: Any) -> Any:
    """What decides a tokenizer's ids besides its vocabulary, without options that are off."""

    def in_effect(part: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in part.items() if value and key != "trim_offsets"}

    parts = [part for part in (backend.normalizer, backend.pre_tokenizer) if part is not None]
    options = ("byte_fallback", "continuing_subword_prefix", "end_of_word_suffix", "ignore_merges")
    return (
        [json.loads(part.__getstate__(), object_hook=in_effect) for part in parts],
        type(backend.model),
        in_effect({name: getattr(backend.model, name, None) for name in options}),
    )


def write_json(path: Path, value: dict[str, Any]) -> None:
    text = json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False)
    path.write_text(text + "\n", encoding="utf-8")
