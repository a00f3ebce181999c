# SPDX-License-Identifier: Apache-2.0
"""The grammar of one tool call whose arguments fit the tool's schema. Its fixed text is cut from
made-up calls that the chat template has written, so it is that of training."""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from os.path import commonprefix
from typing import Any

from yeto.engines.grammars import json_rule, lark
from yeto.errors import YetoError
from yeto.inference.vocabulary import Vocabulary

Schema = Mapping[str, Any]
Writer = Callable[[str, dict[str, Any]], str]  # A call's text for a name and arguments.
_FIRST, _SECOND, _VALUE = "Ya1k", "Yb2k", "Yc3v"
_NUMBER = 918273
_ANY = "/(?s:.*)/"
_DEPTH_MAX = 20  # Of references and unions around one parameter.


def json_frame(write: Writer, name: str) -> tuple[str, str] | None:
    """The text before and after the arguments, if those are one JSON object."""
    parts = re.split(rf'{{"{_FIRST}": ?"{_VALUE}"}}', write(name, {_FIRST: _VALUE}))
    return (parts[0], parts[1]) if len(parts) == 2 else None


def call_grammar(write: Writer, vocabulary: Vocabulary, schemas: Mapping[str, Schema]) -> str:
    """`schemas` are those of the tools, by name. Raises YetoError (E_DATA)."""
    rules: list[str] = []
    calls = [_Tool(write, vocabulary, rules, *tool).call() for tool in schemas.items()]
    return lark([f"start: {' | '.join(calls)}", *rules])


class _Tool:
    """Methods return the body of a rule, and add the rules that it names."""

    def __init__(
        self, write: Writer, vocabulary: Vocabulary, rules: list[str], name: str, schema: Schema
    ) -> None:
        self._write, self._vocabulary, self._rules = write, vocabulary, rules
        self._name, self._tool_schema, self._literal = name, schema, vocabulary.literal

    def call(self) -> str:
        if frame := json_frame(self._write, self._name):
            arguments = self._rule(json_rule(self._tool_schema))
            return f"{self._literal(frame[0])} {arguments} {self._literal(frame[1])}"
        return self._call_by_parameter()

    def _call_by_parameter(self) -> str:
        """For formats that write each parameter in tags, and strings without quotes."""
        if keywords := {"$ref", "allOf", "anyOf", "oneOf"} & self._tool_schema.keys():
            raise self._refusal(f"{keywords.pop()} around all parameters")
        required, declared = (
            self._tool_schema.get("required", ()),
            self._tool_schema.get("properties", {}),
        )
        keys = list(dict.fromkeys([*declared, *required]))
        probe = self._write(self._name, {_SECOND: 1, _FIRST: 1})
        keys = sorted(keys) if probe.index(_FIRST) < probe.index(_SECOND) else keys
        rest, may_end = "", True  # The rule for the later parameters, and whether all are optional.
        for key in reversed(keys):
            forms = []
            for value, between, end in self._values(declared.get(key, {}), _DEPTH_MAX):
                ends = [f"{self._literal(between)} {rest}"] * bool(rest)
                ends += [self._literal(end)] * may_end
                forms.append(f"{self._literal(key)} {value} ({' | '.join(ends)})")
            rest = self._rule(" | ".join(forms + [rest] * bool(rest and key not in required)))
            may_end &= key not in required
        head = self._literal(self._pieces(_NUMBER)[0])
        empty = self._literal(self._write(self._name, {}))
        return " | ".join([f"{head} {rest}"] * bool(rest) + [empty] * may_end)

    def _values(self, schema: Any, depth: int) -> Iterator[tuple[str, str, str]]:
        """For each kind of value: what follows its key, and then the text up to the next key and
        that up to the call's end."""
        schema = schema if isinstance(schema, dict) else {}
        kind = schema.get("type")
        fixed = {"boolean": [True, False], "null": [None]}.get(str(kind))
        fixed = [schema["const"]] if "const" in schema else schema.get("enum", fixed)
        if branches := self._branches(schema):
            if not depth:
                raise self._refusal("references that are nested so deeply")
            for branch in branches:
                yield from self._values(branch, depth - 1)
        elif fixed:
            yield from (("", between, end) for _, between, end in map(self._pieces, fixed))
        elif kind == "string":
            yield self._string(schema)
        else:
            if kind not in ("integer", "number") and '["a"]' not in self._pieces(["a"])[2]:
                raise self._refusal("lists and objects as parameters")
            before, between, end = self._around(_NUMBER)
            shared = {key: self._tool_schema.get(key, {}) for key in ("$defs", "definitions")}
            yield f"{self._literal(before)} {self._rule(json_rule(shared | schema))}", between, end

    def _branches(self, schema: dict[str, Any]) -> list[Any]:
        """The schemas of a union, or the one that a reference names."""
        keyword = next((key for key in ("$ref", "anyOf", "oneOf", "type") if key in schema), "")
        value, others = schema.get(keyword), {k: v for k, v in schema.items() if k != keyword}
        if keyword == "type":
            return [others | {"type": one} for one in value] if isinstance(value, list) else []
        if keyword == "$ref":
            section, _, name = str(value).removeprefix("#/").partition("/")
            if section not in ("$defs", "definitions") or name not in self._tool_schema.get(
                section, {}
            ):
                raise self._refusal(f"the reference {value}")
            value = [self._tool_schema[section][name]]
        allowed = (one for one in value or () if one is not False)
        return [others if one is True else others | one for one in allowed]

    def _string(self, schema: Schema) -> tuple[str, str, str]:
        from llguidance import regex_to_lark

        before, between, end = self._around(_VALUE)
        closing = "".join(commonprefix([between, end]).partition(">")[:2])
        text = f"/(?s:.{{{schema.get('minLength', 0)},{schema.get('maxLength', '')}}})/"
        if pattern := schema.get("pattern"):
            inner = regex_to_lark(pattern.removeprefix("^").removesuffix("$"), "dw")
            sides = [_ANY * (pattern[0] != "^"), f"/{inner}/", _ANY * (pattern[-1] != "$")]
            text += f" & ({' '.join(sides)})"
        plain, *special = self._vocabulary.split(closing)
        if not special:  # A special token ends the string by itself.
            text += f" & ~({_ANY} {json.dumps(closing.strip(), ensure_ascii=False)} {_ANY})"
        self._rules.append(f"TEXT_{(number := len(self._rules))}: ({text}) {self._literal(plain)}")
        string = self._rule(f"TEXT_{number}", "" if special else "[lazy]")
        return f"{self._literal(before)} {string}", between[len(plain) :], end[len(plain) :]

    def _pieces(self, value: Any) -> list[str]:
        """A call with two such values, split at their keys."""
        text = self._write(self._name, {_FIRST: value, _SECOND: value})
        return re.split(f"{_FIRST}|{_SECOND}", text)

    def _around(self, value: Any) -> tuple[str, str, str]:
        _, first, last = self._pieces(value)
        before, _, between = first.partition(str(value))
        return before, between, last.partition(str(value))[2]

    def _rule(self, body: str, options: str = "") -> str:
        name = f"rule_{len(self._rules)}"
        self._rules.append(f"{name}{options}: {body}")
        return name

    def _refusal(self, what: str) -> YetoError:
        why = f"a call of {self._name} cannot be enforced: in this model's call format, {what}"
        hint = "simplify the tool's schema, or ask for a JSON schema instead of a call"
        return YetoError("E_DATA", f"{why} cannot be constrained", hint=hint)
