# SPDX-License-Identifier: Apache-2.0
"""The processes that run in SkyPilot's environment: the bridge's part sky, and the `sky` command.
Both start in Yeto's Python, install what they need, and replace themselves."""

import json
import os
import sys
import tempfile
from collections.abc import Callable, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NoReturn

from yeto import version
from yeto.bridge import sky_environment as environment
from yeto.bridge.credentials.login import LOGIN, apply_renewed
from yeto.bridge.rpc import Method, answer, take_stdout
from yeto.errors import YetoError

# A command begins its work with a cloud by one of these calls, so they install its SDK.
_FIRST_CALLS = ("check", "find", "observe", "terminate")
_PARENT = "YETO_SKY_PARENT"  # Yeto's own Python; set only for the one of SkyPilot.
_REQUEST = "YETO_SKY_REQUEST"  # The descriptor of a file with a request that was already read.
_CLI = "import sys; sys.argv[0] = 'sky'; from sky.cli import cli; cli()"


def serve(methods: Callable[[], Mapping[str, Method]]) -> None:
    """As `rpc.serve`. The process changes its Python when a request needs another SDK. It also
    starts again after a newer login, because the SDKs keep the credentials that they first saw."""
    first_login = apply_renewed()
    parent, passed = os.environ.pop(_PARENT, None), os.environ.pop(_REQUEST, None)
    pending: list[bytes] = []
    if passed:
        with open(int(passed), "rb") as file:
            pending.append(file.read())
    replies = take_stdout()

    def say(text: str) -> None:
        environment.say_on_stderr(text)
        replies.write(b" ")  # As in `rpc.progress`, this restarts the caller's timeout.
        replies.flush()

    def methods_for(line: bytes, is_pending: bool) -> Mapping[str, Method]:
        cloud, is_first = _cloud_of(line)
        if not parent:
            python = _python_for(cloud, is_first, say)
            _hand_over(python, line, replies, environment.variables() | {_PARENT: sys.executable})
        may_install = cloud and is_first and not is_pending
        lacks_sdk = may_install and cloud not in environment.clouds_in(Path(sys.prefix))
        if lacks_sdk or apply_renewed() != first_login:
            _hand_over(Path(parent), line, replies, dict(os.environ))
        return methods()

    # Unbuffered, so that later requests are still there for the next Python.
    with open(0, "rb", buffering=0, closefd=False) as requests:
        for number, line in enumerate(chain(pending, requests)):
            reply = answer(partial(methods_for, line, number < len(pending)), line)
            replies.write(json.dumps(reply).encode() + b"\n")
            replies.flush()


def _cloud_of(line: bytes) -> tuple[str | None, bool]:
    """The cloud of a request if it is one of SkyPilot's, and whether the call may install."""
    try:
        request = json.loads(line)
        cloud = request["params"].get("offer", request["params"])["cloud"]
        return cloud if cloud in environment.CLOUDS else None, request["method"] in _FIRST_CALLS
    except (TypeError, KeyError, AttributeError):
        return None, False


def _python_for(cloud: str | None, is_first: bool, say: environment.Say) -> Path:
    """`yeto shape` and `yeto doctor` ask about every cloud, so nothing is installed for one that
    the user has never logged in to."""
    clouds = [cloud] if cloud else []
    if python := environment.find(clouds) or (None if cloud and is_first else environment.find()):
        return python
    if cloud and not environment.is_configured(cloud):
        folder = environment.CLOUDS[cloud].folder
        hint = f"{LOGIN[cloud]}; for credentials from elsewhere, run once: yeto-sky check {cloud}"
        raise YetoError("E_CREDENTIALS", f"{cloud} has no credentials in ~/{folder}", cloud, hint)
    try:
        return environment.ensure(clouds, say)
    except YetoError as error:
        say(error.what)  # A caller that asks about every cloud only skips this one.
        raise


def _hand_over(python: Path, line: bytes, replies: BinaryIO, env: dict[str, str]) -> NoReturn:
    with tempfile.TemporaryFile(buffering=0) as file:
        file.write(line)
        file.seek(0)
        os.set_inheritable(file.fileno(), True)
        os.dup2(replies.fileno(), 1)
        command = [str(python), "-P", "-m", "yeto.bridge", "sky"]
        os.execve(python, command, env | {_REQUEST: str(file.fileno())})


def yeto_sky() -> int:
    """SkyPilot's command line, with Yeto's environment, state and server. `check` installs the SDKs
    of the clouds that it names, or else of those that have credentials."""
    arguments, clouds = sys.argv[1:], []
    if arguments[:1] == ["check"]:
        clouds = [word.lower() for word in arguments if word.lower() in environment.CLOUDS]
        clouds = clouds or list(filter(environment.is_configured, environment.CLOUDS))
    try:
        python = environment.ensure(clouds, environment.say_on_stderr)
        command = [str(python), "-P", "-c", f"import yeto.bridge.sky; {_CLI}", *arguments]
        os.execve(python, command, environment.variables())
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code


def sky() -> int:
    """The user's own SkyPilot if there is one, because it knows their clusters; else `yeto_sky`."""
    command = _users_command()
    if command is None:
        return yeto_sky()
    if sys.argv[1:2] == ["check"]:
        environment.say_on_stderr(
            f"note: this runs your own SkyPilot ({command[0]}); for Yeto's, run: yeto-sky check"
        )
    os.execv(command[0], [*command, *sys.argv[1:]])


def _users_command() -> list[str] | None:
    if version("skypilot"):  # Installing Yeto has replaced its script.
        return [sys.executable, "-P", "-c", _CLI]
    for folder in os.get_exec_path():
        path = Path(folder, "sky")
        if path.is_file() and os.access(path, os.X_OK | os.R_OK):
            text = path.read_bytes()
            # A shim of pyenv or asdf could lead back here.
            if __name__.encode() not in text and path.parent.name != "shims":
                return [str(path)]
    return None
