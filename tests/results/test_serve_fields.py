# SPDX-License-Identifier: Apache-2.0
"""What applications ask of `yeto serve`. The real clients, Transformers and PEFT judge it."""

import base64
import io
import json
from contextlib import contextmanager
from threading import Thread
from types import SimpleNamespace
from typing import Literal

import anthropic
import openai
import pytest
import torch
from peft import LoraConfig, get_peft_model
from pydantic import BaseModel, ConfigDict
from shared.engine_envs import engine_python
from shared.models.chat_fixtures import make_model
from shared.models.vision_fixtures import make_vision_model, picture, whole_processor
from shared.openai_server import Server, events
from shared.serving.own_server import serving
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer

QUESTION = [{"role": "user", "content": "hello"}]
CHAT = dict(model="any", messages=QUESTION, max_tokens=400)
SHORT = CHAT | {"max_tokens": 6}
pytestmark = pytest.mark.filterwarnings("ignore:deprecated")  # The Completions API.
slow = pytest.mark.slow(reason="a server that takes a minute to start")


class Ticket(BaseModel):
    model_config = ConfigDict(extra="forbid")
    team: Literal["billing", "café"]
    urgent: bool


SCHEMA = Ticket.model_json_schema()
FUNCTIONS = [{"name": name, "parameters": SCHEMA} for name in ("route", "close")]
CHAT_TOOLS = [{"type": "function", "function": one} for one in FUNCTIONS]
RESPONSES_TOOLS = [{"type": "function", **one} for one in FUNCTIONS]
CLAUDE_TOOLS = [{"name": one["name"], "input_schema": SCHEMA} for one in FUNCTIONS]
TICKET = '{"team": "billing", "urgent": true}'
THOUGHT = "<think>\nAbout money.\n</think>\n\n"


def call_text(name, arguments):
    return f'<tool_call>\n{{"name": "{name}", "arguments": {arguments}}}\n</tool_call>'


@contextmanager
def clients(*words):
    with serving(*words) as about:
        settings, url = dict(api_key="unused", max_retries=0), about["url"]
        yield SimpleNamespace(
            gpt=openai.OpenAI(base_url=url, **settings),
            claude=anthropic.Anthropic(base_url=url.removesuffix("/v1"), **settings),
        )


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = dict(hidden_size=128, num_attention_heads=2, num_key_value_heads=1, head_dim=64)
    sizes |= dict(intermediate_size=64, max_position_embeddings=4000, initializer_range=0.1)
    return make_model(tmp_path_factory.mktemp("base"), "qwen", **sizes)


@pytest.fixture(scope="module")
def tuned(base, tmp_path_factory):
    torch.manual_seed(1)
    lora = LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), lora)
    model.save_pretrained(folder := tmp_path_factory.mktemp("adapter"))
    tokenizer = AutoTokenizer.from_pretrained(base)
    return SimpleNamespace(folder=folder, model=model.eval(), tokenizer=tokenizer)


@pytest.fixture(
    scope="module", params=["hf", *(pytest.param(one, marks=slow) for one in ("vllm", "sglang"))]
)
def real(request, tuned):
    python = [] if request.param == "hf" else [f"--rollout-python={engine_python(request.param)}"]
    with clients(tuned.folder, f"--engine={request.param}", *python) as served:
        served.engine = request.param
        # A random model would write all the white space that it may.
        spaces = (tuned.tokenizer.encode(one)[-1] for one in (" ", "\n", "\t", "\n\n"))
        served.tight = {"extra_body": {"logit_bias": dict.fromkeys(spaces, -100)}}
        yield served


@pytest.fixture(scope="module")
def scripted(base):
    with Server() as server:
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        with clients(base, "--url", server.url) as served:

            def script(*replies):
                waiting = iter(replies)
                server.respond = lambda _: events(*next(waiting))

            served.server, served.script = server, script
            yield served
        server.shutdown()


@torch.no_grad()
def greedy(model, inputs, count):
    """The new ids, and the log-probs of all tokens at each."""
    settings = dict(do_sample=False, output_logits=True, return_dict_in_generate=True)
    out = model.generate(**inputs, max_new_tokens=count, **settings)
    return out.sequences[0, -count:].tolist(), torch.cat(out.logits).log_softmax(-1)


