# SPDX-License-Identifier: Apache-2.0
"""`yeto serve`, asked by the clients of OpenAI and Anthropic, and judged by Transformers."""

import json
import shlex
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from threading import Event, Thread, Timer

import anthropic
import openai
import pytest
import torch
from anthropic.types.beta import message_create_params as beta_messages
from openai.types.responses import response_create_params
from peft import LoraConfig, get_peft_model
from shared.models.chat_fixtures import make_model
from shared.openai_server import Server, events
from shared.serving.own_server import serving
from transformers import AutoModelForCausalLM, AutoTokenizer

from yeto.api.command import program
from yeto.rl.agents.apis import fields

CONTEXT = 2000
QUESTION = [{"role": "user", "content": "hello"}]
SCHEMA = {"type": "object", "properties": {"word": {"type": "string"}}}
FIND = {"name": "find", "description": "Finds a word.", "parameters": SCHEMA}
CALL = '<tool_call>\n{"name": "find", "arguments": {"word": "é"}}\n</tool_call>'


def clients(about):
    settings = dict(api_key="unused", max_retries=0)
    root = about["url"].removesuffix("/v1")
    return openai.OpenAI(base_url=about["url"], **settings), anthropic.Anthropic(
        base_url=root, **settings
    )


def refusal(*words):
    done = subprocess.run([program(), "serve", *map(str, words)], capture_output=True, text=True)
    assert done.returncode != 0
    return done.stderr


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    sizes = dict(hidden_size=64, head_dim=32, max_position_embeddings=9000, initializer_range=0.2)
    return make_model(tmp_path_factory.mktemp("base"), "qwen", **sizes)


@pytest.fixture(scope="module")
def scripted(base):
    """The server behind --url, and what `yeto serve` has printed."""
    with Server() as engine:
        Thread(target=engine.serve_forever, args=[0.01], daemon=True).start()
        engine.about = {"max_model_len": CONTEXT}
        with serving(base, "--url", engine.url, "--top-p=0.5") as about:
            yield engine, about
        engine.shutdown()


def test_all_apis_give_the_answer_of_peft(base, tmp_path):
    torch.manual_seed(1)
    lora = LoraConfig(r=4, target_modules="all-linear", init_lora_weights=False)
    model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), lora)
    model.save_pretrained(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(base)
    ids = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True).input_ids

    def generate(**settings):
        settings |= {"max_new_tokens": 12, "do_sample": False}
        out = model.generate(input_ids=torch.tensor([ids]), **settings)
        return tokenizer.decode(out[0, len(ids) :]).rstrip("\ufffd").strip()

    expected = generate()
    with model.disable_adapter():
        assert generate() != expected
    with serving(tmp_path) as about:
        gpt, claude = clients(about)
        chat = dict(model="any", messages=QUESTION, max_tokens=12)
        whole = gpt.chat.completions.create(**chat)
        assert (whole.usage.prompt_tokens, whole.choices[0].finish_reason) == (len(ids), "length")
        answers = [whole.choices[0].message.content]
        chunks = gpt.chat.completions.create(**chat, stream=True)
        answers += ["".join(one.choices[0].delta.content or "" for one in chunks)]
        stream = gpt.responses.create(model="any", input="hello", max_output_tokens=12, stream=True)
        answers += ["".join(one.delta for one in stream if one.type.endswith("output_text.delta"))]
        with claude.messages.stream(**chat) as stream:
            answers += [stream.get_final_text()]
        assert answers == [expected] * 4

        def sample(seed):
            response = gpt.chat.completions.create(**chat, temperature=2, seed=seed)
            return response.choices[0].message.content

        assert sample(1) == sample(1) != sample(2)

        def adjusted(**settings):
            response = gpt.chat.completions.create(**chat, extra_body=settings)
            return response.choices[0].message.content

        first = int(model(input_ids=torch.tensor([ids])).logits[0, -1].argmax())
        likely = {"sequence_bias": [[[first], 100.0]]}
        assert adjusted(logit_bias={first: 100}) == generate(**likely) != expected
        for name, penalty in ("presence_penalty", torch.sign), ("frequency_penalty", torch.abs):

            def penalize(sequence, scores, penalty=penalty):
                return scores - 2 * penalty(
                    sequence[0, len(ids) :].bincount(minlength=len(scores[0]))
                )

            settings = {"sequence_bias": [[[first], 4.0]]}
            wanted = generate(**settings, logits_processor=[penalize])
            assert adjusted(logit_bias={first: 4}, **{name: 2}) == wanted != generate(**settings)
        assert adjusted(repetition_penalty=0.3) == generate(repetition_penalty=0.3) != expected
        assert adjusted(temperature=5, min_p=1) == expected


