# SPDX-License-Identifier: Apache-2.0
"""The turn markers of each name that --chat-template takes.

Axolotl and LLaMA-Factory mean slightly different texts by the same name, so each has a table.
src/yeto/config/chat_templates.cc lists the names too.
"""

from dataclasses import dataclass, replace
from typing import Any, Literal


@dataclass(frozen=True)
class Format:
    """In its patterns, {text} is a message's content, and {bos} and {eos} are those tokens."""

    user: str
    header: str  # Stands before an answer, and is the generation prompt.
    answer: str = "{text}{eos}"
    system: str = "{text}"
    prefix: str = ""
    separator: str = ""  # Stands between two messages.
    suffix: str = ""  # Follows the last answer.
    default_system: str | None = None
    # "last": in the last message if that is the user's, and so never in training.
    system_in_user: Literal["", "first", "last"] = ""
    trimmed: tuple[str, ...] = ()  # The roles whose text loses its outer white space.
    tool_result: str = ""
    tools: Literal["", "qwen", "llama3"] = ""
    image: str = ""
    images_first: bool = False
    thinking: tuple[str, str] | None = None  # What opens and closes reasoning.
    drops_reasoning: bool = False
    preference_prompt: str = ""  # What Axolotl adds to the header in DPO and KTO.
    stop: str = ""  # The token that ends an answer, if that is not {eos}.
    stop_is_eos: bool = False  # It replaces the tokenizer's EOS token.


def _turns(start: str, stop: str, after: str = "", tool: str = "", **more: Any) -> Format:
    """A format whose turns differ only in the role, which is ROLE in `start`."""
    body = "{text}" + stop + after
    return Format(
        user=start.replace("ROLE", "user") + body,
        header=start.replace("ROLE", "assistant"),
        answer=body,
        system=start.replace("ROLE", "system") + body,
        tool_result=start.replace("ROLE", tool) + body if tool else "",
        stop=stop,
        **more,
    )


def _stop_as_eos(base: Format, **changes: Any) -> Format:
    return replace(base, stop_is_eos=True, **changes)


_SPEAKERS = ("user", "assistant")
_ALL_ROLES = ("system", "user", "assistant", "tool")
_THINK = ("<think>\n", "\n</think>\n\n")
_QWEN_IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"
_LLAMA3_START = "<|start_header_id|>ROLE<|end_header_id|>\n\n"

_CHATML = _turns("<|im_start|>ROLE\n", "<|im_end|>", "\n", tool="tool")
_QWEN = replace(
    _CHATML,
    tools="qwen",
    tool_result="<|im_start|>user\n<tool_response>\n{text}\n</tool_response><|im_end|>\n",
)
_QWEN25 = replace(
    _QWEN, default_system="You are Qwen, created by Alibaba Cloud. You are a helpful assistant."
)
_QWEN2_VL = replace(_QWEN, default_system="You are a helpful assistant.", image=_QWEN_IMAGE)
_QWEN3 = replace(_QWEN, thinking=_THINK)
_LLAMA4 = _turns(
    "<|header_start|>ROLE<|header_end|>\n\n", "<|eot|>", tool="ipython", prefix="{bos}"
)
_GEMMA = replace(
    _turns("<start_of_turn>ROLE\n", "<end_of_turn>", "\n", tool="tool", prefix="{bos}"),
    header="<start_of_turn>model\n",
    system="{text}\n\n",
    system_in_user="first",
)
_GEMMA4 = replace(
    _turns("<|turn>ROLE\n", "<turn|>", "\n", prefix="{bos}", trimmed=_ALL_ROLES),
    header="<|turn>model\n",
    image="<|image|>",
    preference_prompt="<|channel>thought\n<channel|>",
)
_PHI3 = _turns("<|ROLE|>\n", "<|end|>", "\n")
_DEEPSEEK3 = Format("<\uff5cUser\uff5c>{text}", "<\uff5cAssistant\uff5c>", prefix="{bos}")
_TEKKEN = Format(
    "[INST]{text}[/INST]", "", system="{text}\n\n", prefix="{bos}", system_in_user="first"
)
_MISTRAL = replace(_TEKKEN, user="[INST] {text}[/INST]", answer=" {text}{eos}")
_PIXTRAL = replace(_TEKKEN, image="[IMG]")
_COHERE = Format(
    user="<|START_OF_TURN_TOKEN|><|USER_TOKEN|>{text}<|END_OF_TURN_TOKEN|>",
    header="<|START_OF_TURN_TOKEN|><|CHATBOT_TOKEN|>",
    answer="{text}<|END_OF_TURN_TOKEN|>",
    system="<|START_OF_TURN_TOKEN|><|SYSTEM_TOKEN|>{text}<|END_OF_TURN_TOKEN|>",
    prefix="{bos}",
    trimmed=_SPEAKERS,
    stop="<|END_OF_TURN_TOKEN|>",
)
_VICUNA = Format(
    user="USER: {text}",
    header=" ASSISTANT:",
    default_system="A chat between a curious user and an artificial intelligence assistant. "
    "The assistant gives helpful, detailed, and polite answers to the user's questions.",
)

