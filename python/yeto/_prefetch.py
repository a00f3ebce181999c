# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto._prefetch ROLE FLAGS…`: downloads an island's weights into the Hub's cache while
pip installs its packages. It starts in the node's folder and needs no package.

The island's program does not depend on it: that waits for the cache's locks, downloads what is
still missing, and reports any error. A machine that cannot run the run's sandbox downloads nothing.
"""

import argparse
import os
import subprocess
import sys
import time
from importlib import import_module, metadata
from importlib.util import find_spec

from yeto.errors import YetoError

_PACKAGES = ("huggingface_hub", "numpy")
_INSTALLATION_BYTES = 15 * 10**9  # Left free for PyTorch, its CUDA libraries and pip's downloads.


def _install_own_packages() -> None:
    """Into a folder of their own, because the other pip is changing the environment."""
    listed = [one.partition(";")[0].strip() for one in metadata.requires("yeto") or ()]
    wanted = {one for one in listed if one.replace("-", "_").startswith(_PACKAGES)}
    folder = os.path.abspath("prefetch-packages")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--target", folder]
    if subprocess.call([*pip, *sorted(wanted)]) != 0:
        raise YetoError("E_SETUP", "pip could not install the Hub's client")
    sys.path.insert(0, folder)


def _download(model: str, revision: str | None, is_pipeline: bool) -> None:
    from yeto import preflight
    from yeto.bridge import hub
    from yeto.learner.base import open_base

    weights = preflight.hub_weights(model, revision)
    if weights is None or weights.to_fetch == 0:
        return
    with_packages = preflight.Weights(weights.stored, weights.to_fetch + _INSTALLATION_BYTES)
    if preflight.disk_trouble(with_packages):
        raise YetoError("E_IO", "the disk may be too small for both the weights and the packages")
    preflight.DISK_CHECKED.touch()
    began = time.monotonic()
    if is_pipeline:
        hub.pipeline(model, revision, weights=True, offline=False)
    else:
        open_base(model, fetch_weights=True, revision=revision)
    seconds = time.monotonic() - began
    print(f"start-up: the weights ({weights.to_fetch / 1e9:.1f} GB) took {seconds:.1f} s")


def main(arguments: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m yeto._prefetch", allow_abbrev=False)
    parser.add_argument("role", choices=["model", "teacher"])
    for name in "model model-revision model-kind model-file teacher teacher-revision".split():
        parser.add_argument(f"--{name}")
    parser.add_argument("--reward-function", action="append")
    parser.add_argument("--sandbox-url")
    flags = parser.parse_known_args(arguments)[0]
    model = getattr(flags, flags.role)
    # Only the loader can tell which components a --model-file replaces.
    if not model or model.startswith((".", "/")) or flags.model_file:
        return
    os.environ["HF_HUB_DISABLE_PROGRESS_BARS"] = "1"  # They would break up pip's lines in the log.
    try:
        if not all(map(find_spec, _PACKAGES)):
            _install_own_packages()
        if flags.role == "model" and (flags.reward_function or flags.sandbox_url):
            import_module("yeto.rl.rewards").prepare_sandbox(flags)
        _download(model, getattr(flags, f"{flags.role}_revision"), flags.model_kind == "diffusion")
    except YetoError as error:
        print(f"the weights will be downloaded after the installation: {error.what}")


if __name__ == "__main__":
    main(sys.argv[1:])
