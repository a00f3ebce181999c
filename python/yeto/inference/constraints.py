# SPDX-License-Identifier: Apache-2.0
"""What one request's schema and tools allow a reply to be, and how a backend is held to that."""

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from jsonschema import Draft202012Validator
from jsonschema.validators import validator_for
from referencing import Registry

from yeto.engines.grammars import check_grammar, check_schema
from yeto.generation import Sampling
from yeto.inference.call_grammar import Schema, Writer, call_grammar, json_frame
from yeto.inference.vocabulary import Vocabulary
from yeto.json_text import parse_json
from yeto.rl.agents.apis.base import member
from yeto.rl.agents.apis.demands import Demands
from yeto.rl.agents.call_formats import Call, Tools

_NO_PARAMETERS = {"properties": {}, "additionalProperties": False}


class Constraint(NamedTuple):
    """The backend continues `head` under a schema or a grammar, and `tail` completes that."""

    schema: str | None = None
    grammar: str | None = None
    head: str = ""
    tail: str = ""

    def applied(self, sampling: Sampling) -> Sampling:
        return replace(sampling, schema=self.schema, grammar=self.grammar)


class Constraints:
    """Raises YetoError (E_DATA) for a schema that cannot be enforced."""

    def __init__(self, demands: Demands, tools: Tools) -> None:
        self._demands = demands
        self._schemas: dict[str, Schema] = {}
        if demands.schema is not None:
            check_schema(json.dumps(demands.schema))
        for function in (tool["function"] for tool in tools if demands.forced or demands.strict):
            if (name := function["name"]) in (*demands.forced, *demands.strict):
                schema = member(function, "parameters", dict, {}) or _NO_PARAMETERS
                self._schemas[name] = schema | {"type": "object"}
                check_schema(json.dumps(self._schemas[name]), f"the schema of the tool {name}")

    def content_fits(self, content: str) -> bool:
        try:
            return self._demands.schema is None or _fits(parse_json(content), self._demands.schema)
        except ValueError:
            return False

    def call_fits(self, call: Call) -> bool:
        if self._demands.forced and call.name not in self._demands.forced:
            return False
        return call.name not in self._schemas or _fits(call.arguments, self._schemas[call.name])

    def of_call(
        self, names: Sequence[str], write: Writer, vocabulary: Vocabulary, prefers_schema: bool
    ) -> Constraint:
        """A grammar also covers the text around the arguments, but not every server takes one."""
        if prefers_schema and len(names) == 1 and (frame := json_frame(write, names[0])):
            schema = json.dumps(self._schemas[names[0]])
            return Constraint(schema, head=frame[0].rstrip(" "), tail=frame[1])
        grammar = call_grammar(write, vocabulary, {name: self._schemas[name] for name in names})
        check_grammar(grammar, "the tool call")
        return Constraint(grammar=grammar)


def _fits(value: Any, schema: Schema) -> bool:
    """The empty registry keeps jsonschema from downloading a reference."""
    validator = validator_for(schema, Draft202012Validator)
    return bool(validator(schema, registry=Registry()).is_valid(value))
