# SPDX-License-Identifier: Apache-2.0
"""Goal: Ctrl-C ends a command that waits for the network, and a store that is away costs a warning.

Method: the real executable and its helpers, against a port that accepts and never answers.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from shared.data.agent_logs import says, write_log
from shared.models.chat_fixtures import talk, write_rows
from shared.models.merging import adapted
from shared.models.model_fixtures import make_family
from shared.s3_server import clean_environment

SHARED = "data build --model model --data rows.jsonl --cache-store s3://runs/tokens"


@pytest.fixture
def silent() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(120)
        yield server


def start(line: str, folder: Path, port: int) -> subprocess.Popen[str]:
    """A command for which the Hub, S3 and {url} are that port."""
    adapted(make_family(folder / "model", "llama"), folder / "adapter")
    write_rows(folder / "rows.jsonl", [talk("one?", "one")])
    write_log(folder / "log.jsonl", [says("user", "one?"), says("assistant", "one")])
    url = f"http://127.0.0.1:{port}"
    environment = clean_environment() | {
        "AWS_ENDPOINT_URL": url,
        "AWS_ACCESS_KEY_ID": "key",
        "AWS_SECRET_ACCESS_KEY": "secret",
        "HF_ENDPOINT": url,
        "HF_HUB_OFFLINE": "0",
        "HF_HOME": str(folder / "hub"),
        "YETO_HOME": str(folder / "home"),
    }
    return subprocess.Popen(
        [os.environ["YETO_BIN"], *line.format(url=url).split()],
        env=environment,
        cwd=folder,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


@pytest.mark.parametrize(
    "line",
    [
        SHARED,
        "data check --model model --data s3://runs/rows.jsonl",
        "data preview --model model --data org/set",
        "merge --adapter adapter --base org/model --out out",
        "export --checkpoint . --to s3://runs/result",
        "codex-traces log.jsonl --out out --reasoning keep --backfill {url} --backfill-model m",
    ],
)
def test_ctrl_c_ends_a_wait_for_the_network(
    line: str, silent: socket.socket, tmp_path: Path
) -> None:
    command = start(line, tmp_path, silent.getsockname()[1])
    try:
        with silent.accept()[0]:
            command.send_signal(signal.SIGINT)
            _, said = command.communicate(timeout=60)
    finally:
        command.kill()
    assert command.returncode == 130, said
    assert "trying again" not in said and "continuing without" not in said
    assert not (tmp_path / "out").exists()


def test_a_cache_is_made_here_if_its_store_is_away(tmp_path: Path) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        command = start(f"{SHARED} -o json", tmp_path, refusing.getsockname()[1])
        answer, said = command.communicate(timeout=300)
    assert command.returncode == 0, said
    assert said.count("continuing without --cache-store") == 1, "it is not waited for again"
    assert Path(json.loads(answer)["cache"]).is_file()
