# SPDX-License-Identifier: Apache-2.0
"""Fits a chat template to a data set. The result of a run has the fitted template.

Thinking is on by default only if the data has reasoning. For conversations of several turns, the
template is also changed so that each prompt begins with the one before it and its answer, because
one example can then train all turns. Made-up conversations show which changes help. Where none
does, `_examples.py` still gives each turn the tokens of a server, but needs more examples.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, NamedTuple

from yeto.text._call_format import DEFAULT_LINES, quote
from yeto.text.conversation import THINK_CLOSE, THINK_OPEN, Message, RowRefused
from yeto.text.dialect import find_dialect
from yeto.text.render import Renderer
from yeto.text.selftest import TALKS, TOOLS, TWO_ROUNDS
from yeto.text.tokenizer import TextTokenizer
from yeto.text.tokens import tokenize

# What src/yeto/data/build/template_fit_json.cc says about a data set: it has answers with
# reasoning, it has answers without, and earlier turns are to stay as they were generated.
REASONING, PLAIN, KEEP = "reasoning", "plain", "keep"

_THINKING_SWITCHES = ("enable_thinking", "thinking")
# Delivered templates are recognized by these two names, so they never change.
_MARK, _KEEPS = "{#yeto:fit#}", "keep_earlier_turns"
# Conditions by which templates treat the latest turns differently from earlier ones.
_IS_RECENT = re.compile(r"loop\.index0 (?:>=? \w+\.\w+|== last_\w+)|loop\.last(?= or (?!.*role))")
_IS_EARLIER = re.compile(r"loop\.index0 <=? \w+\.\w+")
_HAS_REASONING = re.compile(r"(?<=\) and )reasoning_content(?= -?%\})")
_CHANGED_CONDITION = re.compile(rf"\((?:{_KEEPS} or|not {_KEEPS} and) ([^()]*)\)")
_ADDED_TEXT = re.compile(rf"\{{% set \w+ [^%\n]*%\}}{_MARK}\n|\{{%- endset %\}}{_MARK}(?s:.*)")
_PROMPT_PARTS = re.compile(r"\s+|<[^<>]*>|[^\s<]+|<")
_SESSION = [*TWO_ROUNDS, *TALKS["two turns"][2:]]
_SESSION[1] = _SESSION[1] | {"content": " Wait."}  # Some templates strip only earlier turns.
_PROBES = ((TALKS["two turns"], None), (_SESSION, TOOLS))


class _Turn(NamedTuple):
    """Three renderings around one answer of a made-up conversation."""

    history: str
    prompt: str  # The history with the generation prompt.
    answered: str


def is_fitted(source: str) -> bool:
    return _MARK in source


def unfitted(source: str) -> str:
    """The template as it was before `fitted`."""
    if not is_fitted(source):
        return source
    return _CHANGED_CONDITION.sub(r"\1", _ADDED_TEXT.sub("", source))


def fitted(
    source: str, tokenizer: TextTokenizer, arguments: Mapping[str, Any], fit: Collection[str]
) -> str:
    """The template for data that `fit` describes. It replaces the changes for other data.
    `arguments` are those of --template-arg, which stay in force."""
    if not fit:
        return source
    renderer = Renderer(unfitted(source), {**tokenizer.named, **arguments})
    renderer = _with_thinking(renderer, REASONING in fit)
    if KEEP in fit:
        renderer = _keeping_turns(renderer, fit)
        renderer = _with_shorter_prompt(renderer, tokenizer, fit)
    return renderer.source


def depends_on_data(source: str, tokenizer: TextTokenizer, arguments: Mapping[str, Any]) -> bool:
    """False if `fitted` never changes the template, so that nobody has to look at the data."""
    renderer = Renderer(source, {**tokenizer.named, **arguments})
    if "think" in source or is_fitted(source):
        return True
    conversations = _render_probes(renderer, (REASONING, PLAIN))
    return bool(_breaks(conversations) or _prompt_cuts(conversations, tokenizer))


def _with_thinking(renderer: Renderer, thinks: bool) -> Renderer:
    for name in sorted(renderer.unset_variables().intersection(_THINKING_SWITCHES)):
        if _first_prompt(renderer.with_variables({name: thinks})) != _first_prompt(renderer):
            return _with_default(renderer, name, thinks)
    return renderer


def _keeping_turns(renderer: Renderer, fit: Collection[str]) -> Renderer:
    """The least changed form of the template that has the fewest breaks."""
    best, fewest = renderer, _breaks(_render_probes(renderer, fit))
    for candidate in _keeping_candidates(renderer) if fewest else ():
        rendered = _render_probes(candidate, fit)
        if _context(candidate) == _context(renderer) and rendered and _breaks(rendered) < fewest:
            best, fewest = candidate, _breaks(rendered)
        if not fewest:
            break
    return best


def _keeping_candidates(renderer: Renderer) -> Iterator[Renderer]:
    """The template's own switches come first, and then changes to its conditions."""
    for switch in renderer.thinking_switches():
        ((name, value),) = switch.items()
        if name not in _THINKING_SWITCHES:
            yield _with_default(renderer, name, value)
    source = _IS_RECENT.sub(rf"({_KEEPS} or \g<0>)", renderer.source)
    source = _IS_EARLIER.sub(rf"(not {_KEEPS} and \g<0>)", source)
    for changed in dict.fromkeys([source, _HAS_REASONING.sub(rf"({_KEEPS} or \g<0>)", source)]):
        if changed != renderer.source:
            yield _with_default(renderer, _KEEPS, True, changed)