def test_a_server_at_a_url_gets_the_ids_of_transformers(base, scripted):
    engine, about = scripted
    engine.respond = lambda _: events("Let me look.", *CALL, "<|im_end|>", "never shown")
    gpt, claude = clients(about)
    tools = [{"type": "function", "function": FIND}]
    tokenizer = AutoTokenizer.from_pretrained(base)
    ids = tokenizer.apply_chat_template(QUESTION, tools=tools, add_generation_prompt=True).input_ids

    (choice,) = gpt.chat.completions.create(model="any", messages=QUESTION, tools=tools).choices
    assert (choice.message.content, choice.finish_reason) == ("Let me look.", "tool_calls")
    calls = [json.loads(choice.message.tool_calls[0].function.arguments)]
    declared = [{"type": "function", **FIND}]
    with gpt.responses.stream(model="any", input="hello", tools=declared) as stream:
        calls += [json.loads(stream.get_final_response().output[1].arguments)]
    declared = [{"name": "find", "description": FIND["description"], "input_schema": SCHEMA}]
    asked = dict(model="any", messages=QUESTION, tools=declared)
    with claude.messages.stream(**asked, max_tokens=32_000) as stream:
        calls += [stream.get_final_message().content[1].input]

    assert calls == [{"word": "é"}] * 3
    assert [body["prompt"] for body in engine.bodies[-3:]] == [ids] * 3
    assert engine.bodies[-1]["max_tokens"] == CONTEXT - len(ids)
    assert claude.messages.count_tokens(**asked).input_tokens == len(ids)


def test_messages_that_the_template_rejects_are_rewritten_as_in_training(tmp_path):
    model = make_model(tmp_path, "llama", max_position_embeddings=9000)
    function = {"name": "find", "arguments": '{"word": "a"}'}
    calls = [{"id": name, "type": "function", "function": function} for name in "ab"]
    results = [{"role": "tool", "tool_call_id": name, "content": "found"} for name in "ab"]
    messages = [*QUESTION, {"role": "assistant", "content": None, "tool_calls": calls}, *results]
    with Server() as engine:
        Thread(target=engine.serve_forever, args=[0.01], daemon=True).start()
        engine.about, engine.respond = {"max_model_len": CONTEXT}, lambda _: events("Done.")
        with serving(model, "--url", engine.url) as about:
            tools = [{"type": "function", "function": FIND}]
            clients(about)[0].chat.completions.create(model="any", messages=messages, tools=tools)
        engine.shutdown()
    prompt = AutoTokenizer.from_pretrained(model).decode(engine.bodies[-1]["prompt"])
    assert prompt.count("<|start_header_id|>assistant") == 3  # Llama takes one call in a turn.


@contextmanager
def serving_result(base, folder, **source):
    """Clients of a result with this source in its manifest, and the prompts of their requests."""
    shutil.copytree(base, folder, dirs_exist_ok=True)
    (folder / "yeto_manifest.json").write_text(json.dumps({"data": [source]}))
    with Server() as engine:
        Thread(target=engine.serve_forever, args=[0.01], daemon=True).start()
        engine.about, engine.respond = {"max_model_len": CONTEXT}, lambda _: events(" pin")
        with serving(folder, "--url", engine.url) as about:
            yield *clients(about), lambda: [body["prompt"] for body in engine.bodies]
        engine.shutdown()


