# SPDX-License-Identifier: Apache-2.0
"""verl's tools and Miles' generate functions. The quick tests use Yeto's stand-ins for the two
packages, and a slow one repeats them with the real ones."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from shared import engine_envs
from shared.models.chat_fixtures import make_model, make_tokenizer
from shared.rl.episodes import END, call
from shared.rl.rl_agent_fixtures import QUESTION, ScriptedEngine, assert_exact
from shared.rl.rl_runs import lab, rl  # noqa: F401

from yeto.environments import Environment
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.rl.agents import check_agent, open_agent
from yeto.rl.agents.apis._generate import Generate
from yeto.rl.agents.recorder import Turn
from yeto.rl.ports import Sampling
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.rewards import conventions
from yeto.rl.samples import Prompt
from yeto.rl.user import stand_ins, user_code, user_packages
from yeto.rl.user.variables import only_agent_variables

REAL = os.environ.get("YETO_TEST_REAL_PEER")
if REAL == "miles":
    import httpx  # noqa: F401  # If Miles imported it first, the shims for CPUs would replace it.
TOOLS = "--tool-config-path=config/tools.yaml"
FILES = {
    "config/tools.yaml": """
tools:
  - class_name: peer_shop.Prices
    config: {type: native, currency: "${oc.env:SHOP_CURRENCY,EUR}", tax: 1e-1}
    tool_schema:
      type: function
      function:
        name: price
        description: Looks a price up.
        parameters: {type: object, properties: {item: {type: string}}, required: [item]}
""",
    "peer_shop.py": """
from verl.tools.base_tool import BaseTool
from verl.tools.schemas import ToolResponse
from verl.utils.rollout_trace import rollout_trace_op

events = []

class Prices(BaseTool):
    async def create(self, instance_id=None, **kwargs):
        instance, response = await super().create(instance_id)
        self.prices = kwargs["create_kwargs"].get("prices")
        events.append("create")
        return instance, response

    @rollout_trace_op
    async def execute(self, instance_id, parameters, agent_data, **kwargs):
        if parameters["item"] == "away":
            raise ConnectionRefusedError("the shop is closed")
        agent_data.extra_fields["tax"] = self.config["tax"]
        text = f"{self.prices[parameters['item']]} {self.config['currency']}"
        return ToolResponse(text=text), 0.25, {}

    async def calc_reward(self, instance_id, **kwargs):
        return 0.5

    async def release(self, instance_id, **kwargs):
        events.append("release")

def score(data_source, solution_str, ground_truth, extra_info):
    return float(len(extra_info["tool_rewards"]))
""",
    "config/peer_functions.py": '''
from typing import Literal
from verl.tools.function_tool import function_tool
from verl.tools.schemas import ToolResponse
from peer_shop import events

@function_tool
def weigh(items: list[str], unit: Literal["g", "kg"] = "g", rounding: int | None = None) -> dict:
    """Weighs the items.

    Args:
        items (list): What to weigh.
            Note: each one counts once.
        unit: The unit.
        rounding: The step (choices: [1, 10])

    Returns:
        The weight.
    """
    return {"weight": f"{len(items)} {unit}"}

@function_tool("pay")
async def _pay(amount: float):
    """Pays.

    Args:
        amount: How much.
    """
    return ToolResponse(text=f"paid {amount}"), 0.5

@function_tool(schema={"type": "function", "function": {"name": "leave", "description": "Bye."}})
def leave():
    return 7
''',
    "peer_loop.py": """
from miles.rollout.base_types import GenerateFnOutput
from miles.rollout.sglang_rollout import GenerateState
from miles.utils.http_utils import post
from miles.utils.types import Sample

