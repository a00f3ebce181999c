# SPDX-License-Identifier: Apache-2.0
"""An island's next machine gets the kernels that the last one compiled and tuned."""

import json
import random
import shutil
import zipfile

import pytest
from gpu_traces import HERE, run_with_gpu
from shared.runs.lab import ENDLESS, kill_all, lab, processes_with  # noqa: F401

from yeto.learner.process import kernel_cache
from yeto.learner.process.kernel_cache import ARCHIVE_BYTES_MAX, KernelCache, _machine_key, _write
from yeto.node_install import Gpu


def restored(folder):
    KernelCache(folder / "new", folder / "archives").restore()
    files = (path for path in (folder / "new").rglob("*") if path.is_file())
    return {str(path.relative_to(folder / "new")): path.read_bytes() for path in files}


def save(folder, files):
    kernels = KernelCache(folder / "old", folder / "archives")
    for name, content in files.items():
        _write(folder / "old" / name, content)
    kernels.save()
    kernels.save()
    return list((folder / "archives").iterdir())


def test_new_portable_files_travel_once_in_archives_of_one_message(tmp_path):
    noise = random.Random(0).randbytes
    wanted = {f"triton/{n}/k.cubin": noise(ARCHIVE_BYTES_MAX // 3) for n in range(3)}
    unwanted = {"triton/0/launcher.so": b"1", "inductor/huge": noise(ARCHIVE_BYTES_MAX)}
    _write(tmp_path / "old/triton/another-run/k.cubin", b"1")
    archives = save(tmp_path, wanted | unwanted)
    assert len(archives) == 2 and all(one.stat().st_size <= ARCHIVE_BYTES_MAX for one in archives)
    assert restored(tmp_path) == wanted


def test_another_gpu_gets_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_cache, "_machine_key", _machine_key.__wrapped__)
    monkeypatch.setattr(kernel_cache, "first_gpu", lambda: Gpu("NVIDIA L4", "580.1"))
    assert save(tmp_path, {"triton/0/k.autotune.json": b"{}"})
    monkeypatch.setattr(kernel_cache, "first_gpu", lambda: Gpu("NVIDIA L40S", "580.1"))
    assert restored(tmp_path) == {}


def test_bad_archives_and_entries_are_skipped(tmp_path, monkeypatch):
    monkeypatch.setattr(kernel_cache, "_FILE_BYTES_MAX", 1000)
    stem = tmp_path / "archives" / _machine_key()
    _write(stem.with_suffix(".1.zip"), b"cut short")
    with zipfile.ZipFile(stem.with_suffix(".2.zip"), "w") as archive:
        for name in ("triton/../../outside", f"{tmp_path}/outside", "other/k", "triton/0/k.json"):
            archive.writestr(name, "1")
        lacks_binary = {"child_paths": {"k.json": "", "k.cubin": ""}}
        archive.writestr("triton/0/__grp__k.json", json.dumps(lacks_binary))
        archive.writestr("triton/1/__grp__k.json", "not JSON")
        archive.writestr("triton/2/k.cubin", bytes(1001))
    assert restored(tmp_path) == {"triton/0/k.json": b"1"} and not (tmp_path / "outside").exists()


@pytest.mark.slow(reason="it runs Triton's and Inductor's compilers")
def test_the_compilers_find_their_work_done_in_another_folder(tmp_path):
    def machine(name):
        script = [HERE / "kernel_cache_machine.py", tmp_path / name, tmp_path / "archives"]
        output = run_with_gpu(script, tmp_path)
        shutil.rmtree(tmp_path / name)
        return json.loads(output.splitlines()[-1])

    assert machine("first") == {"compiled": 2, "timed": 2, "graphs": 1, "tile": 64}
    assert machine("replacement") == {"compiled": 0, "timed": 0, "graphs": 0, "tile": 64}


@pytest.mark.slow(reason="it waits for an upload and for a replacement")
@pytest.mark.parametrize("fleet", ["ssh:1xcpu@box1", "ssh:1xcpu@box1,local:1xcpu"])
def test_a_replacement_gets_the_kernels_through_the_controller(lab, fleet):  # noqa: F811
    lab.add_host("box1")
    run = lab.launch("spot", fleet, *ENDLESS)
    run.until(lambda: run.island(0)["state"] == "RUNNING", "the island trains")
    cache = lab.folder / "box1/.yeto/cache/kernels"
    assert processes_with(f"TRITON_CACHE_DIR={cache}/triton")
    kernel = cache / "triton/KEY/k.cubin"
    _write(kernel, b"compiled")
    run.until(lambda: list(run.folder.glob("*/*/kernels/*.zip")), "the upload")
    shutil.rmtree(cache)
    kill_all(f"YETO_NODE={lab.nodes('box1')}")
    run.until(kernel.exists, "the replacement has the kernel")
    assert kernel.read_bytes() == b"compiled" and run.island(0)["attempt"] == 1
