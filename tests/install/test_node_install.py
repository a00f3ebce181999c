# SPDX-License-Identifier: Apache-2.0
"""A node installs the PyTorch that it can run. The real pip installs generated wheels from folders,
and nvidia-smi is a script. A slow test holds the choices against the real wheels on PyPI."""

import csv
import re
import subprocess
import sys
import venv
from pathlib import Path

import pytest
from clean_environments import ROOT, TORCH, uv
from packaging.requirements import Requirement
from shared.fake_packages import write_cann, write_wheel

from yeto import node_install
from yeto.node_install import CPU, CUDA_12, CUDA_12_ARM, CUDA_13, Gpu, choose_build

H100 = "NVIDIA H100 80GB HBM3, 81559, "
A100 = "NVIDIA A100-SXM4-40GB, 40960, "


@pytest.mark.parametrize(
    ("name", "driver", "processor", "build"),
    [
        ("NVIDIA H100", "580.65.06", "x86_64", CUDA_13),
        ("NVIDIA H100", "1000.1", "x86_64", CUDA_13),
        ("NVIDIA H100", "575.57.08", "x86_64", CUDA_12),
        ("NVIDIA B200", "570.86", "x86_64", CUDA_12),
        ("Tesla T4", "525.60.13", "x86_64", CUDA_12),
        ("Tesla V100-SXM2-16GB", "580.65.06", "x86_64", CUDA_12),
        ("NVIDIA GH200 480GB", "570.86", "aarch64", CUDA_12_ARM),
        ("NVIDIA GH200 480GB", "580.65", "aarch64", CUDA_13),
    ],
)
def test_the_build_follows_driver_and_gpu(name, driver, processor, build):
    assert choose_build(Gpu(name, driver), processor)[0] == build
    assert build.version in Requirement(TORCH).specifier


def test_every_gpu_has_a_build_with_the_oldest_driver_that_the_early_check_accepts():
    with open(ROOT / "src/yeto/fleet/catalogue/gpus.csv") as file:
        gpus = [row for row in csv.DictReader(file) if row["device"] == "cuda"]
    # The oldest driver and the compute capabilities of each build.
    supports = {CUDA_12: (525, {7.0, 7.5, 8.0, 8.6, 8.9, 9.0, 10.0, 12.0})}
    supports[CUDA_13] = (580, supports[CUDA_12][1] - {7.0} | {10.3})
    for gpu in gpus:
        for driver in (gpu["min_driver"], "590"):
            oldest, known = supports[choose_build(Gpu(gpu["gpu"].upper(), driver), "x86_64")[0]]
            assert int(driver) >= oldest and float(gpu["compute_capability"]) in known, gpu


class Node:
    """A machine whose pip.conf names a folder as its index, and a folder as PyTorch's index."""

    def __init__(self, folder: Path):
        self.folder = folder
        venv.create(folder / "venv", symlinks=True)
        (self.packages,) = folder.glob("venv/lib/*/site-packages")
        (self.packages / "pip").symlink_to(Path(pytest.importorskip("pip").__file__).parent)
        (self.packages / "yeto").symlink_to(Path(node_install.__file__).parent)
        (self.packages / "yeto-1.dist-info").mkdir()
        (self.packages / "yeto-1.dist-info/METADATA").write_text(
            "Metadata-Version: 2.1\nName: yeto\nVersion: 1\nProvides-Extra: train\n"
            f"Provides-Extra: rl-rollout\nRequires-Dist: {TORCH}; extra == 'train'\n"
            "Provides-Extra: ascend\nRequires-Dist: torch-npu; extra == 'ascend'\n"
        )
        self.publish("pypi", "2.9.1", "2.10.0", "2.12.1", "2.13.0", "2.14.0", "2.16.0")
        (folder / "pip.conf").write_text(f"[global]\nindex-url = {(folder / 'pypi').as_uri()}\n")
        (folder / "wheels").mkdir()
        (folder / "wheels/constraints.txt").touch()

    def publish(self, index, *versions, name="torch"):
        page = self.folder / index / name
        page.mkdir(parents=True)
        for version in versions:
            write_wheel(page, name, version)
        links = [f'<a href="{wheel.name}">.</a>' for wheel in page.iterdir()]
        (page / "index.html").write_text("".join(links))
        return page

    def install(self, gpu="", extras="train,data", code=0, **variables):
        """The installed versions of PyTorch, and what the node has said."""
        probe = self.folder / "nvidia-smi"
        probe.write_text(f"#!/bin/sh\necho '{gpu or 'NVIDIA-SMI has failed'}'\n")
        probe.chmod(0o755)
        script = (
            f"from yeto import node_install as n; n.PYTORCH_INDEX = {self.folder.as_uri()!r}\n"
            f"raise SystemExit(n.install({extras!r}))"
        )
        variables |= {"PATH": str(self.folder), "PIP_CONFIG_FILE": str(self.folder / "pip.conf")}
        variables |= {"PIP_DISABLE_PIP_VERSION_CHECK": "1", "XDG_CONFIG_DIRS": str(self.folder)}
        command = [self.folder / "venv/bin/python", "-c", script]
        done = subprocess.run(
            command, cwd=self.folder, env=variables, capture_output=True, text=True
        )
        assert done.returncode == code, done.stdout + done.stderr
        return [
            one.stem.removeprefix("torch-") for one in self.packages.glob("torch-*.dist-info")
        ], done.stdout


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