def prompt_of(tokenizer, messages, **settings):
    settings = settings or {"add_generation_prompt": True}
    return tokenizer.apply_chat_template(messages, return_tensors="pt", **settings)


def test_every_client_parses_its_structured_output(real):
    gpt, claude, warm, tight = real.gpt, real.claude, {"temperature": 1, **real.tight}, real.tight
    found = [gpt.chat.completions.parse(**CHAT, response_format=Ticket).choices[0].message.parsed]
    with gpt.chat.completions.stream(**CHAT, **warm, response_format=Ticket) as stream:
        found += [stream.get_final_completion().choices[0].message.parsed]
    asked = dict(model="any", input="hello", text_format=Ticket, **warm)
    found += [gpt.responses.parse(**asked).output_parsed]
    with gpt.responses.stream(**asked) as stream:
        found += [stream.get_final_response().output_parsed]
    found += [claude.messages.parse(**CHAT, **tight, output_format=Ticket).parsed_output]
    with claude.messages.stream(**CHAT, **tight, output_format=Ticket) as stream:
        found += [stream.get_final_message().parsed_output]
    form = {"response_format": {"type": "json_schema", "json_schema": {"schema": SCHEMA}}}
    text = gpt.completions.create(model="any", prompt="hello", extra_body=form).choices[0].text
    assert list(map(type, [*found, Ticket.model_validate_json(text)])) == [Ticket] * 7


def test_json_mode_gives_an_object_and_a_cut_reply_says_so(real, tuned):
    create = real.gpt.chat.completions.create
    closing = {tuned.tokenizer.encode("}")[-1]: 100}
    (choice,) = create(**CHAT, response_format={"type": "json_object"}, logit_bias=closing).choices
    assert (json.loads(choice.message.content), choice.finish_reason) == ({}, "stop")
    with pytest.raises(openai.LengthFinishReasonError):
        real.gpt.chat.completions.parse(**SHORT, response_format=Ticket)


@pytest.mark.parametrize("stream", [False, True])
def test_a_forced_call_fits_its_tool(real, stream):
    def chat(choice):
        asked = dict(**CHAT, tools=CHAT_TOOLS, tool_choice=choice, temperature=1, **real.tight)
        if stream:
            with real.gpt.chat.completions.stream(**asked) as events:
                reply = events.get_final_completion()
        else:
            reply = real.gpt.chat.completions.create(**asked)
        (call,) = reply.choices[0].message.tool_calls
        assert reply.choices[0].finish_reason == "tool_calls"
        assert not reply.choices[0].message.content
        return call.function.name, json.loads(call.function.arguments)

    def responses(choice):
        asked = dict(model="any", input="hello", tools=RESPONSES_TOOLS, tool_choice=choice)
        reply = real.gpt.responses.create(**asked, **real.tight, stream=stream)
        (call,) = (list(reply)[-1].response if stream else reply).output
        return call.name, json.loads(call.arguments)

    def messages(choice):
        asked = dict(**CHAT, **real.tight, tools=CLAUDE_TOOLS, tool_choice=choice)
        if stream:
            with real.claude.messages.stream(**asked) as events:
                (call,) = events.get_final_message().content
        else:
            (call,) = real.claude.messages.create(**asked).content
        return call.name, call.input

    calls = [
        chat({"type": "function", "function": {"name": "close"}}),
        responses({"type": "function", "name": "route"}),
        messages({"type": "tool", "name": "close"}),
        *(chat("required"), responses("required"), messages({"type": "any"})),
    ]
    assert [name for name, _ in calls[:3]] == ["close", "route", "close"]
    assert all(name in ("close", "route") and Ticket(**arguments) for name, arguments in calls)


