# SPDX-License-Identifier: Apache-2.0
"""The rivals' packages. Each set has a folder of its own, and takes PyTorch and the common
libraries from the Python that runs the benchmark. This module uses only the standard library."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDER = Path("build/bench-gpu")  # Below the root of a checkout or an archive.
_FOR_DATASETS = ("dill==0.4.1", "multiprocess==0.70.19")
RIVALS = {
    # Transformers, PEFT, Liger and bitsandbytes are the ones that Yeto uses.
    "trl": ("trl==1.21.1", "datasets==5.3.0", *_FOR_DATASETS),
    # The others are the latest that Unsloth accepts without a warning.
    "unsloth": (
        "unsloth==2026.10.9", "unsloth_zoo==2026.10.9", "trl==1.15.0", "datasets==4.8.5",
        "peft==0.22.0", "cut-cross-entropy==25.1.1", "nest-asyncio==1.6.0", *_FOR_DATASETS,
    ),
}  # fmt: skip
UNSLOTH_TRANSFORMERS_MAX = (5, 17)
# These are installed only where the Python lacks them, and an archive leaves them out.
SUPPLEMENTS = {
    "old-transformers": ("transformers==5.17.0", "huggingface_hub==1.33.0"),
    "pandas": ("pandas==3.1.2",),
    "einops": ("einops==0.8.2",),
}
_UNUSED = ("bin", "studio", "tests", "unsloth_cli", "trl/skills")
_MARKER = "complete"


def install(name: str, folder: Path, pip_options: Sequence[str] = ()) -> Path:
    """Fills `folder` with the set `name`, unless it has it. Ends the program if pip fails."""
    packages = (RIVALS | SUPPLEMENTS)[name]
    wanted, marker = " ".join(packages), folder / _MARKER
    if marker.exists() and marker.read_text() == wanted:
        return folder
    print(f"installing {wanted} into {folder}", flush=True)
    shutil.rmtree(folder, ignore_errors=True)
    pip = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check"]
    options = ["--no-deps", "--no-compile", "--only-binary=:all:", "--target", str(folder)]
    done = subprocess.run(
        [*pip, *options, *pip_options, *packages], capture_output=True, text=True, check=False
    )
    if done.returncode != 0:
        raise SystemExit(f"{wanted} could not be installed: {done.stderr[-1500:]}")
    for unused in _UNUSED:
        shutil.rmtree(folder / unused, ignore_errors=True)
    marker.write_text(wanted)
    return folder


def install_rivals(root: Path, pip_options: Sequence[str] = ()) -> list[Path]:
    """Installs both rivals where the benchmark of the checkout or archive at `root` finds them."""
    return [install(name, root / FOLDER / name, pip_options) for name in RIVALS]