async def generate(args, sample, sampling_params):
    encode = lambda text: GenerateState(args).tokenizer.encode(text, add_special_tokens=False)
    url = f"http://{args.sglang_router_ip}:{args.sglang_router_port}/generate"
    how = getattr(args, "how", "ids")
    sample.tokens, sample.loss_mask = encode(sample.prompt), []
    params = sampling_params | {"max_new_tokens": getattr(args, "turn_tokens", 100)}
    for turn in range(2):
        asked = {"input_ids": sample.tokens}
        if how in ("text", "retokenize", "retokenize_last"):
            asked = {"text": sample.prompt + sample.response}
        if how == "best_of_two":
            await post(url, {**asked, "sampling_params": params})
        out = await post(url, {**asked, "sampling_params": params, "return_logprob": True})
        ids = [token for _, token, _ in out["meta_info"]["output_token_logprobs"]]
        ids = encode(out["text"]) if "retokenize" in how else ids
        seen = f"<result>{turn}</result>"
        sample.tokens = sample.tokens + ids + encode(seen)
        sample.response += out["text"] + seen
        sample.loss_mask += [int("last" not in how or turn)] * len(ids) + [0] * len(encode(seen))
        sample.update_from_meta_info(args, out["meta_info"])
    sample.response_length = len(sample.loss_mask)
    if how == "no_mask":
        sample.loss_mask = None
    if how == "abort":
        sample.status = Sample.Status.ABORTED
    sample.remove_sample = how == "remove"
    sample.reward = {"score": 0.5} if how == "reward" else None
    sample.metadata["label"] = sample.label
    return sample

async def with_input(input):
    return GenerateFnOutput(await generate(input.args, input.sample, input.sampling_params))

async def bad_ids(args, sample, sampling_params):
    url = f"http://{args.sglang_router_ip}:{args.sglang_router_port}/generate"
    await post(url, {"input_ids": [10**9]}, max_retries=1)

async def reward(args, sample):
    return float(sample.response.count("<result>") + sample.tokens[-1] % 2)
