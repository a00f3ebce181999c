# SPDX-License-Identifier: Apache-2.0
"""The environment variables of the benchmark, and the import path of each arm."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path

from bench.gpu.packages import FOLDER, ROOT, UNSLOTH_TRANSFORMERS_MAX, install

_FOR_CUDA = ("liger_kernel", "bitsandbytes")
_OFFLINE = {
    "HF_HUB_OFFLINE": "1", "HF_DATASETS_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1",
    "DO_NOT_TRACK": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1", "PYTHONUNBUFFERED": "1",
}  # fmt: skip


def set_up(work: Path) -> None:
    """Sets what all child processes share, such as the caches of compiled kernels."""
    os.environ.update(_OFFLINE, YETO_HOME=str(work / "home"))
    os.environ["USE_JAX"] = "0"  # Datasets could import it, and it takes most of a GPU.
    os.environ.setdefault("CUDA_VISIBLE_DEVICES", "0")
    os.environ.setdefault("TRITON_CACHE_AUTOTUNING", "1")
    for variable, name in ("TRITON_CACHE_DIR", "triton"), ("TORCHINDUCTOR_CACHE_DIR", "inductor"):
        os.environ.setdefault(variable, str(ROOT / FOLDER / "cache" / name))
    given = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    os.environ["PYTHONPATH"] = os.pathsep.join([*map(os.path.abspath, given), str(ROOT)])


def of_arms(arms: Collection[str], work: Path, on_gpu: bool) -> dict[str, dict[str, str]]:
    """Installs what the rivals lack. Ends the program if Yeto's own libraries are missing."""
    if on_gpu and (missing := [name for name in _FOR_CUDA if not find_spec(name)]):
        raise SystemExit(f"gpu: {' and '.join(missing)} must be installed; run scripts/setup gpu")
    environments = {"yeto": dict(os.environ)}
    for name in set(arms) - {"yeto"}:
        needed = [name, *(one for one in ("pandas", "einops") if not find_spec(one))]
        if name == "unsloth" and _own_transformers() > UNSLOTH_TRANSFORMERS_MAX:
            needed.append("old-transformers")
        path = [str(install(one, ROOT / FOLDER / one)) for one in needed]
        path += _for_unsloth(work) if name == "unsloth" else [os.environ["PYTHONPATH"]]
        environments[name] = {
            "PYTORCH_ALLOC_CONF": "expandable_segments:True",  # As Yeto and Unsloth set it.
            **os.environ,
            "PYTHONPATH": os.pathsep.join(path),
        }
    return environments


def _for_unsloth(work: Path) -> list[str]:
    """It gets nothing from PYTHONPATH, which may have a newer Transformers, but bitsandbytes."""
    links = work / "links"
    links.mkdir()
    if (spec := find_spec("bitsandbytes")) and spec.origin:
        for path in Path(spec.origin).parents[1].glob("bitsandbytes*"):
            (links / path.name).symlink_to(path)
    return [str(links), str(ROOT)]


def _own_transformers() -> tuple[int, ...]:
    """The version that this Python has without PYTHONPATH."""
    code = "from importlib.metadata import version; print(version('transformers'))"
    done = subprocess.run([sys.executable, "-I", "-c", code], capture_output=True, check=False)
    return tuple(map(int, done.stdout.split(b".")[:2])) if done.returncode == 0 else (sys.maxsize,)
