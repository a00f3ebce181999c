# SPDX-License-Identifier: Apache-2.0
"""The Completions, Responses and Messages routes, with the real clients. These validate every
response and event against their own schemas."""

import copy
import ssl

import pytest
from shared.rl.rl_agent_fixtures import (
    QUESTION,
    ScriptedEngine,
    agent_options,
    assert_exact,
    make_chat,
    run_episodes,
)

from yeto.errors import YetoError
from yeto.rl.agents.apis.completions import ChatCompletion, Completion
from yeto.rl.agents.apis.messages import Messages
from yeto.rl.agents.apis.responses import Responses
from yeto.rl.agents.recorder import Model, Recorder
from yeto.rl.agents.replies import ReplyParser
from yeto.rl.ports import Sampling
from yeto.rl.samples import Prompt
from yeto.rl.user import user_code

END = "<|im_end|>"
SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
NAMED = {"name": "twice", "description": "Doubles."}
FUNCTION = {"type": "function", **NAMED, "parameters": SCHEMA, "strict": False}
CHAT_TOOL = {"type": "function", "function": NAMED | {"parameters": SCHEMA}}
ANTHROPIC_TOOL = NAMED | {"input_schema": SCHEMA}
streams = pytest.mark.parametrize("stream", [False, True])


def call(arguments, name="twice"):
    return f'<tool_call>\n{{"name": "{name}", "arguments": {arguments}}}\n</tool_call>'


CALLS = call('{"a": 1}') + "\n" + call('{"a": 2}')
TOOL_LOOP = [f"<think>\nhéllo {n}\n</think>\n\nin there\n{CALLS}{END}" for n in (1, 2)] + [
    f"6{END}"
]


