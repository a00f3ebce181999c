# SPDX-License-Identifier: Apache-2.0
"""Releases from a real publisher to real fetchers: what arrives is what was published, byte for
byte, or it is refused by name."""

import hashlib
import json
import threading
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.torch import load_file, save_file

from yeto.errors import YetoError
from yeto.rl.ports import Probe
from yeto.rl.releases import Fetcher, Publisher, list_releases
from yeto.rl.releases.delta import BLOCK_VALUES
from yeto.rl.releases.manifest import read_manifest
from yeto.rl.stores.folder import FolderStore

PROBE = Probe([1, 2, 3], [-0.5, -1.25], 0.01)
SHARD = "model-00001-of-00002.safetensors"


class CountingStore(FolderStore):
    """It fails from put or delete number `fails_at` on, as if the process had been killed."""

    uploaded = downloaded = changes = 0
    fails_at = None
    counting = threading.Lock()  # Files are transferred by several threads.

    def _change(self):
        with self.counting:
            self.changes += 1
            if self.fails_at is not None and self.changes > self.fails_at:
                raise YetoError("E_UNREACHABLE", "the store cannot be reached")

    def put(self, key, content):
        self._change()
        with self.counting:
            self.uploaded += content.stat().st_size if isinstance(content, Path) else 0
        super().put(key, content)

    def delete(self, key):
        self._change()
        super().delete(key)

    def download(self, key, path, max_bytes):
        super().download(key, path, max_bytes)
        with self.counting:
            self.downloaded += path.stat().st_size


