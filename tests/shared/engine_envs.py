# SPDX-License-Identifier: Apache-2.0
"""vLLM, SGLang, Miles, verl, Megatron-Core, Transformers 4, llama.cpp and Ollama for tests on CPU.

As a script, this installs those of the quick suite. Its argument may be the path of uv, which takes
less CPU time than pip. The others are installed at their first use.

llama.cpp and Ollama come from conda-forge.
Each other is a folder of the packages in tests/engines/NAME*.txt, placed before the packages of the
running Python, whose PyTorch it shares. The folders are in the user's cache under the digest of
those lists, so all clones share them. Stand-ins for what needs a GPU are in
tests/engines/NAME_shims. To test another installation, set YETO_TEST_NAME_PATH (such as
YETO_TEST_MILES_PATH) to folders that are searched first.
"""

import fcntl
import hashlib
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

ENGINES = ("vllm", "sglang")
FRAMEWORKS = ("miles", "verl")
QUICK_SUITE = ("vllm", *FRAMEWORKS, "megatron", "kernels", "agents")
CONDA_PACKAGES = {"llama.cpp": "llama.cpp=9222=cpu*", "ollama": "ollama=0.24.0=cpu*"}
LISTS = Path(__file__).resolve().parent.parent / "engines"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "yeto" / "test-engines"
WARM_PREFIX = "yeto-warm-"  # Of the folders of shared.warm_start.
# Put this before a command to give it a network with nothing but loopback.
LOOPBACK_ONLY = [
    *("unshare", "-n" if os.geteuid() == 0 else "-rn"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
]


def _digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _cached(name, pins, fill):
    """The folder that `fill(folder)` makes once for these pins. Other processes wait for it."""
    folder = CACHE / f"{name}-{_digest(pins)}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as mutex:
        fcntl.flock(mutex, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            fill(folder)
            (folder / "complete").touch()
    return folder


def install(name, uv=None):
    """The folder of an engine's packages."""
    lists = sorted(LISTS.glob(f"{name}*.txt"))

    def fill_with(installer, folder):
        options = ["-q", "--no-deps", "--only-binary=:all:", f"--target={folder}"]
        for path in lists:  # One at a time, since a hash would demand hashes of all.
            older = ["--python-version=3.12"] * path.stem.endswith("-py312")
            subprocess.run([*installer, *options, *older, "-r", path], check=True)

    def fill(folder):
        if uv:
            with suppress(subprocess.CalledProcessError):
                return fill_with([uv, "pip", "install", f"--python={sys.executable}"], folder)
            shutil.rmtree(folder, ignore_errors=True)
        pip = [sys.executable, "-m", "pip", "install", "--no-compile", "--ignore-requires-python"]
        fill_with(pip, folder)

    pins = sys.implementation.cache_tag + "".join(path.read_text() for path in lists)
    return _cached(name, pins, fill)


def find_conda():
    return shutil.which("micromamba") or shutil.which("conda")


def conda_programs(name):
    """The folder with the programs of llama.cpp or ollama. Their libraries conflict, so each has an
    environment of its own."""
    package = CONDA_PACKAGES.get(name, name)

    def fill(folder):
        conda = find_conda()
        assert conda, f"installing {name} needs micromamba or conda"
        create = [conda, "create", "-qy", "--override-channels", "-c", "conda-forge"]
        subprocess.run([*create, "-p", folder, package], check=True)

    return _cached(name, package, fill) / "bin"


def other_python(version):
    """An interpreter of this version: pyenv's, or else conda-forge's."""
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    found = next(pyenv.glob(f"versions/{version}.*/bin/python"), None)
    return found or conda_programs(f"python={version}") / "python"


def llama_cpp_converter():
    """A folder with the parts of a llama.cpp checkout that conda-forge's package lacks: its Python
    code, and the chat templates of published models."""
    pins = LISTS / "llama_cpp_converter.txt"
    parts = ["*/llama.cpp/conver*", "*/llama.cpp/gguf-py", "*/llama.cpp/models/templates"]

    def fill(folder):
        with tempfile.TemporaryDirectory() as downloads:
            pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", downloads]
            subprocess.run([*pip, "--no-build-isolation", "-r", pins], check=True)
            folder.mkdir()
            (archive,) = Path(downloads).iterdir()
            tar = ["tar", "-xf", archive, "-C", folder, "--strip-components=3", "--wildcards"]
            subprocess.run([*tar, *parts], check=True)

    return _cached("llama.cpp-converter", pins.read_text() + str(parts), fill)


def megatron_path():
    """A value for PYTHONPATH with which Megatron-Core runs on the CPU. It changes nothing in a
    process that does not import Megatron-Core."""
    return f"{LISTS / 'megatron_shims'}:{install('megatron')}"


def engine_python(name):
    """A value for --rollout-python or --rl-trainer-python. Call it outside `LOOPBACK_ONLY`: it may
    have to install."""
    folder = install(name)
    other = os.environ.get(f"YETO_TEST_{name.upper()}_PATH")
    paths = ":".join(map(str, filter(None, [*LISTS.glob(f"{name}_shims"), other, folder])))
    script = (
        "#!/bin/sh\n"
        "IFS=:\n"  # The warm start's sitecustomize.py must come before that of the stand-ins.
        f"for one in $PYTHONPATH; do case $one in */{WARM_PREFIX}*) warm=$one:;; esac; done\n"
        f'export PYTHONPATH="$warm"{shlex.quote(paths)}"${{PYTHONPATH:+:$PYTHONPATH}}"\n'
        f'exec {shlex.quote(sys.executable)} "$@"\n'
    )
    path = folder / f"python-{_digest(script)}"
    if not path.exists():
        new = path.with_suffix(f".{os.getpid()}")
        new.write_text(script)
        new.chmod(0o755)
        new.replace(path)
    return str(path)


if __name__ == "__main__":
    with ThreadPoolExecutor(4) as pool:  # One downloads while another unpacks.
        print(*pool.map(lambda name: install(name, *sys.argv[1:]), QUICK_SUITE), sep="\n")