def _with_shorter_prompt(
    renderer: Renderer, tokenizer: TextTokenizer, fit: Collection[str]
) -> Renderer:
    """Removes the end of the generation prompt if a finished turn lacks its tokens. The model
    then generates what the turn has in that place."""
    before = _render_probes(renderer, fit)
    cuts = _prompt_cuts(before, tokenizer)
    if not cuts:
        return renderer
    ending = "{%- endset %}" + _MARK + "\n{%- if not add_generation_prompt %}{{- yeto_text }}"
    for prompt, length in cuts.items():
        ending += (
            f"\n{{%- elif yeto_text.endswith({quote(prompt[:length])} ~ {quote(prompt[length:])})"
            f" %}}{{{{- yeto_text[:{length - len(prompt)}] }}}}"
        )
    ending += "\n{%- else %}{{- yeto_text }}{%- endif %}"
    source = _with_line(renderer.source, "{% set yeto_text %}") + ending
    shorter = Renderer(source, renderer.variables)
    answered = (
        [turn.answered for turns in one for turn in turns]
        for one in (before, _render_probes(shorter, fit))
    )
    return shorter if next(answered) == next(answered) else renderer


def _prompt_cuts(conversations: list[list[_Turn]], tokenizer: TextTokenizer) -> dict[str, int]:
    """For each generation prompt that is too long, how many of its characters can stay."""

    def ids(text: str) -> list[int]:
        return list(tokenize(tokenizer.backend, text, ()).ids)

    cuts: dict[str, int] = {}
    for history, prompt, answered in (turn for turns in conversations for turn in turns):
        if not (prompt.startswith(history) and answered.startswith(history)):
            continue
        prompt, turn = prompt[len(history) :], ids(answered[len(history) :])
        lengths = [0, *(part.end() for part in _PROMPT_PARTS.finditer(prompt))]
        length = max(n for n in lengths if turn[: len(head := ids(prompt[:n]))] == head)
        if length < cuts.get(prompt, len(prompt)):
            cuts[prompt] = length
    return cuts


def _with_default(renderer: Renderer, name: str, value: bool, source: str = "") -> Renderer:
    statement = f"{{% set {name} = {name} | default({str(value).lower()}) %}}"
    return Renderer(_with_line(source or renderer.source, statement), renderer.variables)


def _with_line(source: str, statement: str) -> str:
    defaults = DEFAULT_LINES.match(source)
    place = defaults.end() if defaults else 0
    return f"{source[:place]}{statement}{_MARK}\n{source[place:]}"


# -- made-up conversations -----------------------------------------------------------------------


def _first_prompt(renderer: Renderer) -> str:
    return renderer.try_text(TALKS["one turn"][:1], generation_prompt=True)


def _context(renderer: Renderer) -> list[str]:
    """How the template writes what is not an answer: the first prompt, and the results of calls."""
    texts = [_first_prompt(renderer)]
    for messages in (TALKS["two tools at once"][:-1], TALKS["null content"][:-1]):
        with suppress(RowRefused):
            sent = find_dialect(renderer).messages(messages)
            texts.append(renderer.text(sent[:1], TOOLS, generation_prompt=True))
            prompt = renderer.text(sent, TOOLS, generation_prompt=True)
            texts.append(prompt.rpartition(messages[2]["content"])[2])
    return texts


def _breaks(conversations: list[list[_Turn]]) -> int:
    """How often a rendering is not the beginning of the next one."""
    return sum(
        not later.startswith(earlier)
        for turns in conversations
        for earlier, later in pairwise(text for turn in turns for text in turn[1:])
    )


def _render_probes(renderer: Renderer, fit: Collection[str]) -> list[list[_Turn]]:
    """The turns of each made-up conversation that the template accepts."""
    dialect = find_dialect(renderer)
    conversations = []
    for messages, tools in _PROBES:
        forms = [messages] if PLAIN in fit else []
        if REASONING in fit:
            forms.append([_with_reasoning(one, bool(dialect.reasoning)) for one in messages])
        for form in map(dialect.messages, forms):
            with suppress(RowRefused):
                conversations.append(_render_turns(renderer, form, tools))
    return conversations


def _render_turns(renderer: Renderer, messages: list[Message], tools: Any) -> list[_Turn]:
    return [
        _Turn(
            renderer.text(messages[:index], tools),
            renderer.text(messages[:index], tools, generation_prompt=True),
            renderer.text(messages[: index + 1], tools),
        )
        for index, message in enumerate(messages)
        if message["role"] == "assistant"
    ]


def _with_reasoning(message: Message, has_field: bool) -> Message:
    if message["role"] != "assistant":
        return message
    if has_field:  # Some templates take no text beside both a call and reasoning.
        message = message | {"content": ""} if "tool_calls" in message else message
        return message | {"reasoning_content": "Let me see."}
    block = f"{THINK_OPEN}\nLet me see.\n{THINK_CLOSE}\n\n"
    return message | {"content": block + message["content"]}
