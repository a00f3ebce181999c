# SPDX-License-Identifier: Apache-2.0
"""Runs Codex and Claude Code with an empty home and environment, and only loopback."""

import os
import shlex
import shutil
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from shared.engine_envs import LOOPBACK_ONLY, install

# A socket belongs to the network that it was made in, whichever process holds it.
_SEND_LISTENER = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
socket.send_fds(socket.socket(fileno=0), [b"."], [listener.fileno()])
"""


@dataclass(frozen=True)
class Client:
    name: str
    batch: str  # The arguments of a non-interactive run that may edit the project.
    resume: str  # Further arguments that continue the last session.
    logs: str  # Its folder of logs, in the home folder.


CODEX = Client(
    "codex",
    # With analytics, it waits five seconds for the network before it exits.
    batch="-c analytics.enabled=false exec --skip-git-repo-check --sandbox workspace-write",
    resume="resume --last",
    logs=".codex/sessions",
)
CLAUDE = Client(
    "claude",
    batch="--permission-mode acceptEdits --print",
    resume="--continue",
    logs=".claude/projects",
)


def client_path() -> str:
    """A value for PATH with both clients. Call it outside a workspace: it may have to install."""
    packages = install("agents")
    folders = "codex_cli_bin/bin", "codex_cli_bin/codex-path", "claude_agent_sdk/_bundled"
    return os.pathsep.join([*(str(packages / one) for one in folders), "/usr/bin", "/bin"])


class Workspace(ExitStack):
    """A user's machine: a home folder, a project, and a network namespace with only loopback."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.home, self.project = folder / "home", folder / "shop"
        self.home.mkdir(parents=True)
        self.project.mkdir()
        self.env = {"HOME": str(self.home), "PATH": client_path()}
        # A namespace lives as long as a process in it, and this one ends with the tests.
        hold = [*LOOPBACK_ONLY, "sh", "-c", "echo up && exec cat"]
        holder = subprocess.Popen(hold, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.enter_context(holder)
        assert holder.stdout.readline(), "these tests need network namespaces"
        user = [] if os.geteuid() == 0 else ["-U", "--preserve-credentials"]
        # Put this before a command to run it in the workspace's network.
        self.inside = [shutil.which("nsenter"), "-t", str(holder.pid), "-n", *user]

    def listen(self) -> socket.socket:
        """A socket on the workspace's loopback, for a server in this process."""
        ours, theirs = socket.socketpair()
        with ours, theirs:
            command = [*self.inside, sys.executable, "-IS", "-c", _SEND_LISTENER]
            subprocess.run(command, stdin=theirs, check=True)
            return socket.socket(fileno=socket.recv_fds(ours, 1, 1)[1][0])

    def write_project(self, files: dict[str, str]) -> None:
        shutil.rmtree(self.project)
        self.project.mkdir()
        for name, text in files.items():
            (self.project / name).write_text(text)

    def shell(self, line: str) -> subprocess.CompletedProcess[str]:
        """Runs a command line in the project."""
        return subprocess.run(
            [*self.inside, "sh", "-c", line],
            cwd=self.project,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=900,
        )

    def ask(self, client: Client, command: str, prompt: str, resume: bool = False) -> str:
        """The client's answer. `command` is the command line that connects it to a server."""
        arguments = f"{client.batch} {client.resume}" if resume else client.batch
        done = self.shell(f"{command} {arguments} {shlex.quote(prompt)}")
        assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
        return done.stdout.strip()

    def logs(self, client: Client) -> list[Path]:
        return sorted((self.home / client.logs).rglob("*.jsonl"))
