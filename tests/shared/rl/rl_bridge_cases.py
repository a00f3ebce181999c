# SPDX-License-Identifier: Apache-2.0
"""An agent in a second network namespace, as in a bridged container. test_rl_agent_address.py runs
this in a namespace of its own, which has nothing but loopback."""

import logging
import subprocess
import sys

import pytest

from shared.rl.episodes import END
from shared.rl.rl_agent_fixtures import (
    ScriptedEngine,
    agent_options,
    assert_exact,
    make_chat,
    run_episodes,
)
from yeto.rl.user import user_code

HOST, GUEST = "10.77.0.1", "10.77.0.2"
CLIENT = """
import json, sys, urllib.error, urllib.request
body = json.dumps({"messages": [{"role": "user", "content": "Hi"}]}).encode()
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
try:
    reply = json.load(opener.open(sys.stdin.read() + "/chat/completions", body))
    print(reply["choices"][0]["message"]["content"])
except urllib.error.URLError as error:
    print(getattr(error, "code", "unreachable"))
"""


@pytest.fixture(scope="module")
def ask():
    """Sends a request from the second namespace."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["unshare", "-n", "sh", "-c", "echo; exec cat"], **pipes) as holder:
        holder.stdout.readline()
        inside = f"nsenter -t {holder.pid} -n"
        for command in (
            f"ip link add host type veth peer name guest netns {holder.pid}",
            f"ip address add {HOST}/24 dev host",
            "ip link set host up",
            f"ip route add default via {GUEST}",
            f"{inside} ip address add {GUEST}/24 dev guest",
            f"{inside} ip link set guest up",
            f"{inside} ip link set lo up",
        ):
            subprocess.run(command.split(), check=True)
        client = [*inside.split(), sys.executable, "-I", "-S", "-c", CLIENT]
        yield lambda url: subprocess.check_output(client, input=url, text=True).strip()


def play(monkeypatch, agent, address, count=1):
    monkeypatch.setattr(user_code, "load", lambda name: agent)
    chat = make_chat("qwen")
    engine = ScriptedEngine(chat, [f"hello{END}"] * count)
    options = agent_options(custom_agent_function_path="agent:run", rl_agent_address=address)
    return run_episodes(chat, engine, options, count=count), engine


def test_by_default_a_container_cannot_reach_the_policy(monkeypatch, ask):
    answers = []

    def agent(base_url, prompt, metadata):
        answers.extend([ask(base_url), ask(base_url.replace("127.0.0.1", HOST))])

    play(monkeypatch, agent, None)
    assert answers == ["unreachable"] * 2


@pytest.mark.parametrize("address", [HOST, "0.0.0.0:8100"])
def test_a_container_needs_the_token_of_a_running_episode(monkeypatch, ask, address, caplog):
    urls, answers = [], []

    def agent(base_url, prompt, metadata):
        logging.getLogger("agent").warning("asking %s", base_url)
        wrong = base_url.removesuffix("/v1")[:-8] + "00000000/v1"
        answers.append([ask(url) for url in (wrong, *urls, base_url)])
        urls.append(base_url)
        if len(urls) == 1:
            return {"reward": 1, "url": base_url}
        try:
            raise RuntimeError(f"{base_url} failed")
        except RuntimeError:
            logging.getLogger("agent").exception("giving up")
            raise

    (first, second), engine = play(monkeypatch, agent, address, count=2)
    assert answers == [["401", "hello"], ["401", "401", "hello"]]
    assert urls[0].startswith(f"http://{HOST}:{address.partition(':')[2]}")
    engine.calls.pop()
    assert_exact(first, engine)
    written = f"{caplog.text} {first.metadata} {second.error}"
    assert written.count("/episode-TOKEN/v1") == 5
    assert not any(url.split("/")[3] in written for url in urls)
