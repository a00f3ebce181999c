# SPDX-License-Identifier: Apache-2.0
"""What a server must know about the trained chat template."""

from itertools import cycle

from yeto.errors import YetoError
from yeto.rl.prompts.chat import ChatTokenizer, Tools
from yeto.rl.samples import Message

_PARAMETERS = {
    "type": "object",
    "properties": {"city": {"type": "string", "description": "Its name."}},
    "required": ["city"],
}
_FUNCTION = {"name": "get_weather", "description": "Today's weather.", "parameters": _PARAMETERS}
TOOLS = [{"type": "function", "function": _FUNCTION}]
CALL = {"name": "get_weather", "arguments": '{"city": "Zürich"}'}
# A question, a call and its result, in the form of the OpenAI API.
TOOL_ROUND: list[Message] = [
    {"role": "user", "content": "Do I need a coat?"},
    {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"id": "call00001", "type": "function", "function": CALL}],
    },
    {"role": "tool", "tool_call_id": "call00001", "content": "It is < 5 °C."},
]


def conversation(*turns: str, system: str | None = None) -> list[Message]:
    """The user has the first turn."""
    messages: list[Message] = [{"role": "system", "content": system}] if system else []
    roles = cycle(("user", "assistant"))
    return messages + [{"role": next(roles), "content": text} for text in turns]


def takes_system(chat: ChatTokenizer, tools: Tools = None) -> bool:
    try:
        return "YetoSystem" in chat.render(conversation("Hi", system="YetoSystem"), tools)
    except YetoError:
        return False


def renders_calls(chat: ChatTokenizer) -> bool:
    try:
        return CALL["name"] in chat.render(TOOL_ROUND, TOOLS).partition("coat?")[2]
    except YetoError:
        return False


def stop_id(chat: ChatTokenizer) -> int | None:
    """The token that ends a trained answer. In some templates it begins the next turn."""
    if chat.has_template:
        for turns in (("Hi", "YetoAnswer"), ("Hi", "YetoAnswer", "Bye")):
            text = chat.render(conversation(*turns), add_generation_prompt=False)
            for token in chat.encode(text.partition("YetoAnswer")[2]):
                if token in chat.stop_ids:
                    return token
    return chat.tokenizer.end_id


def template_kwargs(chat: ChatTokenizer) -> dict[str, bool]:
    """llama-server always sets enable_thinking, so it must be told the template's default."""
    if not chat.has_template:
        return {}
    messages = conversation("Hi")
    choices = [{"enable_thinking": value} for value in (True, False)]
    default = chat.render(messages)
    matches = [one for one in choices if chat.render(messages, arguments=one) == default]
    return matches[0] if len(matches) == 1 else {}