@pytest.fixture
def play(monkeypatch):
    """Runs `agent(client)` for one episode."""

    def run(agent, replies, vendor="OpenAI", **options):
        library = __import__(vendor.lower())

        def function(base_url, prompt, metadata):
            http = library.DefaultHttpxClient(verify=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            more = {"http_client": http, "_strict_response_validation": True}
            with getattr(library, vendor)(base_url=base_url, **more) as client:
                agent(client)
            return 1

        for name in ("OPENAI_API_KEY", "ANTHROPIC_API_KEY", "ANTHROPIC_AUTH_TOKEN"):
            monkeypatch.setenv(name, "")  # So that it is restored afterwards.
            monkeypatch.delenv(name)
        monkeypatch.setattr(user_code, "load", lambda name: function)
        chat = make_chat("qwen")
        engine = ScriptedEngine(chat, replies)
        options = agent_options(custom_agent_function_path="agent:run", **options)
        (episode,) = run_episodes(chat, engine, options)
        assert (episode.error, episode.reward) == ("", None if episode.finish == "turns" else 1)
        assert_exact(episode, engine)
        run.texts = [chat.decode(sample.ids, True) for sample in episode.samples]
        return episode

    return run


def tool_loop_as_chat():
    messages = [{"role": "system", "content": "Be brief."}, *QUESTION]
    calls = [{"function": {"name": "twice", "arguments": {"a": a}}} for a in (1, 2)]
    for n in (1, 2):
        said = {"content": "in there", "reasoning_content": f"héllo {n}", "tool_calls": calls}
        messages += [{"role": "assistant", **said}, *({"role": "tool", "content": c} for c in "24")]
    return make_chat("qwen").render(messages, [CHAT_TOOL]) + TOOL_LOOP[-1]


def respond(client, stream, **parameters):
    if not stream:
        return client.responses.create(model="any", **parameters)
    with client.responses.stream(model="any", **parameters) as source:
        events = list(source)
    response = events[-1].response
    assert [event.sequence_number for event in events] == list(range(len(events)))
    deltas = [event.delta for event in events if event.type == "response.output_text.delta"]
    done = [(e.output_index, e.item.id) for e in events if e.type == "response.output_item.done"]
    assert "".join(deltas) == response.output_text
    assert done == [(index, item.id) for index, item in enumerate(response.output)]
    return response


def message(client, stream, **parameters):
    parameters = {"model": "any", "max_tokens": 500, "messages": QUESTION} | parameters
    if not stream:
        return client.messages.create(**parameters)
    with client.messages.stream(**parameters) as events:
        return events.get_final_message()


@streams
@pytest.mark.parametrize("history", ["items", "references", "previous"])
def test_a_tool_loop_over_responses_is_the_same_sample_as_a_chat(play, stream, history):
    def agent(client):
        items, more = QUESTION, {"instructions": "Be brief.", "tools": [FUNCTION]}
        while (response := respond(client, stream, input=items, **more)).output_text != "6":
            thought, _, *calls = response.output
            assert thought.content[0].text.startswith("héllo")
            if history == "previous":
                items, more["previous_response_id"] = [], response.id
            elif history == "references":
                items = items + [{"type": "item_reference", "id": i.id} for i in response.output]
            else:
                items = items + response.output
            for one in calls:
                result = {"call_id": one.call_id, "output": str(2 * int(one.arguments[-2]))}
                items.append({"type": "function_call_output", **result})

    play(agent, TOOL_LOOP)
    assert play.texts == [tool_loop_as_chat()]


@streams
def test_responses_takes_the_tools_and_roles_of_coding_agents(play, stream, capsys):
    group = {"type": "namespace", "name": "math", "description": "", "tools": [FUNCTION]}
    tools = [{"type": "custom", "name": "patch"}, group, {"type": "web_search"}]

    def agent(client):
        items = [{"role": "developer", "content": [{"type": "input_text", "text": "Be brief."}]}]
        patch, twice = respond(client, stream, input=items + QUESTION, tools=tools).output
        assert (patch.input, twice.namespace, twice.name) == ("+a", "math", "twice")
        items += [*QUESTION, patch, twice]
        for one in (patch, twice):
            items.append({"type": f"{one.type}_output", "call_id": one.call_id, "output": "ok"})
        cut = respond(client, stream, input=items, tools=tools, max_output_tokens=2)
        assert (cut.output_text, cut.incomplete_details.reason) == ("he", "max_output_tokens")

    calls = call('{"input": "+a"}', "patch") + call("{}", "math__twice")
    assert play(agent, [calls + END, f"hello{END}"]).finish == "length"
    assert len(play.texts) == 1 and "system\nBe brief." in play.texts[0]
    assert capsys.readouterr().err.count("web_search is ignored") == 1


@streams
def test_a_tool_search_of_the_client_adds_tools(play, stream):
    tools = [{"type": "tool_search", "execution": "client", "parameters": SCHEMA}]

    def agent(client):
        (search,) = respond(client, stream, input=QUESTION, tools=tools).output
        assert (search.type, search.arguments) == ("tool_search_call", {"a": 1})
        found = {"type": "tool_search_output", "call_id": search.call_id, "tools": [FUNCTION]}
        (twice,) = respond(client, stream, input=[*QUESTION, search, found], tools=tools).output
        assert twice.name == "twice"

    play(agent, [call('{"a": 1}', "tool_search") + END, call("{}") + END])
    assert ["Doubles." in text for text in play.texts] == [False, True]


@streams
@pytest.mark.parametrize("thinks", [False, True])
def test_a_tool_loop_over_messages_is_the_same_sample_as_a_chat(play, stream, thinks):
    def agent(client):
        system = [{"type": "text", "text": "Be brief.", "cache_control": {"type": "ephemeral"}}]
        more = {"system": system, "tools": [ANTHROPIC_TOOL], "messages": list(QUESTION)}
        more |= {"thinking": {"type": "adaptive"}} if thinks else {}
        while (said := message(client, stream, **more)).stop_reason == "tool_use":
            kinds = ["thinking"] * thinks + ["text", "tool_use", "tool_use"]
            assert [block.type for block in said.content] == kinds
            results = [
                {"type": "tool_result", "tool_use_id": one.id, "content": str(2 * one.input["a"])}
                for one in said.content[-2:]
            ]
            more["messages"] += [{"role": "assistant", "content": said.content}]
            more["messages"] += [{"role": "user", "content": results}]
            counted = client.messages.count_tokens(model="any", **more)
        assert (said.content[0].text, said.stop_reason) == ("6", "end_turn")
        assert (said.usage.input_tokens, said.usage.output_tokens) == (counted.input_tokens, 2)

    play(agent, TOOL_LOOP, "Anthropic")
    assert play.texts == [tool_loop_as_chat()]


@streams
def test_messages_says_why_a_reply_ended(play, stream):
    def agent(client):
        for more in ({"stop_sequences": ["x", "END"]}, {"max_tokens": 2}, {}, {}):
            said = message(client, stream, **more)
            seen.append((said.content[0].text, said.stop_reason, said.stop_sequence))

    seen = []
    assert play(agent, ["helloEND", "hello", END], "Anthropic", rl_max_turns=3).finish == "turns"
    assert seen[0] == ("hello", "stop_sequence", "END")
    assert seen[1:] == [("he", "max_tokens", None), ("", "end_turn", None)]


@streams
@pytest.mark.parametrize(
    ("ending", "added", "samples"),
    [("Res:", "Res: 4\n", 1), (END, f"{END}\n", 1), ("Res:", "4", 3)],
)
@pytest.mark.filterwarnings("ignore:deprecated")
def test_completions_that_extend_their_prompt_stay_one_sample(play, stream, ending, added, samples):
    def agent(client):
        # The client's schema has no place for the null finish_reason of OpenAI's own streams.
        client._strict_response_validation = not stream
        prompt = "Q:"
        for _ in range(3):
            got = client.completions.create(model="any", prompt=prompt, stop="Res:", stream=stream)
            choices = [one.choices[0] for one in (got if stream else [got])]
            assert choices[-1].finish_reason == "stop"
            prompt += "".join(choice.text for choice in choices) + added

    reply = " add two and twenty\n"
    assert len(play(agent, [reply + ending] * 3).samples) == samples
    assert play.texts[-1] == "Q:" + (reply + added) * 2 + reply + ending


USE = {"type": "tool_use", "id": "a", "name": "twice", "input": {"a": 1}}
RESULT = {"type": "tool_result", "tool_use_id": "a", "content": [{"type": "text", "text": "2"}]}
BODIES = {
    Completion: {"prompt": ["a"], "stop": ["b"], "max_tokens": 1, "stream_options": {}},
    ChatCompletion: {"messages": QUESTION, "tools": [CHAT_TOOL], "stream": True},
    Messages: {
        "system": "a", "tools": [ANTHROPIC_TOOL], "tool_choice": {"type": "auto"}, "thinking": {},
        "messages": [
            {"role": "assistant", "content": [{"type": "thinking", "thinking": "a"}, USE]},
            {"role": "user", "content": [RESULT]},
        ],
    },
    Responses: {
        "instructions": "a", "text": {"format": {"type": "text"}}, "previous_response_id": None,
        "tools": [{"type": "namespace", "name": "a", "tools": [FUNCTION]}],
        "input": [
            *QUESTION, {"type": "reasoning", "id": "a"},
            {"type": "function_call", "call_id": "a", "name": "twice", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "a", "output": "2"},
        ],
    },
}  # fmt: skip


@pytest.mark.parametrize(
    ("api", "change", "problem"),
    [
        (Completion, {"prompt": [1, 2]}, "prompt must be one string"),
        (Completion, {"logprobs": 0}, "logprobs must be left out"),
        (Responses, {"previous_response_id": "other"}, "the id of a stored response"),
        (Responses, {"text": {"format": {"type": "json_schema"}}}, "text.format must be"),
        (Responses, {"input": [{"role": "user", "content": [{"type": "input_text"}]}]}, "a text"),
        (Responses, {"input": [{"type": "compaction"}]}, "encrypted summary"),
        (Responses, {"tools": [{"type": "function"}]}, "tool 1 has no name"),
        (Messages, {"tool_choice": {"type": "any"}}, "tool_choice.type must be"),
        (Messages, {"messages": [{"role": "assistant", "content": "{"}]}, "cannot be prefilled"),
        (Messages, {"messages": [{"role": "user", "content": [RESULT]}]}, "an earlier call"),
    ],
)
def test_what_cannot_be_served_is_refused(api, change, problem):
    with pytest.raises(YetoError, match=problem):
        api(BODIES[api] | change, {})


def test_an_image_is_a_placeholder_that_training_refuses():
    request = Responses(
        {"input": [{"role": "user", "content": [{"type": "input_image"}]}]}, {}
    ).request
    assert request.messages == [{"role": "user", "content": "(media left out)"}]
    chat = make_chat("qwen")
    model = Model(None, chat, ReplyParser(chat), 9999, 9999)
    with pytest.raises(YetoError, match="not an image"):
        Recorder(model, Prompt([], "", {}, ""), Sampling(9999, chat.stop_ids)).begin(request)


def mutations(value):
    """`value` with one of its parts replaced, in every way."""
    for key in value if isinstance(value, dict) else range(len(value)):
        inner = mutations(value[key]) if isinstance(value[key], dict | list) else ()
        for other in (None, True, -1, 0.5, "", "x", [], [[]], [{}], {}, {"type": []}, *inner):
            changed = copy.copy(value)
            changed[key] = other
            yield changed


@pytest.mark.parametrize("api", BODIES)
def test_a_damaged_body_is_read_or_refused(api):
    chat = make_chat("qwen")
    model = Model(None, chat, ReplyParser(chat), 9999, 9999)
    recorder = Recorder(model, Prompt([], "", {}, ""), Sampling(9999, chat.stop_ids))
    assert recorder.begin(api(BODIES[api], {}).request).context
    for body in mutations(BODIES[api]):
        try:
            recorder.begin(api(body, {}).request)
        except YetoError as error:
            assert error.code == "E_DATA", body