AXOLOTL = {
    "alpaca": Format(
        "### Instruction:\n{text}", "### Response:\n", prefix="{bos}", separator="\n\n"
    ),
    "aya": _COHERE,
    "chatml": _CHATML,
    "cohere": _COHERE,
    "deepseek_v2": replace(_DEEPSEEK3, system="{text}\n\n"),
    "deepseek_v3": replace(
        _DEEPSEEK3, answer="{text}<\uff5cend▁of▁sentence\uff5c>", drops_reasoning=True
    ),
    "exaone": replace(
        _turns("[|ROLE|]", "[|endofturn|]", "\n", default_system=""), user="[|user|]{text}\n"
    ),
    "falcon_h1": replace(_CHATML, prefix="{bos}"),
    "gemma": replace(_GEMMA, trimmed=_SPEAKERS),
    "gemma3": replace(_GEMMA, trimmed=_SPEAKERS, image="<start_of_image>"),
    "gemma3n": replace(_GEMMA, trimmed=_SPEAKERS),
    "gemma4": _GEMMA4,
    "gemma4_unified": _GEMMA4,
    "jamba": replace(
        _turns("<|bom|><|ROLE|> ", "<|eom|>", prefix="<|startoftext|>", default_system=""),
        header="<|bom|><|assistant|>",
        answer=" {text}<|eom|>",
    ),
    "llama3": _turns(_LLAMA3_START, "<|eot_id|>", tool="tool", prefix="{bos}", trimmed=_ALL_ROLES),
    "llama4": replace(_LLAMA4, trimmed=("system",), tool_result=""),
    "llava": Format(
        "USER: {text} ", "ASSISTANT:", " {text} ", "{text} ", image="<image>\n", images_first=True
    ),
    "mistral_v1": replace(_MISTRAL, user=" [INST] {text} [/INST]"),
    "mistral_v2v3": replace(_MISTRAL, system_in_user="last", trimmed=("assistant",)),
    "mistral_v3_tekken": replace(_TEKKEN, system_in_user="last"),
    "nemotron_h": replace(_CHATML, tool_result=""),
    "phi_3": replace(_PHI3, prefix="{bos}"),
    "phi_35": _PHI3,
    "pixtral": replace(_PIXTRAL, system_in_user="last"),
    "qwen2_vl": replace(_QWEN2_VL, tools="", tool_result=_CHATML.tool_result),
    "qwen3": replace(_QWEN3, preference_prompt="<think>\n\n"),
    "qwen3_5": replace(_QWEN3, preference_prompt="<think>\n\n", image=_QWEN_IMAGE),
    "qwen_25": _QWEN25,
}

# These names of Axolotl mean the tokenizer's own template, if that contains this text.
MODELS_OWN = {
    "gemma4": "<|turn>",
    "gemma4_unified": "<|turn>",
    "mistral_v7_tekken": "You are Mistral Small 3",
    "phi_4": "You are Phi, a language model",
}

