# SPDX-License-Identifier: Apache-2.0
"""Writes the chat template of a `Format`, with only the branches that the format needs.

LLaMA-Factory tokenizes the parts of a conversation separately. Its templates therefore print the
variable `turn_mark` before and after each answer, and `part_mark` between other parts. Only
training sets them.
"""

import re
from functools import cache

from jinja2 import Environment, StrictUndefined

from yeto.text._template_formats import Format
from yeto.text.render import to_json

# For templates that write templates, so its delimiters are neither Jinja's usual ones nor Go's.
SKELETONS = Environment(
    block_start_string="<%",
    block_end_string="%>",
    variable_start_string="«",
    variable_end_string="»",
    comment_start_string="<#",
    comment_end_string="#>",
    line_statement_prefix="@",
    undefined=StrictUndefined,
)

# The instructions that these model families were trained with.
_TOOL_PROMPTS = {
    "qwen": "# Tools\n\nYou may call one or more functions to assist with the user query.\n\n"
    "You are provided with function signatures within <tools></tools> XML tags:\n"
    "<tools>{text}\n</tools>\n\nFor each function call, return a json object with function name "
    "and arguments within <tool_call></tool_call> XML tags:\n<tool_call>\n"
    '{"name": <function-name>, "arguments": <args-json-object>}\n</tool_call>',
    "llama3": "Cutting Knowledge Date: December 2023\nToday Date: {date}\n\nYou have access to "
    "the following functions. To call a function, please respond with JSON for a function call. "
    'Respond in the format {"name": function name, "parameters": dictionary of argument name and '
    "its value}. Do not use variables.\n\n{text}",
}

