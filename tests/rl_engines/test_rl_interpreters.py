# SPDX-License-Identifier: Apache-2.0
"""The Python environments of frameworks and engines: locks, checks, installation and images."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import time
import tomllib
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from dockerfile_parse import DockerfileParser
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from shared.engine_envs import other_python
from shared.fake_packages import files_of, python_with, write_wheel
from shared.paths import ROOT

import yeto
from yeto import preflight
from yeto.environments import PACKAGES, Environment, build
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.node_install import Gpu
from yeto.rl import startup

FLAGS = ["--training-mode=rl", "--model=m", "--data=d", "--out-dir=o", "--reward-function=math"]
MILES = files_of("miles-rl", "0.0.2", "miles")
slow = pytest.mark.slow(reason="creates several virtual environments")


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("YETO_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "home"


def requirements_in(path):
    lines = (line.removesuffix("\\") for line in path.read_text().splitlines())
    return [Requirement(line) for line in lines if line[:1].isalnum()]


def pins_of(name):
    pins = requirements_in(build.LOCKS / f"{name}.txt")
    return {canonicalize_name(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}


def run(*command, **variables):
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def refusal(environment, remote=False):
    with pytest.raises(YetoError) as raised:
        environment.describe(remote)
    return raised.value


@pytest.mark.parametrize("name", PACKAGES)
def test_a_lock_has_hashes_the_supported_version_and_what_its_input_asks_for(name):
    text, pins = (build.LOCKS / f"{name}.txt").read_text(), pins_of(name)
    entries = [line for line in text.replace("\\\n", "").splitlines() if line[0] != "#"]
    entry = r"[a-z0-9-]+==\S+( +--hash=sha256:[0-9a-f]{64})+"
    assert len(entries) > 100 and all(re.fullmatch(entry, line) for line in entries)
    assert "://" not in text and any(pin.endswith("-cu13") for pin in pins)
    needs = [Requirement(PACKAGES[name].pins[0]), *requirements_in(build.LOCKS / f"{name}.in")]
    needs += requirements_in(build.LOCKS / "trainer.in") if PACKAGES[name].trains else []
    assert not [one for one in needs if pins[canonicalize_name(one.name)] not in one.specifier]
    assert not {"miles-rl", "sglang"} <= set(pins) and not {"miles-rl", "megatron-core"} <= set(
        pins
    )


@pytest.mark.parametrize("name", ["miles", "verl"])
def test_a_trainers_lock_agrees_with_yetos_own_requirements(name):
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"][
        "optional-dependencies"
    ]
    ours = map(Requirement, extras["train"] + extras["data"] + extras["rl-rollout"])
    ours = {canonicalize_name(one.name): one.specifier for one in ours}
    pins = pins_of(name)
    only_for_yeto = {"yeto", "math-verify", "uv"} | ({"cloudpickle"} if name == "miles" else set())
    assert set(ours) - set(pins) == only_for_yeto  # Rewards run in Yeto's environment.
    assert not [one for one in set(ours) & set(pins) if pins[one] not in ours[one]]
    for need in requirements_in(build.LOCKS / "trainer.in"):
        assert need.specifier == ours[canonicalize_name(need.name)] or need.name == "torch"


@pytest.mark.parametrize(
    ("name", "package", "version"),
    [
        ("miles", MILES, "0.0.2"),
        ("miles", files_of("miles", "0.1.0"), "0.1.0"),
        ("miles", {"miles/__init__.py": ""}, "unknown"),
        ("vllm", files_of("vllm", "0.32.0+cpu"), "0.32.0"),
        (
            "verl",
            {"verl/__init__.py": "", "verl.egg-info/PKG-INFO": "Name: verl\nVersion: 0.10.0"},
            "0.10.0",
        ),
    ],
)
def test_the_plan_names_a_supported_version(name, package, version, tmp_path):
    python = python_with(tmp_path / "env", package)
    described = Environment(name, python, on_cpu=True).describe(remote=False)
    assert described == f"version {version} in the environment of {python}"


def test_what_an_interpreter_lacks_for_yeto_is_named_with_the_command(tmp_path):
    python = python_with(tmp_path / "my env", MILES, files_of("transformers", "5.12.1"))
    error = refusal(Environment("miles", python, on_cpu=False))
    assert error.what.endswith("does not fit Yeto: transformers 5.12.1")
    assert error.hint == f"run `'{python}' -m pip install 'transformers<5.28,>=5.24'`"
    other = {"sitecustomize.py": "import sys; sys.implementation.cache_tag = 'cpython-311'"}
    python = python_with(tmp_path / "other", MILES, other)
    assert "needs Python 3.12 or newer" in refusal(Environment("miles", python, False)).what
    assert "exited with code 1" in refusal(Environment("miles", "false", False)).what


def test_only_what_is_certain_is_refused_for_other_machines():
    assert "on every island" in Environment("verl", "/absent", True).describe(remote=True)
    assert (
        "--rl-trainer-python /absent is not" in refusal(Environment("verl", "/absent", True)).what
    )
    for remote in (False, True):
        assert "miles-rl==0.0.2, 3." in Environment("miles", None, False).describe(remote)
        error = refusal(Environment("miles", None, on_cpu=True), remote)
        assert "needs a GPU" in error.what and "--rl-backend native" in error.hint


@pytest.mark.parametrize(
    ("trains", "flags", "names"),
    [
        (True, [], ["miles", "sglang"]),
        (True, ["--rl-rollout-fleet=aws:1xl4"], ["miles"]),
        (True, ["--rollout-url=http://127.0.0.1:1"], ["miles"]),
        (False, ["--rollout-engine=vllm", "--island-backend=megatron"], ["vllm"]),
    ],
)
def test_a_node_needs_disk_for_the_environments_of_its_role(trains, flags, names, monkeypatch):
    flags = [*FLAGS, "--device=cuda", *flags]
    assert [one.name for one in startup.environments_of(parse(flags), trains)] == names
    need = 2 * sum(build.Lock(name, "").download_bytes for name in names)
    asked = []
    monkeypatch.setattr(preflight, "card_trouble", lambda *arguments: asked.append(arguments))
    own = ["--cards=1", "--weights-bytes=4", f"--role={'trainer' if trains else 'rollout'}"]
    for free, code in ((need, 0), (need - 1, 11)):
        monkeypatch.setattr(shutil, "disk_usage", lambda _, free=free: SimpleNamespace(free=free))
        assert preflight.main([*own, *flags, "--island-backend=megatron"]) == code
    assert asked == [(1, "torch", "cuda")] * 2 * trains


@pytest.mark.parametrize(
    ("gpu", "why"),
    [
        (Gpu("NVIDIA H100", "570.86"), "CUDA 13 needs driver 580 or newer, and this is 570.86"),
        (Gpu("Tesla V100", "580.65"), "CUDA 13 does not support the Tesla V100"),
    ],
)
def test_a_lock_is_not_installed_where_it_cannot_run(gpu, why, home, monkeypatch, capsys):
    monkeypatch.setattr("yeto.environments.first_gpu", lambda: gpu)
    with pytest.raises(YetoError, match=why):
        Environment("vllm", None, on_cpu=False).prepare()
    assert why in refusal(Environment("miles", None, on_cpu=False)).what and not home.exists()
    node = ["--cards=1", "--weights-bytes=4", "--role=rollout", *FLAGS, "--device=cuda"]
    assert preflight.main(node) == 11 and why in capsys.readouterr().out
    assert preflight.main([*node, f"--rollout-python={sys.executable}"]) == 0


def test_a_trainer_moves_once_and_its_engine_does_not_follow(tmp_path):
    """PyTorch is replaced, so that the learner reports and ends when it imports that."""
    report = """