LLAMA_FACTORY = {
    "alpaca": Format(
        user="### Instruction:\n{text}\n\n",
        header="### Response:\n",
        answer="{text}{eos}\n\n",
        default_system="Below is an instruction that describes a task. "
        "Write a response that appropriately completes the request.\n\n",
    ),
    "chatml": _stop_as_eos(_CHATML),
    "deepseek": Format("User: {text}\n\n", "Assistant:", system="{text}\n\n", prefix="{bos}"),
    "deepseek3": _DEEPSEEK3,
    "deepseekr1": replace(_DEEPSEEK3, thinking=_THINK),
    "default": Format(
        "Human: {text}{eos}\n", "Assistant:", "{text}{eos}\n", "System: {text}{eos}\n"
    ),
    "empty": Format("{text}", "", "{text}"),
    "falcon_h1": replace(_CHATML, prefix="{bos}"),
    "gemma": _stop_as_eos(_GEMMA),
    "gemma2": replace(_GEMMA, suffix="{eos}"),
    "gemma3": _stop_as_eos(_GEMMA, image="<start_of_image>"),
    "glm4": Format(
        user="<|user|>\n{text}",
        header="<|assistant|>",
        answer="\n{text}",
        system="<|system|>\n{text}",
        prefix="[gMASK]<sop>",
        suffix="{eos}",
    ),
    "gpt_oss": Format(
        user="<|start|>user<|message|>{text}<|end|>",
        header="<|start|>assistant",
        answer="{text}",
        system="<|start|>system<|message|>{text}<|end|>",
        suffix="{eos}",
        default_system="You are ChatGPT, a large language model trained by OpenAI.",
        thinking=(
            "<|channel|>analysis<|message|>",
            "<|end|><|start|>assistant<|channel|>final<|message|>",
        ),
    ),
    "llama2": Format(
        "{bos}[INST] {text} [/INST]",
        "",
        system="<<SYS>>\n{text}\n<</SYS>>\n\n",
        system_in_user="first",
    ),
    "llama3": _stop_as_eos(
        _turns(_LLAMA3_START, "<|eot_id|>", tool="ipython", prefix="{bos}", tools="llama3")
    ),
    "llama4": _stop_as_eos(_LLAMA4, tools="llama3"),
    "llava": replace(_VICUNA, image="<image>"),
    "ministral3": _PIXTRAL,
    "mistral": _MISTRAL,
    "mistral_small": replace(
        _PIXTRAL, system="[SYSTEM_PROMPT]{text}[/SYSTEM_PROMPT]", system_in_user=""
    ),
    "phi": _stop_as_eos(_PHI3),
    "phi4": _stop_as_eos(_turns("<|im_start|>ROLE<|im_sep|>", "<|im_end|>")),
    "phi4_mini": _stop_as_eos(_turns("<|ROLE|>", "<|end|>")),
    "pixtral": _PIXTRAL,
    "qwen": _stop_as_eos(_QWEN25),
    "qwen2_vl": _stop_as_eos(_QWEN2_VL),
    "qwen3": _stop_as_eos(_QWEN3),
    "qwen3_5": _stop_as_eos(_QWEN3, image=_QWEN_IMAGE, tools=""),
    "qwen3_5_nothink": _stop_as_eos(_QWEN, image=_QWEN_IMAGE, tools=""),
    "qwen3_nothink": _stop_as_eos(_QWEN),
    "qwen3_vl": _stop_as_eos(_QWEN3, image=_QWEN_IMAGE),
    "qwen3_vl_nothink": _stop_as_eos(_QWEN, image=_QWEN_IMAGE),
    "vicuna": _VICUNA,
    "yi": replace(_CHATML, tool_result=_CHATML.user),
    "zephyr": Format(
        user="<|user|>\n{text}{eos}",
        header="<|assistant|>\n",
        system="<|system|>\n{text}{eos}",
        default_system="You are Zephyr, a helpful assistant.",
    ),
}
