# SPDX-License-Identifier: Apache-2.0
"""`yeto merge --gguf` with the real llama.cpp and Ollama."""

import json
import os
import shutil
import sys

import pytest
from shared.engine_envs import find_conda, llama_cpp_converter
from shared.models.chat_fixtures import make_model, talk
from shared.serving import tiny
from shared.serving.calls import UNTIDY_TOOLS
from shared.serving.programs import (
    Served,
    isolated,
    llama_cpp,
    llama_cpp_variables,
    merge,
    ollama,
    path_with_server_flags,
    sglang,
    transformers5,
    vllm,
)

if not find_conda():  # `make test` must pass on such a machine too.
    pytestmark = pytest.mark.slow(reason="needs micromamba or conda")
slow = pytest.mark.slow(reason="one more conversion")
slow_start = pytest.mark.slow(reason="the server takes a minute to start")
YETO = os.environ["YETO_BIN"]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    base = tiny.gemma_model(tmp_path_factory.mktemp("gguf") / "base")
    rows = [*tiny.topic_rows(), tiny.tool_round()]
    adapter = tiny.memorize(base, rows, "--template-arg=enable_thinking=false")
    return Served(base, adapter=adapter)


@pytest.fixture(scope="module")
def converted(trained):
    out = trained.model.with_name("out")
    return Served(out, merge(trained.adapter, out, "--gguf=Q8_0")["gguf"])


def test_llama_cpp_and_ollama_give_the_trained_answers(trained, converted):
    gguf = converted.gguf
    assert sorted(os.listdir(f"{converted.model}-gguf")) == ["Modelfile", "model-q8_0.gguf"]
    assert gguf["bytes"] == os.path.getsize(gguf["file"])
    assert gguf["check"]["stop_token"] == "<end_of_turn>"
    assert gguf["check"]["tool_calls"]
    agreement = gguf["check"]["agreement"]
    assert agreement["kl"] < 0.01 * agreement["kl_from_base"]
    isolated(YETO, "verify", converted.model, "--deep")

    questions = [row[:-1] for row in tiny.topic_rows()]
    questions.append(talk("Help", "billing", "Help with my parcel", system="Be brief."))
    *expected, untrained = transformers5(trained, questions)
    assert [reply.text for reply in expected] == list(tiny.TOPICS.values())
    for program in (llama_cpp, ollama):
        *replies, last = program(converted, questions)
        assert replies == expected
        assert last.prompt_tokens == untrained.prompt_tokens


@pytest.mark.parametrize(
    "program", [llama_cpp, ollama, *(pytest.param(one, marks=slow_start) for one in (vllm, sglang))]
)
def test_the_printed_command_completes_a_tool_round(trained, converted, program):
    question, call, result, answer = tiny.tool_round()
    questions = [[question], [question, call, result]]
    expected = transformers5(trained, questions, UNTIDY_TOOLS)
    assert expected[0].calls == [("find", {"word": "my"})]
    assert expected[1].text == answer["content"]
    assert program(converted, questions, UNTIDY_TOOLS) == expected


@slow
def test_the_python_api_quantizes_a_whole_model(trained, tmp_path):
    assert merge(trained.adapter, tmp_path / "merged")["gguf"] is None
    code = "import json, sys, yeto; print(json.dumps(yeto.merge(*sys.argv[1:], gguf='q4_k_m')))"
    command = [sys.executable, "-c", code, tmp_path / "merged", f"{tmp_path}/a b/"]
    gguf = json.loads(isolated(*command, **llama_cpp_variables()))["gguf"]
    assert sorted(os.listdir(tmp_path / "a b-gguf")) == ["Modelfile", "model-q4_k_m.gguf"]
    assert gguf["bytes"] < 0.5 * os.path.getsize(tmp_path / "merged/model.safetensors")
    assert gguf["check"]["agreement"]["kl_from_base"] is None


@slow
@pytest.mark.parametrize(
    ("override", "problem"),
    [
        ("tokenizer.ggml.add_space_prefix=bool:true", "other token IDs"),
        ("gemma3.attention.layer_norm_rms_epsilon=float:10", "its answers differ"),
        ("gemma3.block_count=int:7", "cannot run it"),
    ],
)
def test_the_check_fails_if_llama_cpp_reads_the_model_differently(
    trained, tmp_path, override, problem
):
    path = path_with_server_flags(tmp_path, f"--override-kv {override}")
    error = merge(trained.adapter, tmp_path / "out", "--gguf=f16", code=65, PATH=path)
    assert problem in error["what"]
    assert (tmp_path / "out-gguf/model-f16.gguf").exists()


def test_the_check_fails_if_llama_cpp_returns_a_tool_call_as_text(trained, tmp_path):
    path = path_with_server_flags(tmp_path, "--skip-chat-parsing")
    error = merge(trained.adapter, tmp_path / "out", "--gguf=f16", code=65, PATH=path)
    assert "a tool call is returned as text" in error["what"]
    assert sorted(os.listdir(tmp_path / "out-gguf")) == ["Modelfile", "model-f16.gguf"]