def test_log_probs_are_those_of_peft(real, tuned):
    tokenizer, prompt = tuned.tokenizer, prompt_of(tuned.tokenizer, QUESTION)
    ids, logprobs = greedy(tuned.model, prompt, 6)
    expected = pytest.approx(logprobs.topk(3).values.flatten().tolist(), abs=2e-4)
    chat = real.gpt.chat.completions.create
    whole = chat(**SHORT, logprobs=True, top_logprobs=3)
    chunks = chat(**SHORT, logprobs=True, top_logprobs=3, stream=True)
    scored = [one.choices[0].logprobs for one in chunks]
    asked = dict(model="any", input="hello", max_output_tokens=6, top_logprobs=3)
    deltas = real.gpt.responses.create(**asked, stream=True)
    for tokens in (
        whole.choices[0].logprobs.content,
        [token for one in scored if one for token in one.content],
        real.gpt.responses.create(**asked).output[0].content[0].logprobs,
        [token for one in deltas if one.type.endswith("text.delta") for token in one.logprobs],
    ):
        assert [top.logprob for token in tokens for top in token.top_logprobs] == expected
        assert all(token.logprob == token.top_logprobs[0].logprob for token in tokens)
        spelled = bytes(byte for token in tokens for byte in token.bytes)
        assert spelled.decode(errors="replace") == tokenizer.decode(ids)
    assert whole.usage.completion_tokens == 6

    text = tokenizer.decode(prompt.input_ids[0])
    old = real.gpt.completions.create(model="any", prompt=text, max_tokens=6, logprobs=0)
    best = logprobs.max(-1).values.tolist()
    assert old.choices[0].logprobs.token_logprobs == pytest.approx(best, abs=2e-4)

    # Neither the temperature nor a bias changes them.
    rare = tokenizer.encode("q")[-1]
    biased = chat(**SHORT, logprobs=True, temperature=0.5, logit_bias={rare: 100})
    first = biased.choices[0].logprobs.content[0]
    assert (first.token, first.top_logprobs) == ("q", [])
    if real.engine != "sglang":  # It adds the bias first.
        assert first.logprob == pytest.approx(float(logprobs[0, rare]), abs=2e-4)


def test_n_gives_different_choices_and_counts_all_their_ids(real, tuned):
    asked = dict(**SHORT, n=3, temperature=1.5, seed=1)
    asked["logit_bias"] = dict.fromkeys(tuned.tokenizer.added_tokens_decoder, -100)
    whole = real.gpt.chat.completions.create(**asked)
    texts = [one.message.content for one in whole.choices]
    assert [one.index for one in whole.choices] == [0, 1, 2] and len(set(texts)) == 3
    prompt = prompt_of(tuned.tokenizer, QUESTION).input_ids.shape[1]
    assert (whole.usage.prompt_tokens, whole.usage.completion_tokens) == (prompt, 18)
    chunks = list(
        real.gpt.chat.completions.create(
            **asked, stream=True, stream_options={"include_usage": True}
        )
    )
    streamed = [""] * 3
    for chunk in chunks[:-1]:
        streamed[chunk.choices[0].index] += chunk.choices[0].delta.content or ""
    assert chunks[-1].usage == whole.usage and len(set(streamed)) == 3
    assert streamed == texts or real.engine == "sglang"  # On CPU, it ignores seeds.

    def complete(prompt, **settings):
        reply = real.gpt.completions.create(model="any", prompt=prompt, max_tokens=6, **settings)
        return [one.text for one in reply.choices]

    assert complete(["a", "the"], n=2) == complete("a") * 2 + complete("the") * 2


def test_a_prefilled_answer_is_continued(real, tuned):
    messages = [*QUESTION, {"role": "assistant", "content": "The team is"}]
    prompt = prompt_of(tuned.tokenizer, messages, continue_final_message=True)
    expected = tuned.tokenizer.decode(greedy(tuned.model, prompt, 6)[0]).rstrip("\ufffd").rstrip()
    asked = SHORT | {"messages": messages}
    whole = real.claude.messages.create(**asked)
    assert (whole.content[0].text, whole.usage.input_tokens) == (expected, len(prompt.input_ids[0]))
    reply = real.gpt.chat.completions.create(**asked, extra_body={"continue_final_message": True})
    assert reply.choices[0].message.content == expected


def test_a_prefilled_answer_keeps_its_first_space(scripted):
    scripted.script([" ", "bill", "ing"])
    messages = [*QUESTION, {"role": "assistant", "content": "The team is"}]
    with scripted.claude.messages.stream(**CHAT | {"messages": messages}) as stream:
        assert stream.get_final_text() == " billing"


