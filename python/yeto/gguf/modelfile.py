# SPDX-License-Identifier: Apache-2.0
"""Writes Ollama's Modelfile.

Ollama does not run the Jinja template of a GGUF file. It takes a similar one from its own list, or
none. So the layout of the trained template becomes a Go template.
"""

import json
from collections.abc import Mapping

from yeto.gguf.chat import renders_calls
from yeto.gguf.layout import Layout, Prober
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.text._template_jinja import SKELETONS

_DEFAULT_CONTEXT = 4096  # Ollama's, with less than 24 GB of GPU memory.

# Lines with @ and the expressions in «» run here; the rest is the Go template.
_SKELETON = r"""
@ macro declarations()
{{- range .Tools }}«begin("tool")»
  {{- $function := print `{"name":` (json .Function.Name) `,"description":` (json .Function.Description) }}
  {{- $schema := .Function.Parameters }}
  {{- $parameters := print `{"type":"object","properties":` $schema.Properties.String }}
  {{- with $schema.Required }}{{ $parameters = print $parameters `,"required":` (json .) }}{{ end }}
  {{- with $schema.Defs }}{{ $parameters = print $parameters `,"$defs":` (json .) }}{{ end }}
  {{- template "«"indented" if tools.indent else "json"»" (print `{"type":"function","function":` $function `,"parameters":` $parameters "}}}") }}
{{- end }}
@ endmacro
@ macro json_writer(name, indent)
{{- define "«name»" }}
  {{- /* Rewrites Go's JSON as Python's: with white space, and without escapes for HTML. */}}
  {{- $text := print . " " }}{{ $from := 0 }}{{ $quoted := false }}{{ $escape := "" }}
@   if indent
  {{- $line := "\n" }}{{ $opened := false }}
@   endif
  {{- range $to := len $text }}
    {{- $byte := slice $text $from $to }}{{ $from = $to }}
    {{- if $escape }}
      {{- $escape = print $escape $byte }}
      {{- if or (eq (len $escape) 6) (ne (slice $escape 1 2) "u") }}
        {{- if eq $escape `\u003c` }}<{{ else if eq $escape `\u003e` }}>
        {{- else if eq $escape `\u0026` }}&{{ else }}{{ $escape }}{{ end }}
        {{- $escape = "" }}
      {{- end }}
    {{- else if eq $byte `\` }}{{ $escape = $byte }}
    {{- else if $quoted }}{{ $byte }}{{ $quoted = ne $byte `"` }}
    {{- else }}
@   if indent
      {{- if eq $byte "}" "]" }}
        {{- if not $opened }}{{ $line = print "\n" (slice $line «indent + 1») }}{{ $line }}{{ end }}
      {{- else if $opened }}{{ $line = print $line «quote(" " * indent)» }}{{ $line }}{{ end }}
      {{- $opened = eq $byte "{" "[" }}
@   endif
      {{- $byte }}{{ $quoted = eq $byte `"` }}
      {{- if eq $byte ":" }}{{ " " }}{{ else if eq $byte "," }}{{ «"$line" if indent else '" "'» }}{{ end }}
    {{- end }}
  {{- end }}
{{- end }}
@ endmacro
{{- define "between" }}
@ for pair, text in separators.items()
  {{- «"if" if loop.first else "else if"» eq . "«pair | join(" ")»" }}{{ «quote(text)» }}
@ endfor
  {{- else }}{{ "\n\n" }}{{ end }}
{{- end }}
{{- $last := "start" }}{{ $system := "system" }}{{ $asked := false }}
@ if tools
«json_writer("json", none) | trim»
@   if tools.indent
«json_writer("indented", tools.indent) | trim»
@   endif
{{- if .Tools }}{{ $last = "start+tools" }}{{ $system = "system+tools" }}{{ end }}
@   if tools.before_system
«declarations() | trim»
@   endif
@ endif
{{- if .System }}{{ template "between" (print $last " " $system) }}{{ $last = $system }}{{ .System }}{{ end }}
@ if tools and not tools.before_system
«declarations() | trim»
@ endif
{{- range .Messages }}
  {{- if eq .Role "user" }}«begin("user")»{{ .Content }}{{ $asked = true }}
  {{- else if and (not $asked) (ne .Role "system") }}«begin("user")»{{ $asked = true }}{{ end }}
@ if tools
  {{- if .ToolCalls }}
    {{- /* Ollama looks for this text in the model's output. */}}{{ if false }}«tag»{{ end }}
@   if not tools.drops_text
    {{- if .Content }}«begin("answer")»{{ .Content }}{{ end }}
@   endif
    {{- range .ToolCalls }}«begin("name")»{{ .Function.Name }}«begin("arguments")»
      {{- template "json" .Function.Arguments.String }}
    {{- end }}
  {{- else if eq .Role "tool" }}«begin("result")»
    {{- «'template "json" (json .Content)' if tools.quotes_results else ".Content"» }}
@ endif
  {{- «"else if" if tools else "if"» eq .Role "assistant" }}«begin("answer")»{{ .Content }}{{ end }}
{{- end }}
{{- template "between" (print $last " end") }}"""  # noqa: E501


