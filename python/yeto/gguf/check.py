# SPDX-License-Identifier: Apache-2.0
"""Compares the GGUF model in llama-server with the trained one: token IDs, stopping and answers."""

import json
from datetime import datetime
from itertools import takewhile, zip_longest
from os.path import commonprefix
from pathlib import Path

from yeto.errors import YetoError, first_line
from yeto.gguf import images
from yeto.gguf.chat import (
    CALL,
    TOOL_ROUND,
    TOOLS,
    conversation,
    renders_calls,
    stop_id,
    takes_system,
)
from yeto.gguf.convert import is_low_bit
from yeto.gguf.report import Agreement, Check, Report
from yeto.gguf.request import Request
from yeto.gguf.server import Answer, Server, serve
from yeto.gguf.tools import ToolError
from yeto.host import host_bytes
from yeto.rl.prompts.chat import ChatTokenizer, Tools
from yeto.rl.samples import Message
from yeto.text.tokenizer import open_tokenizer, optional_json

_ANSWER_TOKENS = 16
# In nats per token. docs/benchmarks/training.md has the values of correct conversions.
_KL_NEGLIGIBLE = 1e-3
_KL_LIMIT = 0.05
_KL_LIMIT_LOW_BIT = 1.0
_BYTES_PER_PARAMETER = 5  # Float32, and a quarter more while the model loads.


def check_model(request: Request, report: Report) -> Check:
    """Runs the report's server command, and adds to its notes. Raises E_MODEL on a difference."""
    from yeto.tasks.causal_lm.compare import PROMPTS

    chat = _trained_tokenizer(request)
    stop = stop_id(chat)
    stop_text = None if stop is None else chat.tokenizer.text_of(stop)
    try:
        with serve(report.server_command) as server:
            prompts = []
            for index, text in enumerate(PROMPTS[: request.prompts]):
                trained, served = _prompt_ids(chat, server, text.strip(), long=index % 2 == 1)
                if problem := _difference(chat, trained, served):
                    hint = (
                        "measure the effect with yeto eval --url, or serve it with another program"
                    )
                    raise _failure(request, f"llama.cpp gives a prompt {problem}", hint)
                prompts.append(trained)
            if stop is not None and not server.stops_at(stop, prompts[0]):
                hint = f"give llama-server --override-kv tokenizer.ggml.eos_token_id=int:{stop}"
                raise _failure(request, f"llama.cpp does not stop at {stop_text}", hint)
            answers = [server.answer(prompt, _ANSWER_TOKENS, chat.stop_ids) for prompt in prompts]
            has_calls = renders_calls(chat)
            problem = _tool_call_problem(chat, server) if has_calls else None
            image = None
            if report.projector:
                image = images.compare_prompt(request, chat, server, report.notes)
    except ToolError as error:
        hint = "use a llama-server that is as new as the converter"
        raise _failure(request, f"llama-server cannot run it: {error}", hint) from None
    agreement = _compare_answers(request, answers, report.notes)
    if image and image.differs():
        problem = f"an image prompt has {image.served} tokens, and {image.trained} in training"
    if problem:
        hint = "update llama.cpp or use another server; for text alone, pass --gguf-check 0"
        raise _failure(request, f"in llama.cpp {problem}", hint)
    return Check(len(prompts), stop_text, agreement, has_calls or None, image)


def _failure(request: Request, problem: str, hint: str) -> YetoError:
    what = f"the GGUF file was written, but {problem}"
    hint += f"; the merged model in {request.merged} is complete"
    return YetoError("E_MODEL", what, str(request.model), hint)


def _trained_tokenizer(request: Request) -> ChatTokenizer:
    """The source's own, if it has one. Only the merged template is sure to have the arguments of
    training as its defaults."""
    if not Path(request.source, "tokenizer.json").is_file():
        return ChatTokenizer(request.merged)
    return ChatTokenizer(request.source, open_tokenizer(request.merged).template)


def _prompt_ids(
    chat: ChatTokenizer, server: Server, text: str, long: bool
) -> tuple[list[int], list[int]]:
    """As in training, and as served. A long prompt has a system message and an earlier turn."""
    if not chat.has_template:
        return chat.encode_plain(text), server.tokenize(text)
    messages = conversation(text)
    if long:
        system = "Be brief." if takes_system(chat) else None
        messages = conversation("It's 1234.5 km to Zürich?", "Yes.", text, system=system)
    return _chat_ids(chat, server, messages)