def test_a_model_reasons_before_its_answer_is_constrained(scripted, tuned):
    scripted.script([*THOUGHT, "Billing", " of course"], [TICKET])
    with scripted.gpt.chat.completions.stream(**CHAT, response_format=Ticket) as stream:
        message = stream.get_final_completion().choices[0].message
    assert (message.reasoning_content, message.content) == ("About money.", TICKET)
    free, bound = scripted.server.bodies[-2:]
    assert bound["prompt"] == free["prompt"] + tuned.tokenizer.encode(THOUGHT)
    assert "response_format" not in free and bound["max_tokens"] == 400 - len(THOUGHT) - 1
    assert bound["response_format"]["json_schema"]["schema"]["required"] == ["team", "urgent"]


def test_a_forced_call_continues_the_trained_text(scripted, tuned):
    scripted.script([THOUGHT, "No."], [" ", TICKET])
    choice = {"type": "tool", "name": "close"}
    (call,) = scripted.claude.messages.create(
        **CHAT, tools=CLAUDE_TOOLS, tool_choice=choice
    ).content
    assert (call.name, call.input) == ("close", json.loads(TICKET))
    prompt = tuned.tokenizer.decode(scripted.server.bodies[-1]["prompt"])
    assert prompt.endswith(THOUGHT + '<tool_call>\n{"name": "close", "arguments":')


def test_with_tools_and_a_schema_the_reply_is_a_call_or_fits(scripted):
    tools = [openai.pydantic_function_tool(Ticket, name="route")]
    scripted.script(["I route it.", call_text("route", TICKET)], ["It is billing."], [TICKET])
    asked = dict(**CHAT, tools=tools, response_format=Ticket)
    first, second = (scripted.gpt.chat.completions.parse(**asked).choices[0].message for _ in "ab")
    assert first.tool_calls[0].function.parsed_arguments == second.parsed
    assert (first.content, second.content) == (None, TICKET)


def test_a_call_of_a_strict_tool_is_written_again_if_it_does_not_fit(scripted):
    wrong = ["I route it.\n", call_text("route", '{"team": "sales"}')]
    scripted.script(wrong, wrong, [TICKET])
    for strict, expected in (False, {"team": "sales"}), (True, json.loads(TICKET)):
        tools = [CLAUDE_TOOLS[0] | {"strict": strict}]
        with scripted.claude.messages.stream(**CHAT, tools=tools) as stream:
            text, call = stream.get_final_message().content
        assert (text.text, call.input) == ("I route it.", expected)


def test_log_probs_leave_out_reasoning_and_a_stop_string(scripted):
    def respond(_):
        texts = "<think>", "Hm", "</think>", "\n\n", "yes", " E", "ND"
        scores = ({"tokens": [t], "token_logprobs": [-1], "top_logprobs": [{}]} for t in texts)
        choices = ({"text": one["tokens"][0], "logprobs": one} for one in scores)
        return 200, "".join(f"data: {json.dumps({'choices': [one]})}\n\n" for one in choices), {}

    scripted.server.respond = respond
    asked = dict(**CHAT, logprobs=True, stop=" END")
    with scripted.gpt.chat.completions.stream(**asked) as stream:
        replies = stream.get_final_completion(), scripted.gpt.chat.completions.create(**asked)
    assert [[t.token for t in one.choices[0].logprobs.content] for one in replies] == [["yes"]] * 2
    assert replies[1].usage.completion_tokens == 7


@pytest.mark.parametrize(
    "extra, said",
    [
        ({"response_format": {"type": "json_object"}}, "does not fit its schema"),
        ({"tools": CHAT_TOOLS, "tool_choice": "required"}, "does not fit its schema"),
        ({"logprobs": True}, "sent no log-probs"),
    ],
)
def test_a_server_that_ignores_a_field_gives_no_answer(scripted, extra, said):
    scripted.script(["Hello."], ["Hello."])
    with pytest.raises(openai.InternalServerError, match=said):
        scripted.gpt.chat.completions.create(**CHAT, **extra)


def schema_format(schema):
    return {"response_format": {"type": "json_schema", "json_schema": {"schema": schema}}}


PREFILLED = {"messages": [*QUESTION, {"role": "assistant", "content": "{"}]}
AUDIO = [{"role": "user", "content": [{"type": "input_audio"}]}]


