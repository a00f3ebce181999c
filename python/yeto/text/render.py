# SPDX-License-Identifier: Apache-2.0
"""Runs a chat template, with the same functions and variables that Transformers gives it.

The template comes with the model, so it runs in jinja's sandbox. It is compiled once.
"""

import json
from copy import copy
from datetime import date
from functools import lru_cache
from typing import Any

from jinja2 import TemplateError, meta, nodes
from jinja2.ext import Extension, loopcontrols
from jinja2.sandbox import ImmutableSandboxedEnvironment

from yeto.errors import YetoError
from yeto.text.conversation import IMAGE_MARK, Message, RowRefused, with_parts

# Some templates write today's date. Equal rows must give equal ids on every island and any day, so
# it stands still, at the date that these templates name where there is no clock.
TODAY = date(2024, 7, 26)
# Rows hold no NUL, so these cannot be text.
_OPEN, _CLOSE = "\0(", "\0)"


class _Generation(Extension):
    """{% generation %}…{% endgeneration %}: what the assistant says. Its own scope, no text."""

    tags = {"generation"}
    marks = False

    def parse(self, parser: Any) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        if self.marks:
            body = [self._mark(_OPEN, line), *body, self._mark(_CLOSE, line)]
        return nodes.Scope(body, lineno=line)

    @staticmethod
    def _mark(text: str, line: int) -> nodes.Node:
        return nodes.Output([nodes.TemplateData(text, lineno=line)], lineno=line)


class _MarkedGeneration(_Generation):
    marks = True


def to_json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """The template's `tojson`: plain JSON, nothing escaped for HTML."""
    return json.dumps(
        value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )


def _raise(message: str) -> None:
    raise TemplateError(message)


@lru_cache(8)
def _compile(source: str, generation: type[Extension]) -> Any:
    environment = ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=[generation, loopcontrols]
    )
    environment.filters["tojson"] = to_json
    environment.globals["raise_exception"] = _raise
    environment.globals["strftime_now"] = TODAY.strftime
    try:
        template = environment.from_string(source)
        template.globals = dict(template.globals)  # a chain of maps is read anew for each row
        return template
    except TemplateError as error:
        raise YetoError(
            "E_MODEL",
            f"the chat template is not valid Jinja: {error}",
            hint="pass a working template with --chat-template FILE",
        ) from error


@lru_cache(8)
def _read_variables(template: Any, source: str) -> frozenset[str]:
    return frozenset(meta.find_undeclared_variables(template.environment.parse(source)))


class Renderer:
    """One template with the variables that stay the same for all rows."""

    def __init__(self, source: str, variables: dict[str, Any]) -> None:
        """Raises YetoError (E_MODEL) if the source is no template."""
        self.source = source
        self.variables = {"documents": None, **variables}
        self._plain = _compile(source, _Generation)
        # What a template that cannot do without tools gets where there are none.
        self.default_tools: Any = None
        self.takes_parts = "image" in source
        self.needs_parts = False
        # The templates of some models that see write nothing for content that is a string.
        question = [{"role": "user", "content": "Zjx7"}]
        if self.takes_parts and "Zjx7" not in self.try_text(question):
            self.needs_parts = "Zjx7" in self.try_text(with_parts(question, always=True))

    def with_variables(self, more: dict[str, Any]) -> "Renderer":
        """The same template with other or further variables."""
        changed = copy(self)
        changed.variables = {**self.variables, **more}
        return changed

    def read_variables(self) -> frozenset[str]:
        """Names that the template reads."""
        return _read_variables(self._plain, self.source)

    def unset_variables(self) -> set[str]:
        """Names that the template reads and nobody sets."""
        return set(self.read_variables()) - set(self.variables)

    def thinking_switches(self) -> list[dict[str, bool]]:
        """The unset variables that speak of thinking, each on and off."""
        chosen = (name for name in self.unset_variables() if "think" in name or "reason" in name)
        return [{name: value} for name in sorted(chosen) for value in (True, False)]

    def text(
        self, messages: list[Message], tools: Any = None, generation_prompt: bool = False
    ) -> str:
        """The template's text; what it raises is RowRefused("template")."""
        return self._run(self._plain, messages, tools, generation_prompt)

    def try_text(self, messages: list[Message], generation_prompt: bool = False) -> str:
        """The text without tools; empty if the template rejects the messages."""
        try:
            return self.text(messages, None, generation_prompt)
        except RowRefused:
            return ""

    def marked(self, messages: list[Message], tools: Any) -> tuple[str, list[tuple[int, int]]]:
        """The text, and the ranges that the template marks as generated by the assistant."""
        marked = _compile(self.source, _MarkedGeneration)
        pieces = self._run(marked, messages, tools, False).replace(IMAGE_MARK, "").split("\0")
        length, begin, ranges = len(pieces[0]), 0, []
        for piece in pieces[1:]:
            if piece[0] == _OPEN[1]:
                begin = length
            elif length > begin:
                ranges.append((begin, length))
            length += len(piece) - 1
        return pieces[0] + "".join(piece[1:] for piece in pieces[1:]), ranges

    def _run(self, template: Any, messages: Any, tools: Any, generation_prompt: bool) -> str:
        try:
            return template.render(
                messages=with_parts(messages, self.needs_parts) if self.takes_parts else messages,
                tools=self.default_tools if tools is None else tools,
                add_generation_prompt=generation_prompt,
                **self.variables,
            )
        except Exception as error:  # jinja raises whatever the template's expressions raise
            reason = str(error).strip() or type(error).__name__
            raise RowRefused("template", f"the chat template rejects the row: {reason}") from error
