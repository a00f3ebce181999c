# SPDX-License-Identifier: Apache-2.0
"""Constrained decoding. Every engine gets a grammar in llguidance's dialect of Lark, so a schema
means the same in all of them. llguidance is imported on use, since training does not need it."""

import json
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from yeto.errors import YetoError
from yeto.generation import Sampling
from yeto.json_text import parse_json
from yeto.text.tokenizer import open_tokenizer

if TYPE_CHECKING:
    from llguidance import LLMatcher, LLTokenizer

# A space, or one indented line break. With more, a small model spends its tokens on white space.
_JSON_OPTIONS = {"whitespace_pattern": r" |\n[ \t]{0,32}"}
_ONE_LINE = {"whitespace_flexible": False, "item_separator": ", ?", "key_separator": ": ?"}
_ERROR_CHARACTERS_MAX = 300


def check_schema(schema: str, name: str = "the schema") -> None:
    """Raises YetoError (E_DATA) unless `schema` is the text of a JSON schema that can be enforced
    in full. `name` is the subject of the message."""
    from jsonschema import Draft202012Validator, SchemaError
    from jsonschema.validators import validator_for

    try:
        value = parse_json(schema)
        if not (isinstance(value, dict) and isinstance(value.get("$schema", ""), str)):
            raise YetoError("E_DATA", f"{name} must be a JSON schema in the form of an object")
        validator_for(value, Draft202012Validator).check_schema(value)
    except ValueError as error:
        raise YetoError("E_DATA", f"{name} is not valid JSON: {error}") from None
    except SchemaError as error:
        why = f"at {error.json_path}, {error.message[:_ERROR_CHARACTERS_MAX]}"
        raise YetoError("E_DATA", f"{name} is not a valid JSON schema: {why}") from None
    check_grammar(_schema_grammar(value), name)


def check_grammar(grammar: str, name: str) -> None:
    from llguidance import LLMatcher

    is_error, messages = LLMatcher.validate_grammar_with_warnings(grammar)
    if is_error:
        why = messages[0].partition("failed to compile JSON schema: ")[2] or messages[0]
        why = why.partition("\n")[0].partition(". Enable '")[0][:_ERROR_CHARACTERS_MAX]
        hint = "remove or simplify that part of the schema"
        raise YetoError("E_DATA", f"{name} cannot be enforced: {why}", hint=hint)


def json_rule(schema: Mapping[str, Any]) -> str:
    """The body of a rule. A schema's own options are replaced, since they could loosen it."""
    return f"%json {json.dumps({**schema, 'x-guidance': _JSON_OPTIONS})}"


def lark(rules: Sequence[str]) -> str:
    return "\n".join(["%llguidance {}", *rules])


def grammar_of(sampling: Sampling) -> str | None:
    return _schema_grammar(json.loads(sampling.schema)) if sampling.schema else sampling.grammar


def on_one_line(grammar: str) -> str:
    """For vLLM, whose llguidance 1.7 repeats a pattern for white space without limit."""
    return grammar.replace(json.dumps(_JSON_OPTIONS), json.dumps(_ONE_LINE))


def _schema_grammar(schema: Mapping[str, Any]) -> str:
    """A first token often begins with a space."""
    return lark(['start: " "? value', f"value: {json_rule(schema)}"])


class Matchers:
    """For the `hf` server. The first matcher takes a second, to read the tokenizer."""

    def __init__(self, folder: Path, vocabulary: int) -> None:
        self._folder, self._vocabulary = folder, vocabulary
        self._tokenizer = cache(self._new_tokenizer)  # One for each set of stop tokens.

    def new(self, grammar: str, stop_ids: Sequence[int]) -> "LLMatcher":
        """It allows only stop tokens once it has failed, which `get_error` tells."""
        from llguidance import LLMatcher, LLParserLimits

        tokenizer, limits = self._tokenizer(tuple(stop_ids)), LLParserLimits(verbose_errors=False)
        return LLMatcher(tokenizer, grammar, log_level=0, limits=limits)

    def _new_tokenizer(self, stop_ids: tuple[int, ...]) -> "LLTokenizer":
        from llguidance import LLTokenizer

        backend = open_tokenizer(str(self._folder)).backend
        size = max(self._vocabulary, backend.get_vocab_size())
        return LLTokenizer(backend.to_str(), size, list(stop_ids))