import importlib.util, json, os, subprocess, sys
from yeto.environments.interpreter import base_variables, inspect
rank = os.environ.get("RANK")
if not rank:
    other = [sys.executable, "-m", "yeto.learner", *sys.argv[1:]]
    subprocess.run(other, env=os.environ | {"RANK": "1"}, check=True)
engine = inspect(sys.executable, "sglang").has_module, base_variables().get("PYTHONPATH")
print(json.dumps([rank, bool(importlib.util.find_spec("sglang")), *engine]), flush=True)
os._exit(0)
"""
    bundled = {"sglang/__init__.py": "", "torch/__init__.py": report}
    python = python_with(tmp_path / "env", MILES, bundled)
    flags = [*FLAGS, "--device=cpu", "--rl-backend=miles", f"--rl-trainer-python={python}"]
    done = run(sys.executable, "-m", "yeto.learner", *flags, PYTHONPATH="/mine")
    first, *reports = done.stdout.splitlines()
    assert first == f"starting the trainer in the environment of {python}", done.stderr
    assert list(map(json.loads, reports)) == [[rank, True, False, "/mine"] for rank in ("1", None)]


def test_a_rollout_island_imports_no_pytorch():
    done = run(
        sys.executable, "-c", "import sys, yeto.rl.rollout, yeto.preflight; print(*sys.modules)"
    )
    assert "yeto.rl.rollouts.worker" in done.stdout, done.stderr
    assert not {"torch", "peft", "safetensors"} & set(done.stdout.split())


def write_lock(locks, *lines, python=None):
    header = [f"# python: {python or sysconfig.get_python_version()}", "# download-bytes: 1"]
    (locks / "verl.txt").write_text("\n".join([*header, *lines]) + "\n")


def small_lock(folder):
    """Empty packages with the versions of the real lock."""
    names = ["verl", *(one.name for one in requirements_in(build.LOCKS / "trainer.in"))]
    pins = pins_of("verl")
    return [write_wheel(folder, name, pins[canonicalize_name(name)]) for name in names]


def copy_of_yeto(folder):
    shutil.copytree(ROOT / "python/yeto", folder / "yeto", ignore=shutil.ignore_patterns("*.pyc"))
    return folder / "yeto/environments/locks"


@slow
def test_verl_gets_an_older_python_in_which_all_of_yeto_can_run(tmp_path):
    version = build.Lock("verl", "").python_version
    write_lock(tmp_path, *small_lock(tmp_path), python=version)
    shutil.copy(build.LOCKS / "trainer.in", tmp_path)
    inside = f"""
