# SPDX-License-Identifier: Apache-2.0
"""What differs between Miles 0.0.2 (the wheel miles-rl) and 0.1.0."""

import sys
import warnings
from argparse import Namespace
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
from transformers import CONFIG_MAPPING, AutoConfig

# Modules that Miles imports, Yeto does not use, and the lock file cannot satisfy.
_UNUSED = {
    # Context parallelism needs flash-attn, which has no wheel.
    "ring_flash_attn": ["update_ring_flash_attn_params", "substitute_hf_flash_attn"],
    # Weight transfer to engines needs Mooncake and SGLang's kernels.
    "miles.backends.megatron_utils.update_weight.update_weight_from_distributed.p2p": [
        "UpdateWeightP2P"
    ],
    # On a GPU, this quantizer of weights for engines needs FlashInfer or SGLang's kernels.
    "miles.backends.megatron_utils.megatron_to_hf.processors.quantizer_mxfp8": [
        "quantize_params_mxfp8"
    ],
}
# With these Miles 0.1.0 changes a Transformers model. Yeto's has its own packing and precision.
_MODEL_PATCHES = (
    *("apply_class_patches", "apply_model_instance_patches", "apply_packing"),
    *("apply_post_load_fixups", "apply_fp32_master"),
)


def _is_wheel() -> bool:
    return find_spec("miles.backends.fsdp_utils") is None


def miles_module(name: str) -> Any:
    """Miles imports SGLang, which registers its own configuration classes with Transformers. That
    of Miles 0.1.0 fails at those which Transformers has gained since, so they are left out."""
    for unused, members in _UNUSED.items():
        vars(stand_in := ModuleType(unused)).update(dict.fromkeys(members))
        sys.modules.setdefault(unused, stand_in)
    # They warn of each optional kernel library, and Yeto needs none.
    warnings.filterwarnings("ignore", category=UserWarning, module=r"(megatron|sglang)\.")
    register = AutoConfig.register

    def register_new(kind: str, config: type, exist_ok: bool = False) -> None:
        if kind not in CONFIG_MAPPING:
            register(kind, config, exist_ok)

    with patch.object(AutoConfig, "register", register_new):
        import_module("miles.utils.arguments")
    return import_module(f"miles.{name}")


def fsdp_actor() -> Any:
    package = "backends.experimental" if _is_wheel() else "backends"
    module = miles_module(f"{package}.fsdp_utils.actor")
    for name in _MODEL_PATCHES:
        setattr(module, name, lambda first, *_: first)
    module.load_processor = lambda *_, **__: None  # It serves images, and needs more packages.
    return module.FSDPTrainRayActor


def megatron_actor() -> Any:
    if _is_wheel():  # It insists on NumPy 1, for Megatron's checkpoints. Miles 0.1.0 does not.
        numpy = SimpleNamespace(__version__="1.", random=np.random)
        miles_module("backends.megatron_utils.initialize").np = numpy
    module = miles_module("backends.megatron_utils.actor")
    # Its wrapper of process groups serves offloading, and lacks collectives of PyTorch 2.13.
    module.monkey_patch_torch_dist = lambda: None
    return module.MegatronTrainRayActor


def start_actor(kind: Any, args: Namespace, place: tuple[Any, ...], with_ref: bool) -> Any:
    """`place` is the world size, the rank, and the host and port of rank 0."""
    if _is_wheel():
        actor = kind(*place)
        actor.init(args, "actor", with_ref=with_ref)
        return actor
    from miles.utils.ft_utils.indep_dp import IndepDPInfo

    actor = kind(args, *place, indep_dp_store_addr=None, role="actor", cell_index=0)
    actor.init(args, "actor", with_ref=with_ref, indep_dp_info=IndepDPInfo.create_trivial())
    return actor
