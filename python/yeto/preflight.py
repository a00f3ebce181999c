# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.preflight`: can this machine train the model of a learner's flags?

A node asks before it starts its program. Exit 11 says that the machine is unfit, and another is
tried. Only what is certain to fail counts: a size that cannot be found out is said, and passes.
"""

import argparse
import re
import shutil
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import yeto
from yeto import _shared_answers, ascend
from yeto.errors import EXIT_CODES, YetoError, install_hint
from yeto.host import host_bytes
from yeto.learner.base import open_base, read_json, stored_commit
from yeto.learner.checks import cuda_packages
from yeto.node_install import first_gpu

UNFIT = EXIT_CODES["E_NODE_UNFIT"]
_SENT_CONFIG = Path("model-config.json")  # Of a local model, from the node daemon.
# From yeto._prefetch. Files that it is still downloading would count twice against the disk.
DISK_CHECKED = Path("weights-fit-on-disk")
_OWN_FLAGS = ("--cards", "--ranks-here", "--weights-bytes", "--verdict", "--role")


@dataclass(frozen=True)
class Weights:
    """Bytes of a model's safetensors files."""

    stored: int
    to_fetch: int = 0  # of the Hub; what its cache has is left out


def card_trouble(cards: int, backend: str = "torch", device: str = "auto") -> str | None:
    """Why the backend cannot train on the first `cards` accelerators, if it cannot."""
    if cards == 0:
        return None
    from yeto.learner.checks.backend import find_backend

    try:
        return find_backend(backend).device_problem(device, cards)
    except Exception as error:
        if known := ascend.explain(error):
            return f"{known.what} ({known.where}); {known.hint}"
        raise


def hub_weights(model: str, revision: str | None) -> Weights | None:
    """None if the Hub does not say; the learner tells why, or has them in its cache."""
    from_login = _shared_answers.stored(["model", model, revision, True])
    if stored := from_login or stored_commit(model, revision):
        return Weights(sum(file.stat().st_size for file in Path(stored).glob("*.safetensors")))
    from yeto.bridge.hub import snapshot_download  # Importing it limits the client's timeouts.

    try:
        patterns = ["*.safetensors", "model_index.json"]
        files = snapshot_download(model, revision=revision, allow_patterns=patterns, dry_run=True)
    except Exception as error:  # the hub client raises many kinds
        print(f"the size of {model} is unknown: {type(error).__name__}")
        return None
    is_pipeline = any(file.filename == "model_index.json" for file in files)
    used = r"[^/]+/[^/.]+\.safetensors" if is_pipeline else r"model[^/]*\.safetensors"
    # Other files are copies, unless no weights have the usual names.
    files = [file for file in files if re.fullmatch(used, file.filename)] or files
    return Weights(
        sum(file.file_size or 0 for file in files),
        sum(file.file_size or 0 for file in files if file.will_download),
    )


def disk_trouble(weights: Weights) -> str | None:
    if weights.to_fetch == 0 or DISK_CHECKED.exists():
        return None
    from huggingface_hub.constants import HF_HUB_CACHE

    cache = Path(HF_HUB_CACHE).absolute()
    if (free := _free_bytes(cache)) >= weights.to_fetch:
        return None
    return (
        f"the disk of {cache} has {free / 1e9:.1f} GB free, but the weights need "
        f"{weights.to_fetch / 1e9:.1f} GB: free space, raise --disk-size, or set HF_HOME with --env"
    )


def environment_trouble(arguments: list[str], trains: bool) -> str | None:
    """Why the driver or the disk does not fit the environments of this island of an RL run."""
    try:
        download = import_module("yeto.rl.startup").bytes_to_download(arguments, trains)
    except YetoError as error:
        return f"{error.what}; {error.hint}"
    # The wheels, and at least as much again when they are unpacked.
    need, free = 2 * download, _free_bytes(Path(yeto.home()))
    if need <= free:
        return None
    return (
        f"the disk of {yeto.home()} has {free / 1e9:.1f} GB free, but the RL environments need "
        f"more than {need / 1e9:.1f} GB: free space, or raise --disk-size"
    )


def _sandbox_trouble(arguments: list[str], trains: bool) -> str | None:
    error = import_module("yeto.rl.startup").sandbox_problem(arguments, trains)
    return f"{error.what}; {error.hint}" if error else None


def _free_bytes(folder: Path) -> int:
    return shutil.disk_usage(next(path for path in (folder, *folder.parents) if path.exists())).free


