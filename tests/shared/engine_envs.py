# SPDX-License-Identifier: Apache-2.0
"""vLLM, SGLang, Miles, verl and Megatron-Core for tests on CPU.

As a script, this installs those of the quick suite. The others are installed at their first use.

Each is a folder of the packages in tests/engines/NAME*.txt, placed before the packages of the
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
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ENGINES = ("vllm", "sglang")
FRAMEWORKS = ("miles", "verl")
QUICK_SUITE = ("vllm", *FRAMEWORKS, "megatron", "kernels")
LISTS = Path(__file__).resolve().parent.parent / "engines"
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "yeto" / "test-engines"
# Put this before a command to give it a network with nothing but loopback.
LOOPBACK_ONLY = [
    *("unshare", "-n" if os.geteuid() == 0 else "-rn"),
    *("sh", "-c", 'ip link set lo up && exec "$@"', "sh"),
]


def _digest(text):
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def install(name):
    """The folder of an engine's packages. Waits if another process is installing them."""
    lists = sorted(LISTS.glob(f"{name}*.txt"))
    digest = _digest(sys.implementation.cache_tag + "".join(path.read_text() for path in lists))
    folder = CACHE / f"{name}-{digest}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as mutex:
        fcntl.flock(mutex, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            pip = [sys.executable, "-m", "pip", "install", "-q", "--no-deps", "--no-compile"]
            pip += ["--only-binary=:all:", f"--target={folder}"]
            for path in lists:  # One at a time, since a hash would demand hashes of all.
                subprocess.run([*pip, "-r", path], check=True)
            (folder / "complete").touch()
    return folder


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
        f'export PYTHONPATH={shlex.quote(paths)}"${{PYTHONPATH:+:$PYTHONPATH}}"\n'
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
        print(*pool.map(engine_python, QUICK_SUITE), sep="\n")