import pathlib, sysconfig, yeto
from yeto.learner.options import parse
for path in pathlib.Path(yeto.__file__).parent.rglob("*.py"):
    compile(path.read_text(), path, "exec")
print(sysconfig.get_python_version(), parse({FLAGS!r}).model)
"""
    node = f"""
from pathlib import Path
from yeto.environments import Environment, build, interpreter
build.LOCKS = Path({str(tmp_path)!r})
interpreter.move_to(Environment("verl", None, False).prepare(), ["-c", {inside!r}])
"""
    path = f"{other_python(version).parent}:{os.environ['PATH']}"
    variables = {"PYTHONPATH": "", "PATH": path, "UV_PYTHON_DOWNLOADS": "never"}
    refused = run(sys.executable, "-c", node, UV_PYTHON_INSTALL_DIR=str(tmp_path), **variables)
    assert f"cannot install verl: setting up Python {version}" in refused.stderr
    done = run(sys.executable, "-c", node, UV_PYTHON_PREFERENCE="system", **variables)
    assert done.stdout.splitlines()[-1] == f"{version} m", done.stderr


@slow
def test_a_trainer_finds_the_environment_of_an_image_and_sees_only_yeto_there(tmp_path, home):
    parser = DockerfileParser(str(ROOT / "docker"))
    assert parser.baseimage == "python:3.14-bookworm"
    steps = [(step["instruction"], step["value"]) for step in parser.structure]
    assert [value for kind, value in steps if kind == "COPY"] == ["python/yeto yeto"]
    assert "!python/yeto" in (ROOT / "docker/Dockerfile.dockerignore").read_text().split()
    tools, install = [value for kind, value in steps if kind == "RUN"]
    assert Requirement(tools.split()[-1]).name == "packaging"
    assert f" --root {build.IN_IMAGES} " in install
    # Like the image's, this Python has only the source tree and `packaging`.
    source, image = tmp_path / "source", tmp_path / "image"
    write_lock(copy_of_yeto(source), *small_lock(tmp_path))
    (source / "packaging").symlink_to(Path(sys.modules["packaging"].__file__).parent)
    command = install.replace(str(build.IN_IMAGES), str(image))
    command = command.replace("python", f"{sys.executable} -S", 1)
    built = run("sh", "-c", f"cd {source} && {command}", ENVIRONMENTS="verl", PYTHONPATH="")
    assert built.returncode == 0, built.stderr

    inside = (
        "import importlib.util, sys, verl, yeto, yeto._core\n"
        "print(sys.executable, yeto.version(), importlib.util.find_spec('pytest'))"
    )
    node = f"""
