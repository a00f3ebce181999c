# SPDX-License-Identifier: Apache-2.0
"""Goal: with TERM blocked, as in a Slurm job, agents can end their children."""

import subprocess
import sys

SCRIPT = """
import asyncio, signal, subprocess
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
from yeto.learner.process.signals import StopRequest
from yeto.rl.agents.user_threads import UserLoop, UserThread

def agent():
    signal.raise_signal(signal.SIGTERM)
    child = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    child.terminate()
    child.communicate()
    return child.returncode

async def async_agent():
    return agent()

stop = StopRequest(900)
stop.install(ignore=False)
for function in agent, async_agent:
    assert asyncio.run(UserThread(UserLoop()).call(function)) == -signal.SIGTERM
assert not stop.requested
signal.raise_signal(signal.SIGINT)
assert stop.requested
"""


def test_term_ends_an_agents_child_but_not_the_learner():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True, timeout=900)
