# SPDX-License-Identifier: Apache-2.0
"""Which packages a PyTorch island on an NVIDIA GPU would miss in this Python. It imports none."""

from argparse import Namespace
from importlib.util import find_spec

from yeto.errors import install_hint
from yeto.learner.options import Options

EXTRA = "cuda"
# Flag, value, module and package.
_REQUIRED = (
    ("base-quantization", "nf4", "bitsandbytes", "bitsandbytes"),
    ("optimizer", "adamw-8bit", "bitsandbytes", "bitsandbytes"),
    ("kernel-backend", "liger", "liger_kernel", "liger-kernel"),
)


def missing_required(flags: Options | Namespace) -> str:
    """Names the flags that cannot work and their packages. Empty if nothing is missing."""
    return ", and ".join(
        f"--{flag} {value} needs the package {package}"
        for flag, value, module, package in _REQUIRED
        if getattr(flags, flag.replace("-", "_"), None) == value and not find_spec(module)
    )


def _missing_recommended(options: Options) -> str:
    if options.kind.extra == "diffusion" or options.fast_paths == "off":
        return ""
    effects = []
    if options.kernel_backend == "auto" and not find_spec("liger_kernel"):
        effects.append("without liger-kernel, training takes more time and memory than planned")
    if not find_spec("fla"):
        effects.append("without flash-linear-attention, models such as Qwen3.5 are much slower")
    return "; ".join(effects)


def report(options: Options) -> dict[str, str]:
    """The `cuda_packages` object of yeto.check/1, which launch applies to local GPU islands."""
    return {
        "required": missing_required(options),
        "recommended": _missing_recommended(options),
        "install": install_hint(EXTRA),
    }
