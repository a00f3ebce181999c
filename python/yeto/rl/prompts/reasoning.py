# SPDX-License-Identifier: Apache-2.0
"""Reads reasoning that a chat template marks with something other than <think> and </think>.

Such a reply is split here, or rewritten with those two tags, so that no other code needs to know
the markers of a model family.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from yeto.text.conversation import THINK_CLOSE, THINK_OPEN

_THINK_TAG = re.compile(f"{THINK_OPEN}|{THINK_CLOSE}")
_PARTIAL_MARKER = re.compile(r"[<\[][\w|/:]{0,16}\Z")
_REASONING_TOKEN = re.compile(r"\W.*(think|thought|reason).*\W", re.IGNORECASE)
_THOUGHT, _ANSWER = "Zjx7", "Wkq3"
PROBE = [
    {"role": "user", "content": "Vjq3"},
    {"role": "assistant", "content": _ANSWER, "reasoning_content": _THOUGHT},
]


@dataclass(frozen=True)
class ReasoningFormat:
    """In all methods, `text` continues `prompt`, and both have their special tokens."""

    opening: str
    closing: str  # The answer follows it. A template that has this text uses the format.
    # The rest are regular expressions.
    any_opening: str = ""  # If the marker has variants.
    any_closing: str = ""
    framing: str = "(?!)"  # Belongs to neither the reasoning nor the answer.
    enabled_by: str = ""  # The model reasons only if its prompt has this.

    def split(self, prompt: str, text: str) -> tuple[str, str]:
        """The reasoning and the answer, without markers."""
        parts = list(self._parts(prompt, text))
        reasoning = "".join(part for is_reasoning, part in parts if is_reasoning)
        answer = "".join(part for is_reasoning, part in parts if not is_reasoning)
        return reasoning, answer

    def with_think_tags(self, prompt: str, text: str) -> str:
        """Reasoning that was cut off gets no closing tag, even if it spells one."""
        tagged = ""
        for is_reasoning, part in self._parts(prompt, text):
            if is_reasoning:
                tagged += THINK_OPEN + _THINK_TAG.sub(" ", part) + THINK_CLOSE
            else:
                tagged += part
        return tagged.removesuffix(THINK_CLOSE) if is_reasoning else tagged

    def with_markers(self, tagged: str) -> str:
        """The reverse of `with_think_tags`, for a reply that starts with its reasoning."""
        if not tagged.startswith(THINK_OPEN):
            return tagged
        return self.opening + tagged.removeprefix(THINK_OPEN).replace(THINK_CLOSE, self.closing, 1)

    def is_enabled(self, prompt: str) -> bool:
        is_closed = prompt.rstrip().endswith(self.closing)
        return not is_closed and re.search(self.enabled_by, prompt) is not None

    def _parts(self, prompt: str, text: str) -> Iterator[tuple[bool, str]]:
        """Reasoning (True) and answer (False) in turn. There is at least one part."""
        closing = self.any_closing or re.escape(self.closing)
        opening = self.any_opening or re.escape(self.opening)
        markers = f"(?P<closing>{closing})|(?P<opening>{opening})|{self.framing}"
        whole = prompt + text
        position = len(prompt)
        is_reasoning = False
        part = ""
        for marker in re.finditer(markers, whole):
            part += whole[position : marker.start()]
            position = max(position, marker.end())
            if marker["closing" if is_reasoning else "opening"]:
                if marker.end() > len(prompt):
                    yield is_reasoning, part
                is_reasoning = not is_reasoning
                part = ""
        yield is_reasoning, part + whole[position:]


_CHANNEL_HEADER = r"[^<]*(?:<\|constrain\|>[^<]*)?"
_FORMATS = (
    ReasoningFormat(  # gpt-oss. Only the channel `final` holds an answer.
        "<|channel|>analysis<|message|>",
        "<|channel|>final<|message|>",
        any_opening=rf"<\|channel\|>{_CHANNEL_HEADER}(?:<\|message\|>)?",
        any_closing=rf"<\|channel\|>final{_CHANNEL_HEADER}<\|message\|>",
        framing=r"<\|end\|>|<\|start\|>(?:assistant(?: to=[^<]*)?|\w*)",
    ),
    ReasoningFormat(  # Gemma 4.
        "<|channel>thought\n",
        "<channel|>",
        any_opening=r"<\|channel>\w*\n?",
        enabled_by=r"<\|think\|>",
    ),
    ReasoningFormat(  # Mistral.
        "[THINK]", "[/THINK]", enabled_by=r'\[THINK\]|"reasoning_effort": "(?!none)'
    ),
    ReasoningFormat("<mm:think>", "</mm:think>"),  # MiniMax-M3.
    ReasoningFormat(  # Kimi K3.
        "<|open|>think<|sep|>",
        "<|close|>think<|sep|>",
        framing=r"<\|(?:open|close)\|>[^<]*(?:<\|sep\|>)?",
        enabled_by=r"think<\|sep\|>\Z",
    ),
)


def find_format(template: str, probed: str) -> ReasoningFormat | None:
    """`probed` is the template's text for PROBE. Its source counts too, since many templates only
    remove reasoning, and never write it."""
    return next((one for one in _FORMATS if one.closing in template + probed), None)


def unknown_markers(template: str, probed: str, added_tokens: Iterable[str]) -> str:
    """For messages: how the template marks reasoning, if that is in no known way. Else empty."""
    if find_format(template, probed):
        return ""
    if between := re.search(f"{_THOUGHT}(.*){_ANSWER}", probed, re.DOTALL):
        return "" if THINK_CLOSE in between[1] else repr(between[1])
    if _THINK_TAG.search(template):
        return ""
    tokens = [one for one in added_tokens if _REASONING_TOKEN.fullmatch(one) and one in template]
    return " and ".join(map(repr, tokens))


def without_partial_marker(text: str) -> str:
    """An unfinished `text` without an end that could become a marker."""
    return _PARTIAL_MARKER.sub("", text)
