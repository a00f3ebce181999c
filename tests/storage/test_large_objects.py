# SPDX-License-Identifier: Apache-2.0
"""Objects too large for one request, through the bridge, against a server with S3's limits."""

import json
import random
import re
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from shared.clouds.bridge_fixtures import Bridge
from shared.paths import PYTHON_SOURCES
from shared.s3_server import clean_environment
from shared.strict_s3 import MIB, Refusal, StrictS3

from yeto.errors import YetoError

URL = "s3://runs/a b"
SIZE = 33 * MIB + 5


def environment(server):
    keys = {"AWS_ACCESS_KEY_ID": "writer", "AWS_SECRET_ACCESS_KEY": "secret"}
    return clean_environment() | keys | {"AWS_ENDPOINT_URL": server.url}


def sparse_file(path, size, seed):
    """Zeros, with random bytes at the ends and in 100 other places."""
    rng = random.Random(seed)
    with open(path, "wb") as file:
        for place in (0, size - 64, *(rng.randrange(size - 64) for _ in range(100))):
            file.seek(place)
            file.write(rng.randbytes(64))
    return str(path)


def is_equal(path, blocks):
    with open(path, "rb") as file:
        return all(file.read(len(block)) == block for block in blocks) and not file.read(1)


@pytest.fixture(scope="module")
def server():
    with StrictS3(request_bytes_max=32 * MIB) as started:
        yield started


@pytest.fixture(scope="module")
def bridges(server):
    children = [Bridge(environment(server)) for _ in range(2)]
    yield children
    for child in children:
        child.close()


@pytest.mark.parametrize("scheme", ["s3", "file"])
def test_a_large_object_is_created_once_and_can_be_replaced(bridges, scheme, tmp_path):
    bridge, back = bridges[0], tmp_path / "back"
    place = {"url": URL if scheme == "s3" else f"file://{tmp_path}/store", "key": "once"}
    first, second = (sparse_file(tmp_path / name, SIZE, name) for name in "ab")
    for path, create, created, stored in (
        (first, True, True, first),
        (second, True, False, first),
        (second, False, True, second),
    ):
        assert bridge.call("put", path=path, create=create, **place) == {"created": created}
        assert bridge.call("get", path=str(back), max_bytes=SIZE, **place) == {"bytes": SIZE}
        assert is_equal(stored, [back.read_bytes()])
    assert bridge.call("list", url=place["url"]) == {"keys": ["once"]}


def test_two_creators_whose_uploads_overlap_have_one_winner(server, bridges, tmp_path, monkeypatch):
    both = threading.Barrier(2, timeout=60)
    monkeypatch.setattr(server, "on_part", lambda number: number == 1 and both.wait())
    paths = [sparse_file(tmp_path / name, SIZE, name) for name in "ab"]

    def create(bridge, path):
        return bridge.call("put", url="s3://runs", key="race", path=path, create=True)["created"]

    with ThreadPoolExecutor(2) as pool:
        won = list(pool.map(create, bridges, paths))
    assert sorted(won) == [False, True] and not server.uploads
    assert is_equal(paths[won.index(True)], server.objects["race"])


@pytest.mark.parametrize("create", [True, False])
def test_a_failed_part_leaves_no_object(server, bridges, tmp_path, monkeypatch, create):
    def refuse(number):
        if number == 3:
            raise Refusal(403, "AccessDenied")

    monkeypatch.setattr(server, "on_part", refuse)
    monkeypatch.setattr(server, "uploads", {})
    path = sparse_file(tmp_path / "a", SIZE, 1)
    with pytest.raises(YetoError) as caught:
        bridges[0].call("put", url="s3://runs", key="half", path=path, create=create)
    assert caught.value.code == "E_CREDENTIALS" and "half" not in server.objects


DOWNLOAD = """
import sys
from datetime import timedelta
from yeto.bridge import rpc, store, stores
store.CLIENT["timeout"], store.RETRY["max_retries"] = timedelta(seconds=0.1), 0
store.SILENCE = timedelta(seconds=float(sys.argv[1]))
rpc.serve(lambda: stores.METHODS)
"""


def test_a_download_may_be_slow_but_not_silent(tmp_path):
    params = {"url": "s3://runs", "key": "slow", "path": str(tmp_path / "a"), "max_bytes": MIB}
    request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "get", "params": params})
    with StrictS3() as server:
        server.objects["slow"] = [b"block"] * 4

        def answer(pause_s, silence_s):
            server.pause_s = pause_s
            command = [sys.executable, "-c", DOWNLOAD, str(silence_s)]
            known = environment(server) | {"YETO_S3_REGIONS": "runs=us-east-2"}
            return subprocess.check_output(
                command, input=request, env=known, text=True, cwd=PYTHON_SOURCES
            )

        slow = answer(0.1, 60)
        assert json.loads(slow)["result"] == {"bytes": 20}
        assert slow.startswith(" "), "the caller is told of the progress"
        assert json.loads(answer(60, 0.1))["error"]["data"]["error"] == "E_UNREACHABLE"


@pytest.mark.slow(reason="it moves 5 GiB three times")
def test_more_than_5_gib_reach_s3_and_come_back_in_little_memory(tmp_path):
    size, back = (5 << 30) + 12345, tmp_path / "back"
    assert shutil.disk_usage(tmp_path).free > 1.1 * size, "the download needs 6 GiB of disk"
    path = sparse_file(tmp_path / "sparse", size, 1)
    with StrictS3() as server:
        bridge = Bridge(environment(server))
        for key, create in (("created", True), ("replaced", False)):
            assert bridge.call("put", url=URL, key=key, path=path, create=create)["created"]
            assert is_equal(path, server.objects[f"a b/{key}"])
        try:
            bridge.call("get", url=URL, key="created", path=str(back), max_bytes=size)
            assert is_equal(back, server.objects["a b/created"])
        finally:
            back.unlink(missing_ok=True)
        status = Path(f"/proc/{bridge.child.pid}/status").read_text()
        bridge.close()
    peak_mib = int(re.search(r"VmHWM:\s*(\d+)", status)[1]) >> 10
    print(f"peak memory: {peak_mib} MiB")
    assert peak_mib < 512