@pytest.mark.parametrize("form", ["text", "chat"])
def test_every_route_builds_the_tokens_that_a_string_prompt_was_trained_in(base, form, tmp_path):
    cue, tokenizer = "Message: wrong PIN\nIntent:", AutoTokenizer.from_pretrained(base)
    messages = [{"role": "user", "content": cue}]
    templated = tokenizer.apply_chat_template(messages, add_generation_prompt=True).input_ids
    source = dict(format="prompt-completion", prompt_format=form)
    with serving_result(base, tmp_path, **source) as (gpt, claude, prompts):
        asked = dict(model="any", messages=messages, max_tokens=9)
        assert gpt.chat.completions.create(**asked).choices[0].message.content == "pin"
        assert claude.messages.create(**asked).content[0].text == "pin"
        assert gpt.responses.create(model="any", input=cue).output_text == "pin"
        gpt.completions.create(model="any", prompt=cue)
        gpt.completions.create(model="any", prompt=tokenizer.decode(templated))
    assert prompts() == [templated if form == "chat" else tokenizer.encode(cue)] * 4 + [templated]


def test_results_of_parallel_calls_follow_the_order_of_their_calls(base, scripted):
    engine, about = scripted
    engine.respond = lambda _: events("Done.")
    function = {"name": "find", "arguments": "{}"}
    calls = [{"id": name, "type": "function", "function": function} for name in "ab"]
    results = [{"role": "tool", "tool_call_id": name, "content": f"of {name}"} for name in "ba"]
    messages = [*QUESTION, {"role": "assistant", "tool_calls": calls}, *results]
    tools = [{"type": "function", "function": FIND}]
    clients(about)[0].chat.completions.create(model="any", messages=messages, tools=tools)
    prompt = AutoTokenizer.from_pretrained(base).decode(engine.bodies[-1]["prompt"])
    assert prompt.index("of a") < prompt.index("of b")


def test_a_flag_overrides_a_request_which_overrides_the_default(scripted):
    engine, about = scripted
    engine.respond = lambda _: events("one two three")
    gpt, _ = clients(about)
    asked = dict(model="any", messages=QUESTION)
    (choice,) = gpt.chat.completions.create(**asked, temperature=0.3, top_p=0.9, stop="two").choices
    assert choice.message.content == "one"
    assert engine.bodies[-1]["temperature"] == 0.3 and engine.bodies[-1]["top_p"] == 0.5
    with pytest.raises(openai.BadRequestError, match="temperature must be from 0 to 100"):
        gpt.chat.completions.create(**asked, temperature=-1)


@pytest.mark.parametrize(
    "table, request_type",
    [
        (fields.COMPLETIONS, openai.types.completion_create_params.CompletionCreateParamsStreaming),
        (fields.CHAT, openai.types.chat.completion_create_params.CompletionCreateParamsStreaming),
        (fields.RESPONSES, response_create_params.ResponseCreateParamsStreaming),
        (fields.MESSAGES, anthropic.types.message_create_params.MessageCreateParamsStreaming),
        (fields.MESSAGES, beta_messages.MessageCreateParamsStreaming),
    ],
)
def test_the_table_has_every_field_of_the_clients(table, request_type):
    names = request_type.__required_keys__ | request_type.__optional_keys__
    assert len(names) > 10 and [name for name in names if not table.knows(name)] == []


