# SPDX-License-Identifier: Apache-2.0
"""`yeto serve` with several results, on other addresses, and its health route."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from threading import Thread

import anthropic
import openai
import psutil
import pytest
from shared import engine_envs
from shared.models.chat_fixtures import talk
from shared.openai_server import Server
from shared.rl.isolation import run_isolated
from shared.serving.own_server import serving
from shared.serving.stages import TOKENS, make_adapter, make_base, make_stages, write_manifest

from yeto.api.command import program

slow = pytest.mark.slow(reason="starts one more server")
ADAPTERS = "own", "plain", "kind"
KEY = "sesame"


@pytest.fixture(scope="module")
def stages(tmp_path_factory):
    return make_stages(tmp_path_factory.mktemp("stages"))


@pytest.fixture(scope="module")
def served(stages):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(stages["base"].folder.parent)
        patch.setenv("SERVED_KEY", KEY)
        with serving(*ADAPTERS, "--host=127.0.0.2", "--api-key-env=SERVED_KEY") as about:
            yield about


def client(url, key=KEY):
    return openai.OpenAI(base_url=url, api_key=key, max_retries=0)


def health(url):
    try:
        with urllib.request.urlopen(url.removesuffix("/v1") + "/health", timeout=60) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.status, error.read()


def wait_for_health(url, status):
    deadline = time.monotonic() + 300
    while (found := health(url))[0] != status:
        assert time.monotonic() < deadline
        time.sleep(0.02)  # Polls, since the server announces no change of its health.
    return found[1]


def complete(text):
    """Without a character that the token limit has cut."""
    return re.sub(r"[\s\ufffd]+$", "", text).strip()


def check_answers(stages, url):
    """The long question fills the prefix cache, and the second round finds it there."""
    gpt, cases = client(url), list(product(["Why?", "Tell me more. " * 8], stages))
    assert [one.id for one in gpt.models.list()] == [*ADAPTERS, "base"]

    def ask(case):
        text, name = case
        reply = gpt.chat.completions.create(model=name, messages=talk(text), max_tokens=TOKENS)
        assert reply.model == name and reply.usage.prompt_tokens == len(stages[name].prompt(text))
        return complete(reply.choices[0].message.content)

    wanted = [complete(stages[name].answer(text)) for text, name in cases]
    assert len(set(wanted[: len(stages)])) == len(stages)
    with ThreadPoolExecutor(len(cases)) as pool:
        assert list(pool.map(ask, cases * 2)) == wanted * 2


def test_concurrent_requests_get_the_adapter_and_form_that_they_name(stages, served):
    assert served["url"].startswith("http://127.0.0.2:") and not served["commands"]
    assert served["models"] == [*ADAPTERS, "base"]
    check_answers(stages, served["url"])


def test_an_unknown_name_is_answered_with_the_names(served):
    asked = dict(messages=talk("a"), max_tokens=1)
    with pytest.raises(openai.NotFoundError, match="own, plain, kind, base") as caught:
        client(served["url"]).chat.completions.create(model="gpt", stream=True, **asked)
    assert caught.value.code == "model_not_found"
    claude = anthropic.Anthropic(base_url=served["url"].removesuffix("/v1"), api_key=KEY)
    with pytest.raises(anthropic.NotFoundError, match="own, plain, kind, base"):
        claude.messages.create(model="Own", **asked)
    assert claude.messages.create(model="kind", **asked).model == "kind"
    assert client(served["url"]).models.retrieve("kind").id == "kind"
    assert claude.models.retrieve("kind").display_name == "kind"
    with pytest.raises(openai.NotFoundError, match="own, plain, kind, base"):
        client(served["url"]).models.retrieve("gpt")


def test_only_health_needs_no_key(served):
    assert health(served["url"]) == (200, b'{"status": "ok"}')
    with pytest.raises(openai.AuthenticationError):
        client(served["url"], "wrong").models.list()
    with pytest.raises(openai.PermissionDeniedError):
        client(served["url"]).models.list(extra_headers={"Host": "rebound.example"})


@slow
def test_health_fails_until_a_dead_engine_is_back_with_all_adapters(stages, served):
    (engine,) = psutil.Process(served["pid"]).children()
    os.kill(engine.pid, signal.SIGKILL)
    assert wait_for_health(served["url"], 503) == b'{"status": "unavailable"}'
    wait_for_health(served["url"], 200)
    check_answers(stages, served["url"])


def test_ipv6_and_the_health_of_a_server_at_a_url(stages):
    with Server() as engine:
        Thread(target=engine.serve_forever, args=[0.01], daemon=True).start()
        with serving(stages["base"].folder, "--url", engine.url, "--host=::1") as about:
            assert about["url"].startswith("http://[::1]:") and health(about["url"])[0] == 200
            models, name = client(about["url"]).models, str(stages["base"].folder)
            assert [one.id for one in models.list()] == [name] == about["models"]
            assert models.retrieve(name).id == models.retrieve("any").id == name
            engine.shutdown()
            engine.server_close()
            assert health(about["url"])[0] == 503


def refusal(*words):
    command = [*engine_envs.LOOPBACK_ONLY, program(), "serve", *map(str, words), "--port=0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode in (64, 65), done.stderr
    return done.stderr


@pytest.mark.parametrize(
    ("host", "said"),
    [
        ("0.0.0.0", "needs --api-key-env"),
        pytest.param("::", "needs --api-key-env", marks=slow),
        pytest.param("0", "needs --api-key-env", marks=slow),
        pytest.param("http://a:1", "without a scheme", marks=slow),
    ],
)
def test_a_host_beyond_loopback_needs_a_key(stages, host, said):
    assert said in refusal(stages["own"].folder, f"--host={host}")


@slow
def test_what_cannot_share_an_engine_is_refused(stages, tmp_path):
    own, base = stages["own"].folder, stages["base"]
    foreign = make_adapter(make_base(tmp_path / "other", "qwen"), tmp_path / "foreign", 1)
    assert f"has the base {tmp_path / 'other'}" in refusal(own, foreign.folder)
    assert "is a whole model" in refusal(own, base.folder)
    dora = make_adapter(base, tmp_path / "dora", 1, use_dora=True)
    assert f"hf cannot apply {dora.folder}" in refusal(own, dora.folder)
    kind = stages["kind"].folder
    assert "SGLang needs a GPU" in refusal(own, kind, "--engine=sglang", "--device=cpu")
    assert "--url takes one result" in refusal(own, kind, "--url=http://127.0.0.1:1/v1")


@slow
def test_adapters_with_other_image_sizes_are_refused(tmp_path):
    from peft import LoraConfig, get_peft_model
    from shared.models.vision_fixtures import make_vision_model
    from transformers import AutoModelForImageTextToText

    base = make_vision_model(tmp_path / "base", "idefics3")
    lora = LoraConfig(r=4, target_modules=r".*text_model.*q_proj")
    model = get_peft_model(AutoModelForImageTextToText.from_pretrained(base), lora)
    for name in "usual", "small":
        model.save_pretrained(tmp_path / name)
    write_manifest(tmp_path / "small", recipe={"image_max_pixels": "1024"})
    assert "another image size" in refusal(tmp_path / "usual", tmp_path / "small")


@slow
def test_any_name_of_the_machine_works_with_the_key(stages, monkeypatch):
    monkeypatch.setenv("SERVED_KEY", KEY)
    run_isolated(__file__, "everywhere", stages["own"].folder)


def everywhere(result):
    with serving(result, "--host=::", "--api-key-env=SERVED_KEY") as about:
        name, port = socket.gethostname(), about["url"].rpartition(":")[2]
        assert about["url"] == f"http://{name}:{port}"
        assert all(f"http://{name}:" in line for line in about["commands"].values())
        for host in "127.0.0.1", "[::1]":
            gpt, known = client(f"http://{host}:{port}"), {"Host": "box.example"}
            assert gpt.models.list(extra_headers=known | {"Origin": "http://box.example:3000"}).data
            with pytest.raises(openai.PermissionDeniedError):
                gpt.models.list(extra_headers=known | {"Origin": "https://page.example"})
            with pytest.raises(openai.AuthenticationError):
                client(f"http://{host}:{port}", "wrong").models.list(extra_headers=known)


@slow
def test_vllm_serves_several_adapters(tmp_path, monkeypatch):
    monkeypatch.delenv("TRITON_INTERPRET")
    run_isolated(__file__, "on_vllm", tmp_path, engine_envs.engine_python("vllm"))


def on_vllm(folder, python):
    stages = make_stages(Path(folder))
    os.chdir(folder)
    with serving(*ADAPTERS, "--engine=vllm", "--rollout-python", python) as about:
        check_answers(stages, about["url"])


if __name__ == "__main__":  # In a network with only loopback.
    globals()[sys.argv[1]](*sys.argv[2:])