def _chat_ids(
    chat: ChatTokenizer, server: Server, messages: list[Message], tools: Tools = None
) -> tuple[list[int], list[int]]:
    now = datetime.now()  # Training has a fixed date, and a server has today's.
    date = {"strftime_now": now.strftime, "date_string": now.strftime("%d %b %Y")}
    trained = chat.encode(chat.render(messages, tools, arguments=date))
    served = server.post("/apply-template", messages=messages, tools=tools or [])["prompt"]
    return trained, server.tokenize(served)


def _difference(chat: ChatTokenizer, trained: list[int], served: list[int]) -> str | None:
    for position, (expected, found) in enumerate(zip_longest(trained, served)):
        if expected != found:
            ours, theirs = (
                [chat.tokenizer.backend.id_to_token(token) for token in ids[position:][:4]]
                for ids in (trained, served)
            )
            return f"other token IDs: {theirs} at position {position}, where training has {ours}"
    return None


def _tool_call_problem(chat: ChatTokenizer, server: Server) -> str | None:
    try:
        if difference := _difference(chat, *_chat_ids(chat, server, TOOL_ROUND, TOOLS)):
            return f"a prompt with tools has {difference}"
        return None if _parses_call(chat, server) else "a tool call is returned as text"
    except (ToolError, YetoError, ValueError) as error:
        return f"tool calls do not work: {error}"


def _parses_call(chat: ChatTokenizer, server: Server) -> bool:
    """The model may not make a call. So the server continues an answer that already has one, and is
    made to stop at once."""
    question, answer, _ = TOOL_ROUND
    prompt = chat.encode(chat.render([question], TOOLS))
    whole = chat.encode(chat.render([question, answer], TOOLS, add_generation_prompt=False))
    generated = whole[len(commonprefix([prompt, whole])) :]
    ids = list(takewhile(lambda token: token not in chat.stop_ids, generated))
    begun = {"role": "assistant", "content": chat.decode(ids, special=True)}
    stop = {"max_tokens": 1, "logit_bias": [[stop_id(chat), 1000]]}
    reply = server.post("/v1/chat/completions", messages=[question, begun], tools=TOOLS, **stop)
    calls = [one["function"] for one in reply["choices"][0]["message"].get("tool_calls") or ()]
    found = [(call["name"], json.loads(call["arguments"])) for call in calls]
    return found == [(CALL["name"], json.loads(CALL["arguments"]))]


def _compare_answers(request: Request, answers: list[Answer], notes: list[str]) -> Agreement | None:
    from yeto.gguf.answers import agreement

    needed = _BYTES_PER_PARAMETER * request.parameters
    if needed > host_bytes():
        notes.append(f"answers were not compared: that needs {needed / 1e9:.0f} GB of memory")
        return None
    try:
        found = agreement(request, answers)
    except ValueError as error:  # For example, the model has custom code.
        problem = f"the trained model cannot be loaded for the comparison: {first_line(error)}"
        raise _failure(request, problem, "--gguf-check 0 skips the comparison") from None
    _judge(request, found, notes)
    return found


def _judge(request: Request, found: Agreement, notes: list[str]) -> None:
    merge = optional_json(Path(request.merged, "yeto_manifest.json"))["merge"]
    is_qlora = bool(request.base) and merge["trained_on"] == "nf4"
    base_differs = is_qlora and merge["merged_into"] != "nf4"
    hint = "use a type with more bits, or serve it with another program"
    if base_differs:
        hint = f"merge with --nf4-base, {hint}"
    limit = _KL_LIMIT_LOW_BIT if is_low_bit(request.type) or base_differs else _KL_LIMIT
    if found.kl > limit:
        problem = f"its answers differ: {found.text()} (the limit is {limit:g})"
        raise _failure(request, problem, hint)
    if found.kl > _KL_LIMIT:
        notes.append(
            "quantization changes this model noticeably; compare the server with the result on "
            "your own rows with yeto eval --url"
        )
    if found.kl_from_base is None or found.kl < _KL_NEGLIGIBLE:
        return
    if found.kl_from_base < found.kl / 2:
        raise _failure(request, f"it answers like the base model: {found.text()}", hint)
    if found.kl_from_base < 2 * found.kl:
        notes.append(
            "on these prompts, rounding changes the model more than training did; "
            "measure your own task with yeto eval --url"
        )