@pytest.mark.parametrize(
    "extra, said",
    [
        ({"structured_outputs": {"choice": ["a"]}}, "structured_outputs.* is not supported"),
        ({"top_logprobs": 2}, "logprobs must be true"),
        ({"presence_penalty": "1"}, "from -2 to 2"),
        ({"logit_bias": {"999999": 1}}, "a token id below"),
        ({"logit_bias": {"-1": 1}}, "a token id below"),
        ({"logit_bias": {"1": 101}}, "from -100 to 100"),
    ],
)
def test_a_field_that_is_not_obeyed_is_refused(scripted, extra, said):
    with pytest.raises(openai.BadRequestError, match=said):
        clients(scripted[1])[0].chat.completions.create(
            model="any", messages=QUESTION, extra_body=extra
        )


def test_a_server_at_a_url_gets_the_penalties(scripted):
    engine, about = scripted
    engine.respond = lambda _: events("yes")
    given = {"frequency_penalty": 0.5, "repetition_penalty": 1.1, "logit_bias": {"7": -100}}
    inert = {"client_metadata": {"a": 1}, "guided_regex": None}
    clients(about)[0].completions.create(model="any", prompt="a", extra_body=given | inert)
    assert engine.bodies[-1].items() >= (given | {"repeat_penalty": 1.1}).items()


def test_a_request_can_forbid_parallel_calls(scripted):
    engine, about = scripted
    engine.respond = lambda _: events(CALL, "\n", CALL)
    gpt, claude = clients(about)
    asked = dict(model="any", messages=QUESTION, max_tokens=99)
    for allowed in True, False:
        tools = [{"type": "function", "function": FIND}]
        reply = gpt.chat.completions.create(**asked, tools=tools, parallel_tool_calls=allowed)
        tools = [{"name": "find", "input_schema": SCHEMA}]
        choice = {"type": "auto", "disable_parallel_tool_use": not allowed}
        blocks = claude.messages.create(**asked, tools=tools, tool_choice=choice).content
        assert len(reply.choices[0].message.tool_calls) == len(blocks) == 1 + allowed


def test_stored_responses_are_limited(scripted):
    engine, about = scripted
    engine.respond = lambda _: events("yes")
    create = partial(clients(about)[0].responses.create, model="any")
    large = [{"role": "user", "content": "a", "id": "A" * (40 << 20)}]
    unstored, first = create(input="a", store=False), create(input=large)
    assert create(input="a", previous_response_id=first.id).output_text == "yes"
    for gone in unstored, first:
        with pytest.raises(openai.BadRequestError, match="the id of a stored response"):
            create(input="a", previous_response_id=gone.id)


def test_a_long_conversation_is_refused_so_that_agents_compact_it(scripted):
    _, about = scripted
    assert about["context"] == CONTEXT
    messages = [{"role": "user", "content": "word " * CONTEXT}]
    with pytest.raises(openai.BadRequestError, match="prompt is too long") as refused:
        clients(about)[0].chat.completions.create(model="any", messages=messages, stream=True)
    assert refused.value.code == "context_length_exceeded"


@pytest.mark.parametrize(
    "response, said",
    [
        ((400, {"error": "no ids here"}, {}), "HTTP 400.*no ids here"),
        (events("half a", finish=None), "in the middle of a reply"),
        ((200, 'data: {"error": "out of memory"}\n\n', {}), "out of memory"),
        (None, "did not respond"),
    ],
)
def test_a_failure_of_the_server_is_no_answer(scripted, response, said):
    engine, about = scripted
    engine.respond = lambda _: response
    create = clients(about)[0].chat.completions.create
    with pytest.raises(openai.InternalServerError, match=said):
        create(model="any", messages=QUESTION)
    with pytest.raises(openai.APIError, match=said):
        list(create(model="any", messages=QUESTION, stream=True))