""",
}
ROW = {"extra_info": {"tools_kwargs": {"price": {"create_kwargs": {"prices": {"tea": 31}}}}}}


def write_files(folder):
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    write_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    assert not (REAL and stand_ins.is_provided(REAL))
    getattr(sys.modules.get("verl.tools.function_tool"), "FUNCTION_TOOL_REGISTRY", {}).clear()
    for name in [one for one in sys.modules if stand_ins.is_provided(one) or "peer_" in one[:5]]:
        del sys.modules[name]


@pytest.fixture(scope="module")
def chat(tmp_path_factory):
    make_tokenizer("qwen").save_pretrained(folder := tmp_path_factory.mktemp("tokenizer"))
    return ChatTokenizer(folder)


def options_of(*flags):
    return parse(["--training-mode=rl", "--model=m", "--data=d", "--check", *flags])


def generate_flags(how, name="generate"):
    return f"--custom-generate-function-path=peer_loop.{name}", f"--rl-env-arg=how={how}"


async def episode_of(engine, chat, options, columns, **sampling):
    prompt = Prompt(chat.encode_chat(QUESTION), QUESTION, columns, "rows:1")
    async with open_agent(options, engine, chat) as agent:
        limit = options.rollout_max_response_len
        return await agent.run(prompt, Sampling(limit, chat.stop_ids, **sampling))


def play(chat, replies, *flags, columns=ROW):
    if REAL == "miles" and (http := sys.modules.get("miles.utils.http_utils")):
        http._http_client = None  # It belongs to the event loop of an earlier call.
    engine = ScriptedEngine(chat, [reply + END for reply in replies])
    return asyncio.run(episode_of(engine, chat, options_of(*flags), columns)), engine


def trained_text(chat, episode):
    return [chat.decode(one.ids[one.loss_mask], special=True) for one in episode.samples]


def seen_by_reward(function, episode):
    sample = conventions.Sample("", episode.text, {}, episode.messages, episode.metadata)
    return conventions.adapt("reward", function, {})[1]([sample], {})


def test_the_next_turn_of_a_generate_function_may_have_any_id_of_the_vocabulary(chat):
    size, stored = len(chat.tokenizer.backend.get_vocab()), {}

    def ask(ids):
        return Generate(chat, size, {"input_ids": ids}, stored)

    def answer(ids):
        exchange = ask([1])
        turn = Turn(exchange.request, "", [1], None)
        turn.new.extend(ids, [0.0] * len(ids), ())
        exchange.response(turn)

    answer([2])
    assert ask([size - 1]).request.ids == [size - 1]
    with pytest.raises(YetoError, match="token ids below"):
        ask([size])
    answer([size + 3])  # A model with padded embeddings can sample this.
    assert ask([1, size + 3]).request.ids == [1, size + 3]


def test_verl_tools_get_their_config_and_row_and_stay_out_of_the_loss(chat):
    tea = call("price", '{"item": "tea"}')
    episode, engine = play(chat, [tea, "done"], TOOLS)
    assert_exact(episode, engine)
    assert (episode.error, episode.finish, episode.reward) == ("", "stop", None)
    assert trained_text(chat, episode) == [f"{tea}{END}done{END}"]
    assert "Looks a price up." in chat.decode(episode.samples[0].ids)
    assert sys.modules["peer_shop"].events == ["create", "release"]
    text, info = seen_by_reward(
        lambda solution_str, extra_info: (solution_str, extra_info), episode
    )
    assert "31 EUR" in text and text.endswith("done") and "6 * 7" not in text
    assert (info["tool_rewards"], info["rollout_reward_scores"]) == ([0.25], {"price": 0.5})
    assert (info["num_turns"], info["tax"]) == (4, 0.1)


def test_verl_tools_tell_the_model_its_mistakes_but_an_outage_loses_the_episode(chat):
    replies = [call("steal", "{}"), call("price", '{"item": "gold"}'), "done"]
    results = [one["content"] for one in play(chat, replies, TOOLS)[0].messages[1::2]]
    assert "Unknown function 'steal'" in results[0]
    assert results[1] == "Error executing tool 'price': 'gold'"
    episode, _ = play(chat, [call("price", '{"item": "away"}')], TOOLS)
    assert episode.finish == "error" and "the shop is closed" in episode.error
    assert sys.modules["peer_shop"].events == ["create", "release"] * 2


def test_verl_function_tools_are_described_and_called_as_in_verl(chat, tmp_path, monkeypatch):
    flags = "--tool-config-path=config/peer_functions.py", "--rollout-max-prompt-len=3000"
    user_code.pack(options_of(*flags), tmp_path / "code")
    shutil.rmtree("config")
    Path("peer_shop.py").unlink()
    monkeypatch.setenv(user_code.VARIABLE, str(tmp_path / "code"))
    assert "verl's tools: leave, pay, weigh;" in check_agent(options_of(*flags), chat)[0]
    replies = [call("weigh", '{"items": ["a"]}'), call("pay", '{"amount": 2}'), call("leave", "{}")]
    episode, _ = play(chat, [*replies, call("pay", "{}"), "done"], *flags)
    *results, mistake = [one["content"] for one in episode.messages if one["role"] == "tool"]
    assert results == ['{"weight": "1 g"}', "paid 2", "7"]
    assert mistake.startswith("Error executing tool 'pay': ") and "amount" in mistake
    assert episode.metadata["tool_rewards"][:3] == [0, 0.5, 0]
    properties = {
        "items": {"type": "array", "description": "What to weigh. Note: each one counts once."},
        "unit": {"type": "string", "description": "The unit.", "enum": ["g", "kg"]},
        "rounding": {"type": "integer", "description": "The step", "enum": [1, 10]},
    }
    parameters = {"type": "object", "properties": properties, "required": ["items"]}
    function = {"name": "weigh", "description": "Weighs the items.", "parameters": parameters}
    shown = json.dumps({"type": "function", "function": function})
    assert shown in chat.decode(episode.samples[0].ids)


def test_verl_function_tools_are_missed_in_a_file_without_them(chat):
    with pytest.raises(YetoError, match="has no function tools"):
        check_agent(options_of("--tool-config-path=peer_shop.py"), chat)


def test_verl_tools_have_its_limits_on_calls_and_results(chat, monkeypatch):
    monkeypatch.setenv("SHOP_CURRENCY", "x" * 300)
    replies = [call("price", '{"item": "tea"}') * 2, "done"]

    def results(*settings):
        episode, _ = play(chat, replies, TOOLS, "--rollout-max-response-len=2000", *settings)
        return [one["content"] for one in episode.messages if one["role"] == "tool"]

    assert results() == [f"31 {'x' * 125}...(truncated)...{'x' * 128}"]
    settings = "max_parallel_calls=2", "max_tool_response_length=2"
    settings += ("tool_response_truncate_side=right",)
    assert results(*(f"--rl-env-arg={one}" for one in settings)) == ["31...(truncated)"] * 2


@pytest.mark.parametrize(
    "flags", [*map(generate_flags, ["ids", "text", "no_mask"]), generate_flags("ids", "with_input")]
)
def test_miles_function_makes_one_exact_sample(chat, flags, caplog):
    episode, engine = play(chat, ["hello there", "done"], *flags, columns={"label": "42"})
    assert (episode.error, episode.finish, episode.metadata["label"]) == ("", "stop", "42")
    assert_exact(episode, engine)
    assert trained_text(chat, episode) == [f"hello there{END}done{END}"]
    response = seen_by_reward(lambda args, sample: sample.response, episode)
    assert response == f"hello there{END}<result>0</result>done{END}<result>1</result>"
    assert "is ignored" not in caplog.text


def test_miles_function_and_its_reward_get_the_column_of_label_key(chat):
    flags = *generate_flags("ids"), "--rl-env-arg=label_key=reward_model"
    episode, _ = play(chat, ["a", "b"], *flags, columns={"reward_model": {"ground_truth": 1}})
    label = seen_by_reward(lambda args, sample: sample.label, episode)
    assert label == episode.metadata["label"] == {"ground_truth": 1}


def test_miles_function_that_tokenizes_again_trains_what_was_sampled(chat):
    episode, engine = play(chat, ["hello there", "done"], *generate_flags("retokenize"))
    assert chat.encode(f"hello there{END}") != engine.calls[0][2].ids
    assert_exact(episode, engine)
    episode, _ = play(chat, ["hello there", "done"], *generate_flags("retokenize_last"))
    assert trained_text(chat, episode) == [f"done{END}"]


def test_miles_function_chooses_the_trained_tokens(chat):
    episode, _ = play(chat, ["one", "two"], *generate_flags("last"))
    assert trained_text(chat, episode) == [f"two{END}"]
    (sample,) = episode.samples
    assert [tuple(span) for span in sample.versions] == [(len(sample.ids) - 4, len(sample.ids), 1)]
    assert not sample.logprobs[~sample.loss_mask].any()
    episode, _ = play(chat, ["a", "b", "c", "d"], *generate_flags("best_of_two"))
    assert "".join(trained_text(chat, episode)) == f"b{END}d{END}"


def test_miles_function_ends_at_stop_strings_and_limits(chat):
    episode, _ = play(chat, ["a;b", "c;d"], *generate_flags("text"), "--rollout-stop=;")
    assert trained_text(chat, episode) == ["a;c;"]
    for limit, finish in ("--rl-max-turns=1", "turns"), ("--rollout-max-response-len=5", "length"):
        episode, engine = play(chat, ["one"], *generate_flags("ids"), limit)
        assert (episode.error, episode.finish, episode.lacks_final_reward) == ("", finish, True)
        assert_exact(episode, engine)


def test_miles_function_gives_a_reward_or_drops_its_episode(chat):
    assert play(chat, ["a", "b"], *generate_flags("reward"))[0].reward == 0.5
    assert "aborted" in play(chat, ["a", "b"], *generate_flags("abort"))[0].error
    assert "leaves no token" in play(chat, ["a", "b"], *generate_flags("remove"))[0].error
    episode, engine = play(chat, [], *generate_flags("ids", "bad_ids"))
    assert episode.error.endswith("a list of token ids below 274") and not engine.calls


@pytest.mark.parametrize(
    ("old", "new", "flag", "words"),
    [
        ("tools:", "tool:", "", "lists no tools"),
        ("{type: native", "{{", "", "not valid YAML"),
        ("native", "mcp", "", "type mcp are not supported"),
        ("name: price", "title: price", "", "no function.name"),
        (",EUR", "", "", "--reward-env SHOP_CURRENCY"),
        ("Prices", "score", "", "not a tool class"),
        ("peer_shop.Prices", "verl.tools.absent.Tool", "", "only a few modules of verl"),
        ("", "", "--rl-env-arg=turns=3", "use one of: max_parallel_calls"),
        ("", "", "--rl-env-arg=max_parallel_calls=0", "positive integer"),
        ("", "", "--rl-env=a:B", "--tool-config-path and --rl-env exclude each other"),
        ("", "", "--rl-agent-address=127.0.0.1", "has no use"),
    ],
)
def test_a_bad_tool_config_is_refused(chat, old, new, flag, words):
    Path("config/tools.yaml").write_text(FILES["config/tools.yaml"].replace(old, new))
    with pytest.raises(YetoError) as refusal:
        check_agent(options_of(TOOLS, *filter(None, [flag])), chat)
    assert words in f"{refusal.value.what} {refusal.value.hint}"


@pytest.mark.parametrize(
    ("error", "code"), [("KeyError('url')", "E_CONFIG"), ("OSError('timed out')", "E_UNREACHABLE")]
)
def test_only_a_tool_whose_service_is_away_is_worth_a_restart(chat, error, code):
    constructor = f"(BaseTool):\n    def __init__(self, **_): raise {error}"
    Path("peer_shop.py").write_text(FILES["peer_shop.py"].replace("(BaseTool):", constructor))
    with pytest.raises(YetoError, match="cannot be made") as failure:
        play(chat, [], TOOLS)
    assert failure.value.code == code


def test_the_files_travel_and_run_from_their_copy(chat, tmp_path, monkeypatch):
    Path("peer_specs.py").write_text("specs = []")
    flags = *generate_flags("ids"), "--rl-env-arg=tool_specs_path=peer_specs.specs"
    user_code.pack(options_of(TOOLS), tmp_path / "code")
    user_code.pack(options_of(*flags), tmp_path / "code")
    assert (tmp_path / "code/peer_specs.py").exists()
    shutil.rmtree("config")
    for path in tmp_path.glob("peer_*.py"):
        path.unlink()
    monkeypatch.setenv(user_code.VARIABLE, str(tmp_path / "code"))
    assert "price" in check_agent(options_of(TOOLS), chat)[0]
    assert "peer_loop" in check_agent(options_of(*flags), chat)[0]


def test_a_key_in_the_tool_config_is_not_stored(tmp_path):
    with open("config/tools.yaml", "a") as file:
        file.write("api_key: a1b2c3d4e5f6g7h8i9j0\n")
    with pytest.raises(YetoError, match="cannot be stored") as refusal:
        user_code.pack(options_of(TOOLS), tmp_path / "code")
    assert "a1b2" not in str(refusal.value) and not list(tmp_path.glob("code/**/*.yaml"))


def test_a_variable_of_the_tool_config_must_be_named(monkeypatch):
    monkeypatch.setenv("SHOP_CURRENCY", "USD")
    with only_agent_variables(options_of(TOOLS, "--reward-env=SHOP_CURRENCY")):
        assert os.environ["SHOP_CURRENCY"] == "USD"
    with pytest.raises(YetoError, match="SHOP_CURRENCY"), only_agent_variables(options_of(TOOLS)):
        pass


def test_a_module_that_only_the_trainers_environment_has_is_left_to_the_islands(chat, caplog):
    Path("peer_shop.py").write_text("from verl.utils.reward_score import math_dapo")
    check_agent(options_of(TOOLS, "--rl-backend=verl"), chat)
    assert "only the islands have verl" in caplog.text


def test_a_rented_machine_needs_requirements_only_beyond_the_stand_ins():
    options = options_of(TOOLS, "--trainer-remote", "--code-host=rented")
    targets = user_packages.prepare_launch(options, Environment("native", None, False))
    user_packages.check_imports(targets, refuses=True)
    Path("peer_shop.py").write_text(FILES["peer_shop.py"] + "from verl.utils import reward_score\n")
    with pytest.raises(YetoError, match="your code imports verl"):
        user_packages.check_imports(targets, refuses=True)


@pytest.mark.slow(reason="imports the real frameworks")
@pytest.mark.parametrize("name", ["verl", "miles"])
def test_the_real_package(name, tmp_path):
    command = [
        engine_envs.engine_python(name),
        "-m",
        "pytest",
        "-q",
        f"--basetemp={tmp_path}/inner",
    ]
    command += [__file__, "-k", f"test_{name}_"]
    variables = os.environ | {"YETO_TEST_REAL_PEER": name}
    subprocess.run([*engine_envs.LOOPBACK_ONLY, *command], env=variables, check=True)


class CallsFirst:
    """The real engine, after a first reply that calls the tool: no random model would."""

    def __init__(self, engine, chat):
        self._engines = iter([ScriptedEngine(chat, [call("price", '{"item": "tea"}') + END])])
        self._real = engine

    async def generate(self, ids, sampling):
        return await next(self._engines, self._real).generate(ids, sampling)


@pytest.mark.slow(reason="starts the hf engine")
def test_both_have_the_log_probs_of_transformers(tmp_path):
    from shared.rl import rl_engine_fixtures as real

    from yeto.engines import open_engines

    base = make_model(tmp_path / "base", "qwen", max_position_embeddings=2048)
    version, chat = real.make_adapter(base, tmp_path / "adapter", 3), ChatTokenizer(base)
    sampling = {"temperature": 0.7, "seed": 5}

    async def main():
        options = real.engine_options(base)
        async with open_engines(options, base, tmp_path / "scratch", [0], False) as engine:
            await engine.activate(version.policy)
            tools = options_of(TOOLS, "--rollout-max-response-len=150")
            episodes = [await episode_of(CallsFirst(engine, chat), chat, tools, ROW, **sampling)]
            for how in ("ids", "text", "retokenize"):
                options = options_of(*generate_flags(how), "--rl-env-arg=turn_tokens=12")
                episodes.append(await episode_of(engine, chat, options, {}, **sampling))
            return episodes

    for episode, result in zip(asyncio.run(main()), ["31 EUR", *["<result>0"] * 3], strict=True):
        assert episode.error == "" and result in chat.decode(episode.samples[-1].ids)
        assert result not in "".join(trained_text(chat, episode))
        for sample in episode.samples:
            ids = sample.ids.tolist()
            expected = real.reference_logprobs(version.reference, ids, Sampling(1, (), 0.7)).numpy()
            sampled = [at for b, e, v in sample.versions if v == 3 for at in range(b, e)]
            assert (
                max(abs(sample.logprobs[at] - expected[at - 1]) for at in sampled) < real.TOLERANCE
            )


@pytest.mark.slow(reason="a whole run")
@pytest.mark.parametrize("name", ["verl", "miles"])
def test_a_launch_with_the_default_length_trains(rl, name):  # noqa: F811
    write_files(rl.lab.folder)
    model = make_model(rl.lab.folder / "chat-model", "qwen", max_position_embeddings=1024 + 600)
    row = {"prompt": QUESTION, "data_source": "shop", "label": "1", "log": str(rl.scored), **ROW}
    rows = [json.dumps(row | {"number": n}) + "\n" for n in range(8)]
    (rl.lab.folder / "rows.jsonl").write_text("".join(rows))
    flags = [*generate_flags("text"), "--rl-env-arg=turn_tokens=6"]
    flags += ["--reward-function=peer_loop.reward"]
    if name == "verl":
        flags = [TOOLS, "--reward-function=peer_shop.score", "--reward-function=rewards:low_ids"]
    common = "--model", model, "--data=rows.jsonl", "--total-steps=2", "--rl-max-turns=3"
    run = rl.start(name, *common, *flags, group=(2, 4))
    run.expect_end("SUCCEEDED")
    assert run.rounds()[0]["rl"]["mismatch"] < 1e-4 and run.rounds()[0]["rl"]["dropped"] == 0
    assert '"600"' in (run.folder / "run.json").read_text()
    assert (run.output / "adapter_model.safetensors").exists()
