# SPDX-License-Identifier: Apache-2.0
"""Brings reasoning into a form in which the template writes its closing tag once.

Rows hold reasoning in a field, between `<think>` and `</think>` in the answer, or before a lone
`</think>`, as saved from a model whose prompt ends with the opening tag. A row that the template
renders correctly is left as it is.
"""

from collections.abc import Callable

from yeto.text.conversation import THINK_CLOSE, THINK_OPEN, Message, split_reasoning

_QUESTION = {"role": "user", "content": "Vjq3Lx"}
_THOUGHT = "Zjx7"
_CLOSED = f"{_THOUGHT}\n{THINK_CLOSE}\n\nWk"

_Form = Callable[[Message], Message]


class ReasoningForms:
    """`render` gives the template's text for normalised messages, or "" if it rejects them."""

    def __init__(self, render: Callable[[list[Message]], str], has_field: bool) -> None:
        def closes_once(form: _Form, content: str) -> bool:
            turn = [_QUESTION, form({"role": "assistant", "content": content})]
            answers = render(turn * 2).split(_QUESTION["content"])[1:]
            return all(answer.count(THINK_CLOSE) <= 1 for answer in answers)

        self._has_field = has_field
        twice = not closes_once(_unchanged, f"{THINK_OPEN}\n{_CLOSED}")
        self._both_tags = _in_field if twice and has_field else _unchanged
        # A template that takes none of the forms leaves the field out, which is reported.
        forms = (_unchanged, _with_opening)
        self._closing_tag = next((form for form in forms if closes_once(form, _CLOSED)), _in_field)

    def apply(self, messages: list[Message]) -> list[Message]:
        return [self._answer(m) if m["role"] == "assistant" else m for m in messages]

    def _answer(self, message: Message) -> Message:
        if message.get("reasoning_content", "").strip():
            return self._with_field(message)
        if THINK_CLOSE not in message["content"]:
            return message
        opened = THINK_OPEN in message["content"].partition(THINK_CLOSE)[0]
        form = self._both_tags if opened else self._closing_tag
        return form(_without_field(message))

    def _with_field(self, message: Message) -> Message:
        """Removes tags around the field, and what the answer repeats of the reasoning."""
        field = message["reasoning_content"]
        bare = field.strip().removeprefix(THINK_OPEN).removesuffix(THINK_CLOSE).strip()
        inline, answer = split_reasoning(message["content"])
        if not self._has_field:
            return _without_field(message) if inline == bare else message
        return {
            **message,
            "reasoning_content": field if bare == field.strip() else bare,
            "content": answer if inline in ("", bare) else message["content"],
        }


def _unchanged(message: Message) -> Message:
    return message


def _with_opening(message: Message) -> Message:
    return {**message, "content": f"{THINK_OPEN}\n{message['content']}"}


def _in_field(message: Message) -> Message:
    reasoning, answer = split_reasoning(message["content"])
    return {**message, "content": answer, **({"reasoning_content": reasoning} if reasoning else {})}


def _without_field(message: Message) -> Message:
    return {key: value for key, value in message.items() if key != "reasoning_content"}
