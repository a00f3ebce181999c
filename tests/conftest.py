# SPDX-License-Identifier: Apache-2.0
"""Shared fixtures. The package is taken from the source tree, offline, on few threads."""

import fcntl
import gc
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest

os.environ.setdefault("YETO_BIN", str(Path(sys.executable).with_name("yeto")))
os.environ["HF_HUB_OFFLINE"] = "1"
os.environ["YETO_HOME"] = _HOME = tempfile.mkdtemp(prefix="yeto-tests-")  # token caches
os.environ["TOKENIZERS_PARALLELISM"] = "false"
os.environ["OPENBLAS_NUM_THREADS"] = "1"  # else every process that imports NumPy starts a pool
os.environ["OMP_NUM_THREADS"] = "1"  # on a busy machine, waiting threads spin
os.environ["TRITON_INTERPRET"] = "1"  # read at its import, where it is installed

pytest.register_assert_rewrite("shared")

from hypothesis import settings  # noqa: E402
from shared import warm_start  # noqa: E402
from shared.models.chat_fixtures import make_model, talk, write_rows  # noqa: E402
from shared.runs import backend  # noqa: E402

settings.register_profile("yeto", max_examples=60, deadline=None, print_blob=True)
settings.load_profile("yeto")
# If an earlier test has used obstore, a fork waits forever for its threads. So that this does not
# depend on the order of tests, the import always fails in a fork.
os.register_at_fork(after_in_child=lambda: sys.modules.update({"yeto.bridge.store": None}))
# These slow tests, or those of these files, pause or inspect processes or depend on how they start.
COLD_STARTS = {
    "offline", "rl_quick_start", "two_ranks_train_and_resume_after_a_kill",
}  # fmt: skip
# Here the quick tests fork their NumPy runs too. The others inspect or signal a run's processes.
FORKED_NUMPY_RUNS = "tests/clouds/", "tests/results/", "tests/storage/", "tests/fleet/test_resume_"


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    is_slow = any(map(item.get_closest_marker, ("slow", "release")))
    backend.is_forked = item.nodeid.startswith(FORKED_NUMPY_RUNS) and not is_slow


@pytest.fixture(autouse=True)
def settings_of_slow_tests(request, monkeypatch):
    names = {name.removeprefix("test_") for name in (request.path.stem, request.node.originalname)}
    if names & COLD_STARTS and any(map(request.node.get_closest_marker, ("slow", "release"))):
        monkeypatch.setattr("shared.warm_start.python_path", lambda: "")
        monkeypatch.delenv("PYTHONPATH")


@pytest.fixture(scope="session", autouse=True)
def _warm_starts():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", warm_start.python_path(), prepend=os.pathsep)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collecting imports all frameworks. The garbage collector need not search their objects.

    Workers take turns, so that in a fresh clone only the first one compiles all those modules."""
    gc.disable()
    try:
        with open(__file__) as turn:
            if "PYTEST_XDIST_WORKER" in os.environ:
                fcntl.flock(turn, fcntl.LOCK_EX)
            return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True)
def _no_remembered_checks():
    """Tests change the code that checks run, and share their models."""
    shutil.rmtree(Path(_HOME, "cache", "checks"), ignore_errors=True)


@pytest.fixture
def warm_image_workers(monkeypatch):
    """A tokenizer worker imports PyTorch and Transformers at its first image."""
    monkeypatch.setenv("YETO_TEST_WARM_TEXT_WORKERS", "1")


@pytest.fixture(scope="session", autouse=True)
def _few_threads() -> None:
    from shared.torch_threads import use_one_thread

    use_one_thread()


@pytest.fixture(scope="session")
def llama_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model(tmp_path_factory.mktemp("models") / "llama", "llama3")


@pytest.fixture(scope="session")
def qwen_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_model(tmp_path_factory.mktemp("models") / "qwen", "qwen3")


@pytest.fixture(scope="session")
def rows_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Twelve one-turn rows and one of two turns, lengths that differ."""
    rows = [talk(f"say {i} " + "please " * (i % 3), f"number {i} " + "na" * i) for i in range(12)]
    rows.append(talk("hello there", "hello", "and then?", "the end", system="be short"))
    return write_rows(tmp_path_factory.mktemp("data") / "rows.jsonl", rows)


@pytest.fixture(scope="session")
def heldout_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    rows = [talk(f"tell {i}", f"number {i} is here") for i in range(5)]
    return write_rows(tmp_path_factory.mktemp("data") / "heldout.jsonl", rows)


@pytest.fixture(scope="session")
def pipelines(tmp_path_factory):
    """From a name of diffusion_fixtures.PIPELINES to the folder of that pipeline."""
    from shared.diffusion.diffusion_fixtures import make_pipeline

    root = tmp_path_factory.mktemp("pipelines")

    def folder_of(name):
        if not (root / name).exists():
            make_pipeline(name, root / name)
        return root / name

    return folder_of