def files_of(folder):
    return {p.relative_to(folder): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


class Run:
    """A sharded model with tensors of several types. Its second shard changes every other step."""

    def __init__(self, root, kind="delta", full_every=4, keep=2, values=20_000):
        self.root, self.settings = root, (kind, full_every, keep, {"algorithm": "abc"})
        self.store = CountingStore(root / "store")
        self.random = torch.Generator().manual_seed(0)
        self.masters = torch.randn(2, values, generator=self.random)
        self.keys, self.contents, self.readers = {}, {}, 0
        self.restart()

    def restart(self):
        self.publisher = Publisher(self.store, self.root / "trainer", *self.settings)

    def reader(self):
        self.readers += 1
        return Fetcher(self.store, self.root / f"reader-{self.readers}")

    def write(self, version):
        changed = self.masters[: 1 + version % 2]
        changed += 2e-5 * torch.randn(changed.shape, generator=self.random)
        folder = self.root / "weights"
        (folder / "templates").mkdir(parents=True, exist_ok=True)
        odd = torch.tensor([version, 1, 2], dtype=torch.uint8)
        first = {"w": self.masters[0].bfloat16(), "norm": self.masters[0, :7].clone(), "odd": odd}
        save_file(first | {"empty": torch.zeros(0)}, folder / SHARD)
        save_file({"v": self.masters[1].bfloat16()}, folder / "model-00002-of-00002.safetensors")
        (folder / "tokenizer.json").write_text("{}" + " " * 5000)
        (folder / "templates" / "tools.jinja").write_text("")
        return folder

    def publish(self, *versions):
        for version in versions:
            folder = self.write(version)
            content = files_of(folder)
            release = self.publisher.publish(folder, version, PROBE)
            self.keys[version], self.contents[release.key] = release.key, content
            assert not folder.exists()
        return release

    def fetch(self, reader, version):
        """Checks the result, and returns how many bytes it took."""
        before = self.store.downloaded
        policy = reader.fetch(self.keys[version])
        assert files_of(policy.folder) == self.contents[self.keys[version]]
        assert (policy.version, policy.probe) == (version, PROBE)
        assert policy.is_adapter == (self.settings[0] == "adapter")
        reader.retire(policy)
        assert list(policy.folder.parent.iterdir()) == [policy.folder]
        return self.store.downloaded - before

    def manifest(self, version):
        return read_manifest(self.store, self.keys[version])

    def data(self, version, delta):
        file = self.manifest(version).files[SHARD]
        return Path(self.store.url, f"{(file.delta if delta else file.content).sha256}.data")

    def versions(self):
        """Also checks that the store holds the data of these releases, and nothing else."""
        releases = list_releases(self.store)
        needed = {f"{one.key}.json" for one in releases}
        needed.update(*(read_manifest(self.store, one.key).objects() for one in releases))
        assert set(self.store.keys()) == needed
        return [one.version for one in releases]

    def rewrite(self, version, change):
        """Changes a manifest, and gives it a valid checksum."""
        name = f"{self.keys[version]}.json"
        body = json.loads(self.store.get(name, 1 << 20))
        del body["checksum"]
        change(body)
        body["checksum"] = hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
        self.store.put(name, json.dumps(body).encode())


def flip(path, at=-20):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


@pytest.mark.parametrize("kind", ["adapter", "full", "delta"])
def test_current_and_new_readers_get_every_version_while_old_ones_are_collected(tmp_path, kind):
    run = Run(tmp_path, kind)
    reader = run.reader()
    for version in range(10):
        assert run.publish(version).kind == (
            "full" if kind == "delta" and not version % 4 else kind
        )
        run.publisher.collect([max(0, version - 1)])
        run.fetch(reader, version)
        run.fetch(run.reader(), version)
    assert run.versions() == [8, 9]


def test_a_current_reader_downloads_only_deltas_also_across_a_full_release(tmp_path):
    run = Run(tmp_path, values=BLOCK_VALUES + 1000)
    current, behind = run.reader(), run.reader()
    full = run.publish(0).bytes
    assert run.fetch(current, 0) == run.fetch(behind, 0) == full
    for version in range(1, 6):
        assert (run.publish(version).bytes > full) == (version == 4)
        assert run.fetch(current, version) < full / 50
    assert run.fetch(behind, 5) < full / 10
    assert full < run.fetch(run.reader(), 5) < 1.02 * full


def test_unchanged_files_travel_once(tmp_path):
    run = Run(tmp_path, "adapter")
    reader = run.reader()
    run.publish(0, 1)
    run.fetch(reader, 1)
    before, release = run.store.uploaded, run.publish(2)
    size = len(run.contents[release.key][Path(SHARD)])
    assert run.store.uploaded - before == run.fetch(reader, 2) == release.bytes == size


def test_the_manifest_has_the_sha256_of_every_tensor(tmp_path):
    run = Run(tmp_path)
    run.publish(0, 1)
    tensors = load_file(run.reader().fetch(run.keys[1]).folder / SHARD)
    assert run.manifest(1).files[SHARD].content.tensors == {
        name: hashlib.sha256(one.view(torch.uint8).numpy() if len(one) else b"").hexdigest()
        for name, one in tensors.items()
    }
    assert run.manifest(1).provenance == {"algorithm": "abc"}


def test_any_new_bits_and_a_new_shape_arrive(tmp_path):
    run = Run(tmp_path)
    reader = run.reader()
    run.publish(0)
    run.fetch(reader, 0)
    run.masters[0, :4] = torch.tensor([float("nan"), float("inf"), -0.0, 1e-40])
    run.publish(1)
    run.masters = run.masters[:, :-1].clone()
    run.publish(2)
    run.masters = torch.randn(run.masters.shape, generator=run.random)
    run.publish(3)
    for version in (1, 2, 3):
        run.fetch(reader, version)


@pytest.mark.parametrize(
    "fault", ["delta", "missing delta", "manifest", "missed", "parent", "gone"]
)
def test_a_reader_falls_back_to_the_newest_full_release(tmp_path, fault):
    run = Run(tmp_path)
    reader, full = run.reader(), run.publish(0).bytes
    run.publish(1, 2, 3, 4, 5)
    serving = reader.fetch(run.keys[1]).folder / SHARD
    {
        "delta": lambda: flip(run.data(3, delta=True)),
        "missing delta": lambda: run.data(3, delta=True).unlink(),
        "manifest": lambda: flip(Path(run.store.url, f"{run.keys[3]}.json"), 200),
        "missed": lambda: run.publisher.collect([]),
        "parent": lambda: flip(serving),
        "gone": serving.unlink,
    }[fault]()
    assert run.fetch(reader, 5) > full / 3


@pytest.mark.parametrize("kind", ["adapter", "full", "delta"])
@pytest.mark.parametrize(
    "damage", [flip, lambda p: flip(p, 9), Path.unlink, lambda p: p.write_text("")]
)
def test_a_damaged_release_is_refused_by_name_until_it_is_published_again(tmp_path, kind, damage):
    run = Run(tmp_path, kind)
    reader = run.reader()
    run.publish(0, 1)
    serving = reader.fetch(run.keys[0])
    damage(run.data(1, delta=kind == "delta"))
    with pytest.raises(YetoError, match=f"release {run.keys[1]} is damaged: {SHARD}") as caught:
        reader.fetch(run.keys[1])
    assert caught.value.code == "E_DAMAGED"
    assert list(serving.folder.parent.iterdir()) == [serving.folder]
    assert files_of(serving.folder) == run.contents[run.keys[0]]
    for name, content in run.contents[run.keys[1]].items():
        (tmp_path / "again" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "again" / name).write_bytes(content)
    run.restart()
    assert run.publisher.publish(tmp_path / "again", 1, PROBE).key == run.keys[1]
    run.fetch(reader, 1)


def test_an_outage_is_not_taken_for_damage(tmp_path, monkeypatch):
    run = Run(tmp_path)
    run.publish(0)
    run.store.fails_at = 0
    monkeypatch.setattr(run.store, "download", lambda *_: run.store._change())
    with pytest.raises(YetoError) as caught:
        run.reader().fetch(run.keys[0])
    assert caught.value.code == "E_UNREACHABLE"


@pytest.mark.parametrize("name", ["../outside", "/tmp/outside", "a/../../b", "", ".", "a\0", "a\n"])
def test_a_manifest_cannot_name_a_file_outside_its_folder(tmp_path, name):
    run = Run(tmp_path)
    run.publish(0)
    run.rewrite(0, lambda body: body["files"].update({name: body["files"]["tokenizer.json"]}))
    with pytest.raises(YetoError, match="which a release cannot hold"):
        run.reader().fetch(run.keys[0])
    assert [one.kind for one in list_releases(run.store)] == ["damaged"]


def test_a_newer_format_and_a_changed_probe_are_refused(tmp_path):
    run = Run(tmp_path)
    run.publish(0, 1)
    run.rewrite(0, lambda body: body.update(schema="yeto.rl.release/2"))
    with pytest.raises(YetoError, match="has the format yeto.rl.release/2"):
        run.manifest(0)
    path = Path(run.store.url, f"{run.keys[1]}.json")
    path.write_text(path.read_text().replace("-1.25", "-1.35"))
    with pytest.raises(YetoError, match="does not match its checksum"):
        run.manifest(1)


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=3), inner, max_size=2)
    ),
    max_leaves=4,
)


