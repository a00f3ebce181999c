# SPDX-License-Identifier: Apache-2.0
"""Claude Code or Codex repairs a program in a sandbox. The README beside this file has the launch.

Each episode gets an empty home, no files of this machine except /usr, and a network with only
loopback. One port there is forwarded to the policy.
"""

import asyncio
import json
import socket
import subprocess
from contextlib import closing, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import urlsplit

SANDBOX = """bwrap --unshare-all --unshare-user --uid 1000 --gid 1000 --cap-drop ALL
    --die-with-parent --new-session --proc /proc --dev /dev --ro-bind /usr /usr
    --ro-bind /bin /bin --ro-bind /lib /lib --ro-bind-try /lib64 /lib64
    --ro-bind-try /etc/alternatives /etc/alternatives
    --dir /tmp --dir /user --dir /project --chdir /project""".split()
VARIABLES = {"HOME": "/user", "PATH": "/client/codex-path:/usr/bin:/bin", "SHELL": "/bin/bash"}

# Runs in the sandbox. A socket stays in the network in which it was made, whoever accepts on it.
INSIDE = """
import json, os, pathlib, socket, subprocess, sys

job = json.load(sys.stdin)
with socket.socket(fileno=job["channel"]) as channel:
    with socket.create_server(("127.0.0.1", job["port"])) as listener:
        socket.send_fds(channel, [b"."], [listener.fileno()])
for name, text in job["files"].items():
    pathlib.Path(name).parent.mkdir(exist_ok=True)
    pathlib.Path(name).write_text(text)
client = subprocess.run(job["command"], input=job["task"].encode(), stdout=sys.stderr)
if os.path.isfile("program.py"):
    sys.stdout.buffer.write(open("program.py", "rb").read(100_000))
sys.exit(client.returncode)
"""


async def claude(base_url, prompt, metadata):
    variables = {
        "ANTHROPIC_BASE_URL": base_url,
        "ANTHROPIC_API_KEY": "unused",
        "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
    }
    return await repair(
        folder_of("claude_agent_sdk") / "_bundled",
        ["/client/claude", "--print", "--dangerously-skip-permissions"],
        {"/user/.claude/settings.json": json.dumps({"env": variables})},
        base_url,
        prompt,
        metadata["program"],
    )


async def codex(base_url, prompt, metadata):
    config = f"""
        model = "policy"
        model_provider = "yeto"
        model_providers.yeto = {{name = "yeto", base_url = "{base_url}", wire_api = "responses"}}
        analytics.enabled = false
    """
    return await repair(
        folder_of("codex_cli_bin"),
        ["/client/bin/codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access"],
        {"/user/.codex/config.toml": config},
        base_url,
        prompt,
        metadata["program"],
    )


def folder_of(package):
    if not (found := find_spec(package)):
        raise ModuleNotFoundError(f"{package} is missing; pass this example's --requirements")
    return Path(found.origin).parent


async def repair(client_folder, command, settings, base_url, prompt, program):
    """Runs the client on program.py, and hands what it leaves there to the reward."""
    port = urlsplit(base_url).port
    ours, theirs = socket.socketpair()
    job = {
        "command": command,
        "files": {**settings, "program.py": program},
        "task": prompt if isinstance(prompt, str) else prompt[-1]["content"],
        "port": port,
        "channel": theirs.fileno(),
    }
    with ours:
        with theirs:
            sandbox = await asyncio.create_subprocess_exec(
                *SANDBOX,
                *("--ro-bind", client_folder, "/client", "python3", "-c", INSIDE),
                env=VARIABLES,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                pass_fds=[theirs.fileno()],
            )
        forwarding = asyncio.create_task(forward(ours, port))
        try:
            repaired, log = await sandbox.communicate(json.dumps(job).encode())
        finally:  # Yeto cancels an episode at its time limit.
            forwarding.cancel()
            with suppress(ProcessLookupError):
                sandbox.kill()
    if sandbox.returncode:
        raise subprocess.CalledProcessError(sandbox.returncode, command[0], stderr=log)
    return {"answer_to_grade": repaired.decode(errors="replace")}


async def forward(channel, port):
    """Connects whoever calls this port in the sandbox to the same port outside."""
    _, descriptors, _, _ = await asyncio.to_thread(socket.recv_fds, channel, 1, 1)
    if descriptors:  # Otherwise the sandbox did not start.
        listener = socket.socket(fileno=descriptors[0])
        server = await asyncio.start_server(partial(connect, port), sock=listener)
        await server.serve_forever()


async def connect(port, from_client, to_client):
    with closing(to_client), suppress(ConnectionError):
        from_policy, to_policy = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(from_client, to_policy), copy(from_policy, to_client))


async def copy(reader, writer):
    with closing(writer):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
