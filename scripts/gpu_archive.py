# SPDX-License-Identifier: Apache-2.0
"""`make gpu-archive`: writes dist/yeto-gpu.tar.xz, from which the GPU tests and the GPU benchmark
run on a machine without a network or a C++ compiler.

That machine has Python 3.12, PyTorch 2.11 for CUDA 13, and `COMMON_PACKAGES`.
"""

from __future__ import annotations

import runpy
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import setup
from setup_python import PIP, extras
from setup_steps import ROOT, SetupError, run

NAME = "yeto-gpu"
BYTES_MAX = 35 << 20
COMMON_PACKAGES = [
    "torch==2.11.0", "torchvision", "transformers==5.17.0", "accelerate", "aiohttp", "cloudpickle",
    "einops", "matplotlib", "pandas", "pillow", "protobuf", "psutil", "pyarrow", "requests",
    "sentencepiece", "xxhash", "zipp",
]  # fmt: skip
# These get the versions that pyproject.toml allows, and the others there are common.
_LIBRARIES = (
    "transformers", "peft", "diffusers", "accelerate", "liger-kernel", "flash-linear-attention",
    "bitsandbytes", "huggingface_hub", "pillow-heif", "math-verify", "jsonschema", "tensorboardX",
    "ftfy",
)  # fmt: skip
_THEIR_DEPENDENCIES = [
    "kernels<0.20", "tomlkit", "fla-core", "httpx2", "httpcore2", "truststore", "wcwidth",
    "referencing", "jsonschema-specifications", "rpds-py", "latex2sympy2_extended",
    "importlib_metadata", "antlr4-python3-runtime<4.14",
]  # fmt: skip
_PLATFORM = [
    "--python-version=3.12",
    *(f"--platform=manylinux_2_{glibc}_x86_64" for glibc in (17, 24, 26, 27, 28)),
]
_INSTALL = [*PIP, "install", "--no-deps", "--no-compile", "--only-binary=:all:"]
_OWN_FOLDERS = "bench/gpu", "tests/real_gpu", "tests/shared"
_RUN = """#!/bin/sh
# ./run test [CASE ...] is `make test-gpu`, and ./run bench is `make bench BENCH=gpu`. Both take -h.
case "$1" in
  test) module=real_gpu ;;
  bench) module=bench.gpu ;;
  *) echo "usage: $0 test|bench [arguments]" >&2; exit 2 ;;
esac
shift
cd "$(dirname "$0")" || exit
unset PYTHONDONTWRITEBYTECODE
YETO_PYTHON=$(command -v python3) YETO_BIN=$PWD/site/bin/yeto
export YETO_PYTHON YETO_BIN PATH="$PWD/site/bin:$PATH" PYTHONPATH="$PWD/site:$PWD/tests"
exec python3 -m "$module" "$@"
"""


def add_yeto(folder: Path) -> None:
    """The wheel of the last set-up, the tests and the benchmark."""
    (wheel,) = setup.WHEEL_FOLDER.glob("*.whl")
    options = ["--ignore-requires-python", f"--target={folder / 'site'}"]
    run([*_INSTALL, *options, str(wheel)], "unpacking the wheel")
    (folder / "site/yeto/sources.tar.gz").unlink()  # Only other machines would build from it.
    for name in _OWN_FOLDERS:
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (ROOT / "bench").glob("*.py"):
        shutil.copy(path, folder / "bench")
    (folder / "run").write_text(_RUN)
    (folder / "run").chmod(0o755)


def add_libraries(folder: Path) -> None:
    wanted = [one for one in extras(["cuda", "diffusion", "rl"]) if one.startswith(_LIBRARIES)]
    site = folder / "site"
    options = [*_PLATFORM, f"--target={site}"]
    run([*_INSTALL, *options, *wanted, *_THEIR_DEPENDENCIES], "installing the libraries")
    shutil.rmtree(site / "bin")  # Their scripts name this Python.
    for library in site.glob("bitsandbytes/*.so"):
        if not library.stem.endswith(("cuda130", "cpu")):
            library.unlink()
    runpy.run_path(str(ROOT / "bench/gpu/packages.py"))["install_rivals"](folder, _PLATFORM)


def write_archive(path: Path) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        add_libraries(folder)
        add_yeto(folder)
        path.parent.mkdir(exist_ok=True)
        print(f"compressing {path.name}", flush=True)
        with tarfile.open(path, "w:xz", preset=9) as archive:
            archive.add(folder, NAME)
    size = path.stat().st_size
    if size > BYTES_MAX:
        raise SetupError(f"{path} has {size / 2**20:.1f} MiB, and may have {BYTES_MAX >> 20}")
    print(f"{path}: {size / 2**20:.1f} MiB")


if __name__ == "__main__":
    try:
        write_archive(ROOT / "dist" / f"{NAME}.tar.xz")
    except SetupError as error:
        sys.exit(f"gpu-archive: {error}")