def test_any_value_in_a_manifest_is_refused_or_gives_the_right_files(tmp_path):
    run = Run(tmp_path, values=2000)
    run.publish(0, 1)
    path = Path(run.store.url, f"{run.keys[1]}.json")
    original = path.read_bytes()

    @settings(derandomize=True, max_examples=60)
    @given(st.data(), JSON)
    def check(data, value):
        def change(owner):
            key = data.draw(st.sampled_from(sorted(owner)))
            if owner[key] and isinstance(owner[key], dict) and data.draw(st.integers(0, 5)):
                change(owner[key])
            else:
                owner[key] = value

        path.write_bytes(original)
        run.rewrite(1, change)
        try:
            policy = Fetcher(run.store, tmp_path).fetch(run.keys[1])
        except YetoError:
            return
        assert files_of(policy.folder) == run.contents[run.keys[1]]

    check()


def test_collection_keeps_what_readers_and_exports_need(tmp_path):
    run = Run(tmp_path, keep=3)
    run.publish(*range(10))
    run.publisher.collect([3, 9])
    assert run.versions() == list(range(10))
    run.publisher.collect([9])
    assert run.versions() == [4, 5, 6, 7, 8, 9]
    run.fetch(run.reader(), 7)


def test_after_a_rollback_readers_follow_and_the_abandoned_timeline_is_collected(tmp_path):
    run = Run(tmp_path, keep=3)
    reader = run.reader()
    run.publish(*range(8))
    run.fetch(reader, 7)
    abandoned = run.keys[5]
    run.restart()
    assert run.publish(5).kind == "full" and run.keys[5] != abandoned
    run.publisher.collect([7])
    assert run.versions() == [0, 1, 2, 3, 4, 5]
    run.fetch(reader, 5)
    run.fetch(run.reader(), 3)
    run.publish(6, 7)
    run.publisher.collect([5])
    assert run.versions() == [5, 6, 7]
    run.fetch(reader, 7)


def test_a_trainer_that_dies_at_any_write_leaves_only_whole_releases(tmp_path):
    for writes in range(100):
        run = Run(tmp_path / str(writes), full_every=2, keep=1, values=2000)
        run.publish(0, 1)
        run.store.fails_at = run.store.changes + writes
        try:
            run.publish(2)
            run.publisher.collect([])
            break
        except YetoError:
            run.store.fails_at = None
        for release in list_releases(run.store):
            run.fetch(run.reader(), release.version)
        run.restart()
        run.publish(2)
        run.publisher.collect([])
        assert run.versions() == [2]
    assert 8 < writes < 99


def test_a_publish_that_failed_can_be_repeated(tmp_path):
    run = Run(tmp_path)
    run.publish(0)
    run.store.fails_at = run.store.changes + 2
    folder = run.write(1)
    with pytest.raises(YetoError):
        run.publisher.publish(folder, 1, PROBE)
    run.store.fails_at, content = None, files_of(folder)
    release = run.publisher.publish(folder, 1, PROBE)
    assert release.kind == "delta" and files_of(run.reader().fetch(release.key).folder) == content


def test_memory_stays_far_below_the_size_of_the_model(tmp_path, monkeypatch):
    monkeypatch.setattr("yeto.rl.releases.delta.THREADS", 2)  # Each holds a block.
    store, values = FolderStore(tmp_path / "store"), np.zeros(16 << 20, np.int16)
    publisher, reader = Publisher(store, tmp_path, "delta", 16, 2, {}), Fetcher(store, tmp_path)
    tracemalloc.start()
    for version in range(2):
        values[::50] = version
        (tmp_path / "weights").mkdir()
        save_file(
            {"w": torch.from_numpy(values).view(torch.bfloat16)}, tmp_path / "weights" / SHARD
        )
        tracemalloc.reset_peak()
        reader.fetch(publisher.publish(tmp_path / "weights", version, None).key)
        peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < values.nbytes / 8