# A template for templates. Lines with @ and the expressions in «» run here; the rest is the output.
_SKELETON = r"""{#- The chat format «name», written by Yeto. -#}
{%- macro text_of(message) -%}
  {%- set trims = message.role in «quote(format.trimmed)» -%}
  {%- if message.content is string -%}
    {{- (message.content | trim) if trims else message.content -}}
  {%- elif message.content -%}
@ if format.images_first
    {%- for part in message.content if part.type in ["image", "image_url"] -%}
      {{- «quote(format.image)» -}}
    {%- endfor -%}
    {%- for part in message.content if part.type == "text" -%}
      {{- part.text ~ ("" if loop.last else " ") -}}
    {%- endfor -%}
@ else
    {%- for part in message.content -%}
      {%- if part.type == "text" -%}
        {{- (part.text | trim) if trims else part.text -}}
@ if format.image
      {%- elif part.type in ["image", "image_url"] -%}
        {{- «quote(format.image)» -}}
      {%- else -%}
        {{- raise_exception("«name» cannot render " ~ part.type) -}}
@ else
      {%- else -%}
        {{- raise_exception("«name» cannot render images or other media") -}}
@ endif
      {%- endif -%}
    {%- endfor -%}
@ endif
  {%- endif -%}
{%- endmacro -%}
@ if format.tools
{%- macro tool_list() -%}
  {%- for tool in tools -%}
@   if format.tools == "qwen"
    {{- "\n" ~ (tool | tojson) -}}
@   else
    {{- (tool | tojson(indent=4)) ~ "\n\n" -}}
@   endif
  {%- endfor -%}
{%- endmacro -%}
{%- macro calls_of(message) -%}
  {%- for call in message.tool_calls -%}
    {%- set name = call.function.name | tojson -%}
    {%- set given = call.function.arguments -%}
    {%- set arguments = given if given is string else (given | tojson) -%}
@   if format.tools == "qwen"
    {{- '<tool_call>\n{"name": ' ~ name ~ ', "arguments": ' ~ arguments ~ '}\n</tool_call>' -}}
    {{- "" if loop.last else "\n" -}}
@   else
    {{- ", " if not loop.first else ("" if loop.last else "[") -}}
    {{- '{"name": ' ~ name ~ ', "parameters": ' ~ arguments ~ '}' -}}
    {{- "]" if loop.last and not loop.first else "" -}}
@   endif
  {%- endfor -%}
{%- endmacro -%}
@ endif
@ if llama_factory
{%- set part_mark = part_mark | default("") -%}
{%- set turn_mark = turn_mark | default("") -%}
@ endif
{%- set has_system = messages[0].role == "system" -%}
{%- set turns = messages[1:] if has_system else messages -%}
{%- set default_system = default_system | default(«quote(format.default_system or "")») -%}
{%- set system = text_of(messages[0]) if has_system else default_system -%}
@ if llama_factory
{%- set system = system if system else default_system -%}
@ endif
{%- if tools -%}
@ if format.tools == "qwen"
  {%- set system = system ~ "\n\n"«"" if llama_factory else ' if has_system or system else ""'» -%}
@ endif
@ if format.tools
  {%- set system = system ~ «fill(tool_prompts[format.tools], "tool_list()")» -%}
@ else
  {{- raise_exception("«name» cannot render tools; use the model's own template") -}}
@ endif
{%- endif -%}
@ if format.default_system == ""
{%- set system = «fill(format.system, "system")» -%}
@ else
{%- if system«"" if llama_factory else " or has_system"» -%}
  {%- set system = «fill(format.system + format.separator, "system")» -%}
{%- endif -%}
@ endif
@ if format.thinking
{%- set opening = «quote(format.thinking[0])» -%}
{%- set closing = «quote(format.thinking[1])» -%}
{%- set thinks = enable_thinking if enable_thinking is defined else true -%}
@   if llama_factory
{%- set preserves = preserve_thinking | default(«quote(not last_only)») -%}
@   else
{%- set offset = 1 if has_system else 0 -%}
{%- set last_turn = (real_last_index | default((messages | length) - 1)) - offset -%}
{%- set question = namespace(index=-1) -%}
{%- for message in turns -%}
  {%- if message.role == "user" and not text_of(message).startswith("<tool_response>") -%}
    {%- set question.index = loop.index0 -%}
  {%- endif -%}
{%- endfor -%}
@   endif
@ endif
@ if format.prefix
{{- «fill(format.prefix + "{part}")» -}}
@ endif
@ if not format.system_in_user
{{- «fill("{text}{part}", "system")» -}}
@ endif
{%- for message in turns -%}
  {%- set text = text_of(message) -%}
@ if format.separator
  {{- "" if loop.first else «quote(format.separator)» -}}
@ endif
  {%- if message.role == "user" -%}
@ if format.system_in_user
    {%- set text = (system ~ text) if loop.«format.system_in_user» else text -%}
@ endif
    {{- «fill(format.user)» -}}
  {%- elif message.role == "assistant" -%}
    {{- «fill(format.header)» -}}
@ if format.thinking and llama_factory
    {%- set shows = preserves or loop.last -%}
    {%- if thinks is false or not shows -%}
      {%- if opening in text and closing in text.split(opening, 1)[1] -%}
        {%- set rest = text.split(opening, 1)[1].split(closing, 1)[1] -%}
        {%- set text = text.split(opening)[0] ~ rest -%}
      {%- endif -%}
      {%- set text = text.lstrip("\n") -%}
    {%- endif -%}
    {%- if shows and opening.strip() not in text and closing.strip() not in text -%}
      {{- (turn_mark if thinks else part_mark) ~ opening ~ closing -}}
      {{- part_mark if thinks else turn_mark -}}
    {%- else -%}
      {{- turn_mark -}}
    {%- endif -%}
@ elif llama_factory
    {{- turn_mark -}}
@ elif format.drops_reasoning
    {%- set text = text.split("</think>")[-1] -%}
@ elif format.thinking
    {%- set thought = message.reasoning_content if message.reasoning_content is string else "" -%}
    {%- if not thought and closing.strip() in text -%}
      {%- set parts = text.split(closing.strip()) -%}
      {%- set thought = parts[0].split(opening.strip())[-1].strip("\n") -%}
      {%- set text = parts[-1].lstrip("\n") -%}
    {%- endif -%}
    {%- if loop.index0 > question.index and (thought or loop.index0 == last_turn) -%}
      {{- opening ~ thought.strip("\n") ~ closing -}}
      {%- set text = text.lstrip("\n") -%}
    {%- endif -%}
@ endif
    {%- if message.tool_calls -%}
@ if not format.tools
      {{- raise_exception("«name» cannot render tool calls; use the model's own template") -}}
@ elif llama_factory
      {%- set text = text ~ calls_of(message) -%}
@ else
      {%- set text = text ~ ("\n" if text else "") ~ calls_of(message) -%}
@ endif
    {%- endif -%}
    {{- «fill(format.answer + "{turn}")» -}}
@ if format.suffix
    {{- («fill(format.suffix)») if loop.last else "" -}}
@ endif
@ if not format.system_in_user
  {%- elif message.role == "system" -%}
    {{- «fill(format.system)» -}}
@ endif
@ if format.tools == "qwen"
@   set before, after = format.tool_result.split("{text}")
  {%- elif message.role == "tool" -%}
    {%- set is_first = loop.first or turns[loop.index0 - 1].role != "tool" -%}
    {%- set is_last = loop.last or turns[loop.index0 + 1].role != "tool" -%}
    {{- «quote(before)» if is_first else "\n</tool_response>\n<tool_response>\n" -}}
    {{- text ~ («quote(after)» if is_last else "") -}}
@ elif format.tool_result
  {%- elif message.role == "tool" -%}
    {{- «fill(format.tool_result)» -}}
@ endif
  {%- else -%}
    {{- raise_exception("«name» cannot render a " ~ message.role ~ " message here") -}}
  {%- endif -%}
{%- endfor -%}
{%- if add_generation_prompt -%}
  {{- «fill(format.separator + format.header)» -}}
@ if format.thinking
  {{- (opening ~ closing) if thinks is false else «quote(format.preference_prompt)» -}}
@ elif format.preference_prompt
  {{- «quote(format.preference_prompt)» -}}
@ endif
{%- endif -%}
"""


@cache
def write_template(name: str, format: Format, llama_factory: bool, last_only: bool) -> str:
    """With `last_only`, LLaMA-Factory's templates hide the reasoning of earlier turns."""
    variables = {
        "{bos}": '(bos_token or "")',
        "{eos}": "eos_token",
        "{date}": 'strftime_now("%d %b %Y")',
        "{part}": "part_mark" if llama_factory else "",
        "{turn}": "turn_mark" if llama_factory else "",
    }

    def fill(pattern: str, text: str = "text") -> str:
        """A Jinja expression for a pattern, with the expression `text` as its content."""
        pattern = re.sub(r"\{[be]os\}", r"{part}\g<0>{part}", pattern)
        known = variables | {"{text}": text}
        terms = [known.get(one, to_json(one)) for one in re.split(r"(\{\w+\})", pattern) if one]
        return " ~ ".join(filter(None, terms)) or '""'

    return SKELETONS.from_string(_SKELETON).render(
        name=name,
        format=format,
        llama_factory=llama_factory,
        last_only=last_only,
        tool_prompts=_TOOL_PROMPTS,
        fill=fill,
        quote=to_json,
    )