@pytest.mark.parametrize(
    "extra, said",
    [
        (schema_format({"uniqueItems": True}), "cannot be enforced.*uniqueItems"),
        (schema_format({"type": "text"}), "not a valid JSON schema"),
        (schema_format(None), "schema must be an object"),
        ({"response_format": {"type": "regex"}}, "one of text, json_object, json_schema"),
        ({"tool_choice": "required"}, "met by one of `tools`"),
        ({"tools": CHAT_TOOLS, "tool_choice": {"type": "function"}}, "met by one of `tools`"),
        ({"tools": CHAT_TOOLS, "tool_choice": {"type": "allowed_tools"}}, "required or a tool"),
        ({"n": 0}, "from 1 to 128"),
        ({"logprobs": True, "top_logprobs": 21}, "from 0 to 20"),
        ({"continue_final_message": True}, "the assistant's"),
        (PREFILLED | schema_format({}) | {"continue_final_message": True}, "cannot have a schema"),
        ({"messages": AUDIO}, "text or images, not of the type input_audio"),
    ],
)
def test_what_cannot_be_obeyed_is_refused(scripted, extra, said):
    with pytest.raises(openai.BadRequestError, match=said):
        scripted.gpt.chat.completions.create(**CHAT, extra_body=extra)


def image_requests(served, data):
    """For each API, a call that gives the reply's text."""
    url, text = f"data:image/png;base64,{data}", {"type": "text", "text": "hello"}
    source = {"type": "base64", "media_type": "image/png", "data": data}

    def said(*parts):
        return [{"role": "user", "content": list(parts)}]

    chat = SHORT | {"messages": said({"type": "image_url", "image_url": {"url": url}}, text)}
    parts = {"type": "input_image", "image_url": url}, text | {"type": "input_text"}
    responses = dict(model="any", input=said(*parts), max_output_tokens=6)
    messages = SHORT | {"messages": said({"type": "image", "source": source}, text)}
    return [
        lambda: served.gpt.chat.completions.create(**chat).choices[0].message.content,
        lambda: served.gpt.responses.create(**responses).output_text,
        lambda: served.claude.messages.create(**messages).content[0].text,
    ]


def test_a_text_model_refuses_an_image_unless_a_tool_has_sent_it(scripted, tuned):
    for ask in image_requests(scripted, "AAAA"):
        with pytest.raises((openai.BadRequestError, anthropic.BadRequestError), match="only text"):
            ask()
    use = {"type": "tool_use", "id": "a", "name": "route", "input": {}}
    image = {"type": "image", "source": {"type": "base64", "data": "AAAA"}}
    result = {"type": "tool_result", "tool_use_id": "a", "content": [image]}
    turns = [{"role": "assistant", "content": [use]}, {"role": "user", "content": [result]}]
    scripted.script(["Done."])
    scripted.claude.messages.create(**CHAT | {"messages": QUESTION + turns}, tools=CLAUDE_TOOLS)
    prompt = tuned.tokenizer.decode(scripted.server.bodies[-1]["prompt"])
    assert "<tool_response>\n(media left out)\n</tool_response>" in prompt


def test_a_vision_model_sees_an_image_as_in_transformers(tmp_path):
    folder = make_vision_model(tmp_path, "qwen3_vl")
    model, processor = AutoModelForImageTextToText.from_pretrained(folder), whole_processor(folder)
    tokenizer, answers = processor.tokenizer, set()
    messages = [{"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "hello"}]}]
    text = tokenizer.apply_chat_template(messages, add_generation_prompt=True, tokenize=False)
    with clients(folder) as served:
        for image in picture(64, 96, 1), picture(96, 64, 2):
            ids, _ = greedy(model, processor(text=[text], images=[image], return_tensors="pt"), 6)
            answers.add(expected := tokenizer.decode(ids).rstrip("\ufffd").strip())
            image.save(file := io.BytesIO(), "PNG")
            data = base64.b64encode(file.getvalue()).decode()
            assert [ask() for ask in image_requests(served, data)] == [expected] * 3
        assert len(answers) == 2
        with pytest.raises(openai.BadRequestError, match="the image 1 "):
            image_requests(served, "AAAA")[0]()
        link = [{"role": "user", "content": [{"type": "input_image", "image_url": "a.png"}]}]
        with pytest.raises(openai.BadRequestError, match="downloads nothing"):
            served.gpt.responses.create(model="any", input=link)