@pytest.mark.parametrize("stream", [False, True])
def test_a_late_failure_is_one_in_every_api(scripted, stream):
    """After a second, status 200 has been sent."""
    engine, about = scripted
    has_waited = Event()
    engine.respond = lambda _: has_waited.wait() and events("half a", finish=None)
    gpt, claude = clients(about)
    asked, kinds = dict(model="any", stream=stream), []
    calls = [
        partial(gpt.chat.completions.create, **asked, messages=QUESTION),
        partial(gpt.completions.create, **asked, prompt="hello"),
        partial(gpt.responses.create, **asked, input="hello"),
        partial(claude.messages.create, **asked, messages=QUESTION, max_tokens=9),
    ]

    def fails(call):
        with pytest.raises(
            (openai.APIError, anthropic.APIError), match="middle" if stream else None
        ):
            reply = call()
            kinds.extend(getattr(event, "type", "") for event in (reply if stream else ()))

    Timer(2.5, has_waited.set).start()
    with ThreadPoolExecutor(len(calls)) as pool:
        list(pool.map(fails, calls))
    assert not stream or "response.failed" in kinds


def test_a_slow_response_sends_events(scripted):
    """Codex gives up after five minutes without one."""
    engine, about = scripted
    has_waited, kinds = Event(), []
    engine.respond = lambda _: has_waited.wait(60) and events("yes")
    with clients(about)[0].responses.stream(model="any", input="hello") as stream:
        for event in stream:
            kinds.append(event.type)
            if kinds.count("response.in_progress") == 2:
                has_waited.set()
        assert stream.get_final_response().output_text == "yes"


def test_a_key_is_required_and_passed_on(base, scripted, monkeypatch):
    engine, _ = scripted
    engine.respond = lambda _: events("yes")
    assert "not set" in refusal(base, "--api-key-env=SERVED_KEY")
    monkeypatch.setenv("SERVED_KEY", "sesame")
    with serving(base, "--url", engine.url, "--api-key-env=SERVED_KEY") as about:
        assert "sesame" not in json.dumps(about)
        gpt, claude = clients(about)
        asked = dict(model="any", messages=QUESTION, max_tokens=9)
        with pytest.raises(openai.AuthenticationError):
            gpt.chat.completions.create(**asked)
        with pytest.raises(anthropic.AuthenticationError):
            claude.messages.create(**asked)
        gpt.api_key = claude.api_key = "sesame"
        assert gpt.chat.completions.create(**asked).choices[0].message.content == "yes"
        assert claude.messages.create(**asked).content[0].text == "yes"
    assert "Bearer sesame" in engine.keys


def test_only_local_host_names_are_answered(scripted):
    gpt, _ = clients(scripted[1])
    assert gpt.models.list(extra_headers={"Host": "localhost:8000"}).data
    with pytest.raises(openai.PermissionDeniedError):
        gpt.models.list(extra_headers={"Host": "rebound.example:8000"})
    assert gpt.models.list(extra_headers={"Origin": "http://localhost:3000"}).data
    for origin in "https://page.example", "http://localhost.page.example", "null":
        with pytest.raises(openai.PermissionDeniedError):
            gpt.completions.create(model="any", prompt="a", extra_headers={"Origin": origin})


def test_the_commands_name_the_teacher_of_most_rows(base, scripted, tmp_path):
    result = shutil.copytree(base, tmp_path / "result")
    sources = [
        {"teachers": {"codex/few": 3, "codex/org/most": 2, "claude-code/--do-harm; x": 9}},
        {"teachers": {"codex/org/most": 2}},
    ]
    (result / "yeto_manifest.json").write_text(json.dumps({"data": sources}))
    with serving(result, "--url", scripted[0].url) as about:
        names = {client: shlex.split(line)[-1] for client, line in about["commands"].items()}
    assert names == {"codex": "org/most", "claude": "policy"}


def test_a_missing_result_and_a_used_port_are_refused(base):
    assert "needs a run, a directory or a Hub ID" in refusal("--url=http://127.0.0.1:1/v1")
    assert "--served-model needs --url" in refusal(base, "--served-model=mine")
    with socket.create_server(("127.0.0.1", 0)) as used:
        assert "--port 0" in refusal(base, f"--port={used.getsockname()[1]}")