@slow
def test_the_check_fails_if_a_small_update_is_lost(trained, tmp_path):
    adapter = shutil.copytree(trained.adapter, tmp_path / "adapter")
    (adapter / "yeto_manifest.json").unlink()
    config = json.loads((adapter / "adapter_config.json").read_text())
    (adapter / "adapter_config.json").write_text(json.dumps(config | {"lora_alpha": 1}))
    base = merge(trained.model, tmp_path / "base", "--gguf=f16", "--gguf-check=0")["gguf"]
    assert base["check"] is None
    path = path_with_server_flags(tmp_path, f"-m {base['file']}")
    error = merge(adapter, tmp_path / "out", "--gguf=q4_0", code=65, PATH=path)
    assert "answers like the base model" in error["what"]


@slow
def test_the_check_fails_if_llama_cpp_misses_the_stop_token(trained, tmp_path):
    model = shutil.copytree(trained.model, tmp_path / "model")
    config = json.loads((model / "tokenizer_config.json").read_text())
    config["chat_template"] = config["chat_template"].replace("<end_of_turn>", "<mask>")
    (model / "tokenizer_config.json").write_text(json.dumps(config))
    (model / "generation_config.json").write_text('{"eos_token_id": [1, 6]}')
    error = merge(model, tmp_path / "out", "--gguf=f16", code=65)
    assert "does not stop at <mask>" in error["what"]


@slow
@pytest.mark.parametrize(
    ("architecture", "problem"),
    [("NewForCausalLM", "the architecture NewForCausalLM"), ("LlamaForCausalLM", "tokenizer")],
)
def test_an_unsupported_model_stays_merged(tmp_path, architecture, problem):
    config = make_model(tmp_path / "model") / "config.json"
    config.write_text(config.read_text().replace("LlamaForCausalLM", architecture))
    error = merge(config.parent, tmp_path / "out", "--gguf=f16", code=65)
    assert "does not support" in error["what"] and problem in error["what"]
    assert sorted(os.listdir(tmp_path)) == ["model", "out"]
    isolated(YETO, "verify", tmp_path / "out", "--deep")
    assert f"yeto merge {tmp_path}/out --out NEW --gguf f16" in error["hint"][0]
    retry = [YETO, "merge", tmp_path / "out", f"--out={tmp_path}/new", "--gguf=f16"]
    assert "tensors copied" in isolated(*retry, code=65, **llama_cpp_variables())


@pytest.mark.parametrize("dry_run", ["--dry-run", "--no-dry-run"])
@pytest.mark.parametrize(
    ("flags", "variables", "code", "message"),
    [
        ("--gguf=q9", {}, 64, "q4_k_m"),
        ("--gguf=iq2_xs", {}, 64, "importance matrix"),
        ("--gguf=f16 --llama-cpp=absent", {}, 11, "no llama.cpp in absent"),
        ("--gguf=f16", {"YETO_LLAMA_CPP_PYTHON": "false"}, 11, "yeto[gguf]"),
    ],
)
def test_mistakes_are_refused_before_any_work(
    trained, tmp_path, dry_run, flags, variables, code, message
):
    variables = {"YETO_LLAMA_CPP_PYTHON": "true"} | variables  # That starts at once.
    error = merge(
        trained.adapter, tmp_path / "out", dry_run, *flags.split(), code=code, **variables
    )
    assert message in str(error)
    assert not os.listdir(tmp_path)


def test_a_dry_run_names_the_converter_and_looks_at_the_folder(trained, tmp_path):
    arguments = trained.adapter, tmp_path / "out", "--gguf=f16", "--dry-run"
    gguf = merge(*arguments, YETO_LLAMA_CPP_PYTHON="true")["gguf"]
    assert gguf["converter"] == str(llama_cpp_converter() / "convert_hf_to_gguf.py")
    assert not os.listdir(tmp_path)
    (tmp_path / "out-gguf/mine").mkdir(parents=True)
    assert "not empty" in merge(*arguments, code=2)["what"]


def test_the_disk_must_have_space_for_both_models(trained, tmp_path):
    size = 2 * os.path.getsize(trained.model / "model.safetensors")
    mount = f'mount -t tmpfs -o size={size} none {tmp_path} && exec "$@"'
    command = ["unshare", "-m", "sh", "-c", mount, "sh", YETO, "merge", trained.adapter]
    command += [f"--out={tmp_path}/out", "--dry-run", "-o", "json"]
    isolated(*command)
    variables = llama_cpp_variables() | {"YETO_LLAMA_CPP_PYTHON": "true"}
    assert "the disk has" in isolated(*command, "--gguf=f32", code=2, **variables)