def least_host_bytes(flags: argparse.Namespace, weights: Weights) -> float:
    """Without which the node cannot train. The files may be float32, so they hold at least a
    parameter in four bytes."""
    parameters = weights.stored / 4
    if flags.tuning == "full":
        # The anchor of each value is in the host's memory; on cores also value and gradient.
        each = 4.0 if flags.cards else 12.0
    else:
        # On GPUs the host has only the mapped files, and one tensor at a time (see Placement).
        each = 0.0 if flags.cards else 0.5 if flags.base_quantization == "nf4" else 2.0
    share = 1.0 if flags.shard == "ddp" else flags.ranks_here / max(flags.ranks, flags.ranks_here)
    return float(parameters * each * share)


def memory_trouble(flags: argparse.Namespace, weights: Weights) -> str | None:
    need, has = least_host_bytes(flags, weights), host_bytes()
    if need <= has:
        return None
    return (
        f"the machine has {has / 1e9:.1f} GB of RAM, but the model needs more than "
        f"{need / 1e9:.1f} GB: use a larger machine or a smaller model"
    )


def _package_trouble(flags: argparse.Namespace) -> str | None:
    """A machine that has its own installation of Yeto, such as a Slurm node, installs nothing."""
    missing = cuda_packages.missing_required(flags)
    if missing and flags.cards and flags.device in ("auto", "cuda") and first_gpu():
        return f"{missing}; run: {install_hint(cuda_packages.EXTRA)}"
    return None


def _linear_attention_trouble(flags: argparse.Namespace) -> str | None:
    """With a newer driver, the same GPU would train such a model several times as fast."""
    gpu = first_gpu() if flags.cards and flags.device in ("auto", "cuda") else None
    if not (gpu and gpu.cuda_13_problem):
        return None
    try:
        if flags.weights_bytes > 0:
            config = read_json(_SENT_CONFIG)
        else:
            config = open_base(flags.model, fetch_weights=False, revision=flags.revision).config
    except YetoError:  # It is a diffusion model, or the learner will say what is wrong.
        return None
    problem = cuda_packages.old_triton_problem(config)
    return f"{problem}; this machine has driver {gpu.driver}" if problem else None


def trouble(flags: argparse.Namespace) -> str | None:
    trains = getattr(flags, "role", "trainer") == "trainer"
    is_diffusion = getattr(flags, "model_kind", None) == "diffusion"
    is_rl = getattr(flags, "training_mode", None) == "rl" and not is_diffusion
    # In RL, --island-backend names a part of the framework, which is not installed yet.
    backend = "torch" if is_rl else flags.island_backend
    is_native = not is_rl or getattr(flags, "rl_backend", None) == "native"
    if trains and is_native and backend == "torch" and (found := _package_trouble(flags)):
        return found
    if trains and (found := card_trouble(flags.cards, backend, flags.device)):
        return found
    if trains and backend == "torch" and (found := _linear_attention_trouble(flags)):
        return found
    if is_rl and (found := environment_trouble(flags.learner, trains)):
        return found
    if is_rl and (found := _sandbox_trouble(flags.learner, trains)):
        return found
    sent = flags.weights_bytes > 0
    weights = Weights(flags.weights_bytes) if sent else hub_weights(flags.model, flags.revision)
    if weights is None:
        return None
    return disk_trouble(weights) or (memory_trouble(flags, weights) if trains else None)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m yeto.preflight", allow_abbrev=False)
    parser.add_argument("--cards", type=int, default=0)
    parser.add_argument("--ranks-here", type=int, default=1, help="processes on this node")
    parser.add_argument("--weights-bytes", type=int, default=0, help="size of a local model")
    parser.add_argument("--verdict", type=Path, help="file that receives the reason for a failure")
    parser.add_argument("--role", choices=["trainer", "rollout"], default="trainer")
    learner_flags = [word for word in arguments if word.partition("=")[0] not in _OWN_FLAGS]
    parser.set_defaults(learner=learner_flags)
    learner = parser.add_argument_group("learner flags (the others are ignored)")
    learner.add_argument("--model", required=True)
    learner.add_argument("--model-revision", dest="revision")
    learner.add_argument("--ranks", type=int, default=1)
    learner.add_argument("--island-backend", default="torch")
    learner.add_argument("--device", default="auto")
    for name in (
        "--tuning", "--base-quantization", "--shard", "--training-mode", "--optimizer",
        "--kernel-backend", "--rl-backend", "--model-kind",
    ):  # fmt: skip
        learner.add_argument(name)
    flags = parser.parse_known_args(arguments)[0]
    found = trouble(flags)
    print(f"preflight: {found or 'passed'}")
    if found and flags.verdict:
        flags.verdict.write_text(found, encoding="utf-8")
    return UNFIT if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
