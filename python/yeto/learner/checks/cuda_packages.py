# SPDX-License-Identifier: Apache-2.0
"""Which packages a PyTorch island on an NVIDIA GPU would miss in this Python."""

from argparse import Namespace
from collections.abc import Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from yeto._model_config import describe
from yeto.errors import install_hint
from yeto.learner.options import Options
from yeto.node_install import first_gpu, newer_triton_command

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


def old_triton_problem(config: Mapping[str, Any]) -> str | None:
    """Why this Triton keeps the model with this config.json from its kernels on the first GPU."""
    shape = describe(config)
    if not (shape.delta_rule or (shape.state_values and not find_spec("mamba_ssm"))):
        return None
    torch, cuda = import_module("torch"), import_module("yeto.backends.torch.cuda")
    if not torch.cuda.is_available() or torch.cuda.get_device_capability() < (8, 0):
        return None
    problem = cuda.linear_attention_problem(torch.device("cuda"), for_mamba=not shape.delta_rule)
    return (
        f"this model is much slower without flash-linear-attention; {problem}" if problem else None
    )


def _missing_recommended(options: Options) -> str:
    effects = []
    if options.kernel_backend == "auto" and not find_spec("liger_kernel"):
        effects.append("without liger-kernel, training takes more time and memory than planned")
    if not find_spec("fla"):
        effects.append("without flash-linear-attention, models such as Qwen3.5 are much slower")
    return "; ".join(effects)


def report(options: Options) -> dict[str, str]:
    """The `cuda_packages` object of yeto.check/1, which launch applies to local GPU islands."""
    from yeto.learner.base import open_model  # It needs NumPy, which --help must not.

    required, install = missing_required(options), install_hint(EXTRA)
    if options.kind.extra == "diffusion" or options.fast_paths == "off":
        return {"required": required, "recommended": "", "install": install}
    effects = _missing_recommended(options)
    gpu = first_gpu() if find_spec("torch") else None
    if gpu and (problem := old_triton_problem(open_model(options, fetch_weights=False).config)):
        effects = "; ".join(filter(None, [effects, problem]))
        install = " && ".join(filter(None, [newer_triton_command(gpu), install]))
    return {"required": required, "recommended": effects, "install": install}
