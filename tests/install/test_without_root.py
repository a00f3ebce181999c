# SPDX-License-Identifier: Apache-2.0
"""An ordinary user builds Yeto with environment.yml, on a machine without a compiler."""

import os
import pwd
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest
from clean_environments import ROOT, run

pytestmark = pytest.mark.release(reason="compiles Yeto with conda-forge's compiler")
BUILD_TOOL = re.compile(r"dpkg|cmake|ninja|ccache|clang|gcc|\+\+|^(cc|ld|as|ar)$")


def test_setup_builds_a_portable_wheel_with_conda():
    conda = shutil.which("micromamba") or shutil.which("conda")
    assert conda, "this test needs micromamba or conda"
    # Another user cannot enter pytest's folders.
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        clone = home / "yeto"
        run("git", "clone", "--no-hardlinks", ROOT, clone)
        (home / "bin").mkdir()
        for program in {Path(conda), *Path("/usr/bin").iterdir()}:
            if not BUILD_TOOL.search(program.name):
                (home / "bin" / program.name).symlink_to(program)
        env = {key: value for key, value in os.environ.items() if not key.startswith("XDG_")}
        env |= {"HOME": name, "PATH": f"{home}/bin", "MAMBA_ROOT_PREFIX": f"{home}/mamba"}
        env["YETO_SOURCE_MIRROR"] = name  # No library may be downloaded.
        del env["PYTHONPATH"]  # Another user cannot read the folder for warm starts.
        options = {"cwd": clone, "env": env}
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            subprocess.run(["chown", "-R", "nobody", home], check=True)
            options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}

        assert "from conda-forge into .conda" in run("scripts/setup", "build", **options)
        assert "into .conda" not in run("scripts/setup", "build", **options)
        run(".venv/bin/python", "-m", "yeto.wheel", "packed", **options)
        assert list(clone.glob("packed/*-manylinux_2_28_*.whl"))
        run(".venv/bin/python", "-c", "import yeto._core", **options)
        shutil.rmtree(clone / ".conda")  # Other machines do not have it.
        run(".venv/bin/yeto", "sim", "--seeds", "1..3", **options)