from pathlib import Path
from yeto.environments import Environment, build, interpreter
build.IN_IMAGES = Path({str(image)!r})
build.LOCKS = Path({str(source)!r}, "yeto/environments/locks")
interpreter.move_to(Environment("verl", None, False).prepare(), ["-c", {inside!r}])
"""
    done = run(sys.executable, "-c", node, PYTHONPATH="")
    python = built.stdout.splitlines()[-1]
    assert done.stdout.split() == [python, yeto.version(), "None"], done.stderr
    assert python.startswith(str(image)) and not list(home.glob("environments/verl*"))


@slow
def test_a_failed_installation_names_its_cause_and_a_command_that_completes_it(
    tmp_path, monkeypatch
):
    locks = copy_of_yeto(tmp_path)
    write_lock(locks, *small_lock(tmp_path))
    monkeypatch.setattr(build, "LOCKS", locks)
    (wheel,) = tmp_path.glob("verl-*.whl")
    good = wheel.read_bytes()
    wheel.write_bytes(good + b"changed")
    environment = Environment("verl", None, on_cpu=False)
    with pytest.raises(YetoError, match="(?s)cannot install verl: pip exited.*HASHES") as raised:
        environment.prepare()
    assert environment.bytes_to_download() == 1
    wheel.write_bytes(good)
    assert run("sh", "-c", raised.value.hint.split("`")[1]).returncode == 0
    assert environment.bytes_to_download() == 0
    python = Path(environment.prepare().python)

    (module,) = python.parent.parent.glob("lib/*/site-packages/verl")
    shutil.rmtree(module)
    error = refusal(environment)
    assert error.what == "verl is not installed"
    assert run("sh", "-c", error.hint.split("`")[1]).returncode == 0
    assert environment.describe(remote=False) == f"version 0.10.0 in the environment of {python}"


def open_when_read(pipe, process):
    while process.poll() is None:
        with contextlib.suppress(OSError):
            return open(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK), "w")
        time.sleep(0.01)  # Polls, since a blocking call would hang if the process fails.
    pytest.fail("the installation ended before pip read its lock file")


@slow
def test_a_killed_installation_leaves_no_process_and_two_islands_repeat_it_once(tmp_path, home):
    pipe = tmp_path / "more.txt"
    os.mkfifo(pipe)
    lines = small_lock(tmp_path)
    write_lock(copy_of_yeto(tmp_path), f"-r {pipe}")
    command = [sys.executable, "-m", "yeto.rl.startup", "trainer", *FLAGS, "--device=cuda"]
    command += ["--rl-backend=verl", "--rollout-engine=hf"]
    with subprocess.Popen(command) as first, open_when_read(pipe, first):
        installers = psutil.Process(first.pid).children(recursive=True)
        first.kill()
        for process in installers:
            with contextlib.suppress(psutil.NoSuchProcess):
                while process.status() != psutil.STATUS_ZOMBIE:
                    time.sleep(0.01)  # Polls; it is not our child.
    assert installers and not list(home.glob("environments/*/complete"))
    pipe.unlink()
    pipe.write_text("\n".join(lines))
    both = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    outputs = [one.communicate()[0].splitlines() for one in both]
    assert [one.returncode for one in both] == [0, 0] and outputs[0][-2:] == outputs[1][-2:]
    (log,) = home.glob("environments/verl-*.log")
    assert log.read_text().count("Successfully installed") == 1