def _go_string(text: str) -> str:
    """Ollama's parser drops characters that are not printable."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in quoted)


def _begin(kind: str) -> str:
    """Go's actions that write the separator before a part of this kind."""
    return '{{ template "between" (print $last " KIND") }}{{ $last = "KIND" }}'.replace(
        "KIND", kind
    )


def _call_tag(layout: Layout) -> str:
    """The text after which Ollama looks for a tool's name and a JSON object. Empty if there is
    none."""
    tag, brace, _ = layout.call_opening.partition("{")
    return tag.strip() or (brace and '{"name"')


def _go_template(layout: Layout) -> str:
    text = SKELETONS.from_string(_SKELETON).render(
        separators=layout.separators,
        tools=layout.tools,
        tag=layout.tools and _call_tag(layout),
        quote=_go_string,
        begin=_begin,
    )
    return text.strip()


def _template(chat: ChatTokenizer, bos: str) -> tuple[str | None, list[str]]:
    if not chat.has_template:
        return "{{ .Prompt }}", []
    prober = Prober(chat, bos)
    layout = prober.plain_layout()
    if layout is None:
        return None, [
            "the chat template cannot be translated for Ollama: add a TEMPLATE to the Modelfile, "
            "or use llama-server"
        ]
    notes = [
        f"in Ollama, conversations of several turns {kind} a system message are formatted "
        "differently than in training; llama-server runs the template itself"
        for kind in ("without", "with")
        if not prober.fits_several_turns(layout, system=kind == "with")
    ]
    if not renders_calls(chat):
        return _go_template(layout), notes
    with_tools = prober.with_tools(layout)
    if with_tools is None or not _call_tag(with_tools):
        notes.append(
            "tool calls will not work in Ollama: this chat template's format for them cannot be "
            "translated for the Modelfile; use another server"
        )
        return _go_template(layout), notes
    notes.append(
        "Ollama sorts parameters and arguments by name, and drops schema keywords such as default "
        "and additionalProperties; for tools where that matters, its prompts differ from training"
    )
    return _go_template(with_tools), notes


def modelfile(
    model: str, chat: ChatTokenizer, bos: str, generation: Mapping[str, object], seq_len: int = 0
) -> tuple[str, list[str]]:
    """The file's text, and notes on what it cannot express.

    `model` is the name of the GGUF file beside it, `bos` the text of the token that Ollama adds by
    itself, `generation` the content of generation_config.json, and `seq_len` that of training."""
    lines = [f"FROM ./{model}"]
    template, notes = _template(chat, bos)
    if template:
        lines.append(f'TEMPLATE """{template}"""')
    for text in filter(None, map(chat.tokenizer.text_of, chat.stop_ids)):
        lines.append(f'PARAMETER stop "{text}"')
    if seq_len > _DEFAULT_CONTEXT:  # Ollama silently drops the messages that do not fit.
        lines.append(f"PARAMETER num_ctx {seq_len}")
    # Ollama's own default is 1.1, which changes even greedy answers.
    lines.append(f"PARAMETER repeat_penalty {generation.get('repetition_penalty') or 1}")
    for name in ("temperature", "top_p", "top_k", "min_p"):
        if generation.get(name) is not None:
            lines.append(f"PARAMETER {name} {generation[name]}")
    return "\n".join(lines) + "\n", notes
