# SPDX-License-Identifier: Apache-2.0
"""--rl-agent-address."""

import socket
import subprocess
import sys

import pytest
from shared.engine_envs import LOOPBACK_ONLY
from shared.paths import SHARED
from shared.rl.rl_agent_fixtures import EXAMPLES, agent_options

from yeto.errors import YetoError
from yeto.rl.agents import check_agent


def check(address, remote=False):
    agent = f"{EXAMPLES}/calculator_agent.py:run"
    more = {"rl_agent_address": address, "rollout_remote": remote}
    return check_agent(agent_options(custom_agent_function_path=agent, **more))[0]


def test_an_agent_in_another_network_namespace(tmp_path):
    if subprocess.run([*LOOPBACK_ONLY, "true"]).returncode:
        pytest.skip("this user may not create network namespaces")
    tests = SHARED / "rl/rl_bridge_cases.py"
    command = [sys.executable, "-m", "pytest", "-q", f"--basetemp={tmp_path}", tests]
    subprocess.run([*LOOPBACK_ONLY, *command], check=True)


@pytest.mark.parametrize(
    "address", ["", ":80", "host:port", "host:70000", "http://host", "me@host"]
)
def test_a_malformed_address_is_refused(address):
    with pytest.raises(YetoError, match="takes HOST or HOST:PORT"):
        check(address, remote=True)


def test_a_port_in_use_is_refused_only_for_this_machine():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        assert f"listens on {address}" in check(address, remote=True)
        with pytest.raises(YetoError, match="cannot listen"):
            check(address)
