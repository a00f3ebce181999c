# SPDX-License-Identifier: Apache-2.0
"""Chooses the chat template of a row, and gives it the row's template arguments."""

from dataclasses import replace
from functools import lru_cache
from typing import Any

from yeto.errors import YetoError
from yeto.text._call_format import has_call_format, uses_tools, with_call_format
from yeto.text.conversation import RowRefused
from yeto.text.template import ChatTemplate, TemplateOptions
from yeto.text.tokenizer import TextTokenizer

_VARIANTS_MAX = 64


class Templates:
    """As in Transformers, a row with tools gets the template `tool_use` if the tokenizer has one,
    and any other row gets `default`. A template in the options replaces both. Where the standard
    call format is added, that template takes the place of `tool_use`."""

    def __init__(self, tokenizer: TextTokenizer, options: TemplateOptions) -> None:
        """Raises YetoError if the default template cannot be used."""
        self._tokenizer = tokenizer
        self._options = options
        self.tool_source = tokenizer.tool_template if options.source is None else None
        self.default: ChatTemplate | None = None
        if options.source is not None or tokenizer.template is not None:
            self.default = ChatTemplate(tokenizer, options)
        self._adds_format = False
        if options.standard_tool_calls and self.default and not self.tool_source:
            source = self.default.source
            if has_call_format(source) or not self.default.renders_calls:
                self._adds_format = True
                self.tool_source = with_call_format(source, tokenizer.named | options.arguments)
        self._variant = lru_cache(_VARIANTS_MAX)(self._make_variant)

    def of_row(self, row: dict[str, Any]) -> tuple[ChatTemplate, list[str]]:
        """The template, and the row's arguments that it never reads. Raises RowRefused."""
        if self._adds_format:
            for_tools = uses_tools(row)
        else:
            for_tools = self.tool_source is not None and row.get("tools") is not None
        template = self._usable(for_tools, ()) if for_tools else self.default
        if template is None:
            raise RowRefused(
                "template",
                "the tokenizer has no chat template; give one with --chat-template FILE",
            )
        given = row.get("template_args")
        if not given:
            return template, []
        read = {name: value for name, value in given.items() if name in template.variables}
        # A switch may change what surrounds a turn, so the template is examined again for it.
        switches = [(name, type(v), v) for name, v in sorted(read.items()) if _is_switch(v)]
        if switches:
            template = self._usable(for_tools, tuple(switches))
        if len(switches) < len(read):
            template = template.with_variables(read)
        return template, [name for name in given if name not in read]

    def adds_call_format(self, row: dict[str, Any]) -> bool:
        """Whether a chat row is rendered in the standard call format."""
        return self._adds_format and uses_tools(row)

    @property
    def lacks_calls(self) -> bool:
        """Whether rows with calls get a template that cannot render them."""
        return bool(self.default and not self.tool_source and not self.default.renders_calls)

    def _usable(self, for_tools: bool, switches: tuple[Any, ...]) -> ChatTemplate:
        template = self._variant(for_tools, switches)
        if isinstance(template, str):
            raise RowRefused("template", template)
        return template

    def _make_variant(self, for_tools: bool, switches: tuple[Any, ...]) -> ChatTemplate | str:
        """The template, or why it cannot be used."""
        options = replace(
            self._options,
            source=self.tool_source if for_tools else self._options.source,
            arguments=self._options.arguments | {name: value for name, _, value in switches},
        )
        try:
            return ChatTemplate(self._tokenizer, options)
        except YetoError as error:
            is_named = for_tools and not self._adds_format
            return f"the template tool_use: {error.what}" if is_named else error.what


def _is_switch(value: Any) -> bool:
    """True for values like false, 512 and "high"; false for texts and documents."""
    if isinstance(value, str):
        return len(value) <= 16 and value.isidentifier()
    return not isinstance(value, list | dict)
