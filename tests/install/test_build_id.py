# SPDX-License-Identifier: Apache-2.0
"""The build id, by which machines tell whether they have the run's Yeto."""

import os
import subprocess
import tarfile
from importlib.util import find_spec
from pathlib import Path

import yeto

SCRIPT = Path(__file__).resolve().parents[2] / "cmake" / "Commit.cmake"


def build_id(source):
    values = f"-DSOURCE={source}", f"-DOUT={source}/out.cc", f"-DVERSION={yeto.version()}"
    subprocess.run(["cmake", *values, "-P", SCRIPT], check=True)
    return (source / "out.cc").read_text().split('"')[-2]


def test_it_follows_the_sources_but_not_tests_or_docs(tmp_path):
    def after_adding(name):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("text")
        return build_id(tmp_path)

    ids = [after_adding(name) for name in ("pyproject.toml", "src/a.cc", "python/yeto/a.py")]
    assert len(set(ids)) == 3
    for name in ("src/a_test.cc", "src/README.md", "src/.DS_Store", "python/yeto/__pycache__/a"):
        assert after_adding(name) == ids[-1]


def test_a_build_from_the_sources_in_the_wheel_has_the_id_of_the_wheel(tmp_path):
    with tarfile.open(Path(find_spec("yeto._core").origin).with_name("sources.tar.gz")) as archive:
        (tmp_path / "build-id").write_bytes(archive.extractfile("build-id").read())
    printed = subprocess.check_output([os.environ["YETO_BIN"], "--build-id"], text=True)
    assert printed.strip() == build_id(tmp_path)