def test_an_old_driver_gets_cuda_12_and_the_node_says_so_first(node):
    versions, said = node.install(A100 + "570.86.10")
    assert versions == ["2.10.0"]
    assert said.startswith(
        "choosing PyTorch 2.10.0 for CUDA 12.8: CUDA 13 needs driver 580 or newer, and this is "
        "570.86.10\n"
    )


@pytest.mark.parametrize(
    ("gpu", "version"),
    [(H100 + "535.1", "2.14.0+cu126"), (H100 + "580.65", "2.16.0"), (A100 + "535.1", "2.10.0")],
)
def test_hopper_gets_a_triton_whose_gradients_are_right(node, gpu, version):
    node.publish("cu126", "2.14.0+cu126")
    assert node.install(gpu)[0] == [version]


def test_hopper_with_an_old_driver_never_gets_pypis_build_for_cuda_13(node):
    versions, said = node.install(H100 + "535.1")
    assert versions == ["2.10.0"] and "cannot install from" in said


def test_a_node_without_a_gpu_gets_the_cpu_build(node):
    node.publish("cpu", "2.16.0+cpu")
    assert node.install()[0] == ["2.16.0+cpu"]


def test_the_default_index_serves_where_pytorchs_cannot(node):
    versions, said = node.install()
    assert versions == ["2.16.0"] and "cannot install from" in said


def test_the_users_index_wins(node):
    node.publish("cpu", "2.16.0+cpu")
    node.publish("mine", "2.16.0+mine")
    mine = (node.folder / "mine").as_uri()
    assert node.install(PIP_EXTRA_INDEX_URL=mine)[0] == ["2.16.0+mine"]


def test_a_mirror_of_pypi_does_not_undo_the_choice(node):
    mirror = (node.folder / "pypi").as_uri()
    assert node.install(H100 + "535.1", PIP_INDEX_URL=mirror)[0] == ["2.10.0"]


def test_the_users_version_wins(node):
    (node.folder / "mine.txt").write_text("torch==2.12.1")
    assert node.install(H100 + "580.65", PIP_CONSTRAINT="mine.txt")[0] == ["2.12.1"]


def test_an_ascend_node_gets_the_cpu_build_and_its_torch_npu_or_nothing(node):
    node.publish("pypi", "2.14.0", "2.14.0.post1", "2.15.0", name="torch-npu")
    mirror = {"extras": "train,data,ascend", "PIP_INDEX_URL": (node.folder / "pypi").as_uri()}
    versions, said = node.install(**mirror, code=1)
    assert versions == [] and "name a source with PIP_FIND_LINKS" in said
    wheels = node.publish("mine", "2.14.0+cpu")
    old = write_cann(node.folder, "8.2.RC1")
    versions, said = node.install(
        **mirror, PIP_FIND_LINKS=str(wheels), ASCEND_HOME_PATH=old, code=1
    )
    assert versions == [] and "needs CANN 8.5 or newer, but this machine has CANN 8.2.RC1" in said
    mirror["ASCEND_HOME_PATH"] = write_cann(node.folder, "9.0.0")
    assert node.install(H100 + "580.65", **mirror, PIP_FIND_LINKS=str(wheels))[0] == ["2.14.0+cpu"]
    assert (node.packages / "torch_npu-2.14.0.post1.dist-info").exists()


def test_a_rollout_island_gets_no_pytorch(node):
    assert node.install(extras="rl-rollout")[0] == []


@pytest.mark.slow(reason="resolves on PyPI")
@pytest.mark.parametrize(
    ("build", "processor", "cuda"),
    [(CUDA_12, "x86_64", "12.8"), (CUDA_13, "x86_64", "13.2"), (CUDA_13, "aarch64", "13.2")],
)
def test_pypi_has_that_build_and_all_else_that_a_node_installs(build, processor, cuda):
    extras = "train,data,object-store,qlora,linear-attention,a100-liger,rl".split(",")
    pins = uv(
        *("pip", "compile", ROOT / "pyproject.toml", "-", *(f"--extra={one}" for one in extras)),
        *("--python", sys.executable, f"--python-platform={processor}-manylinux_2_28"),
        input=f"torch=={build.version}",
    )
    assert re.findall(r"^nvidia-cuda-runtime\S*==(\d+\.\d+)", pins, re.MULTILINE) == [cuda]
    assert "yeto==" not in pins and build.target == f"CUDA {cuda}"


@pytest.mark.slow(reason="resolves on PyPI")
@pytest.mark.parametrize("processor", ["x86_64", "aarch64"])
def test_an_ascend_node_needs_no_cuda_package(processor):
    """PyTorch is left out, because its CPU build is not on PyPI."""
    extras = [f"--extra={one}" for one in ("ascend", "data", "object-store", "diffusion")]
    pins = uv(
        *("pip", "compile", ROOT / "pyproject.toml", *extras, "--excludes", "/dev/stdin"),
        *("--python", sys.executable, f"--python-platform={processor}-manylinux_2_28"),
        input="torch",
    )
    assert f"torch-npu=={node_install.ASCEND.version}" in pins
    assert not re.search("^(nvidia|cuda|triton|bitsandbytes)", pins, re.MULTILINE)


def test_set_up_installs_the_version_that_nodes_prefer():
    assert f'"torch=={CPU.version}"' in (ROOT / "scripts/setup_python.py").read_text()
    assert CPU.version == CUDA_13.version
