# SPDX-License-Identifier: Apache-2.0
"""Rounding can make the engine sample from another policy than the trained one, even at policy age
0. Importance sampling corrects for that."""

from dataclasses import replace

from yeto.learner.base import BaseFolder, open_model, read_json
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.engines import ENGINES, engine_name
from yeto.rl.engines.settings import ModelFacts, Settings

# Those of vLLM and SGLang.
_PRECISION_ARGUMENTS = ("--quantization", "-q", "--kv-cache-dtype", "--dtype")


def correct_for_rounding(
    spec: AlgorithmSpec, options: Options, base: BaseFolder | None = None
) -> AlgorithmSpec:
    """Marks the spec as off-policy if an engine rounds much, and warns if that is because an
    adapter is merged. The spec's digest stays."""
    folder = (base or open_model(options, fetch_weights=True)).path  # The trainer needs them next.
    trainer = Settings(options, folder, ModelFacts.read(folder))
    for device in options.rl_fleet_devices or [options.rollout_device or options.device]:
        engine = replace(trainer, options=replace(options, device=device))
        if _computes_differently(trainer, engine):
            spec = replace(spec, off_policy=True)
        if options.tuning == "lora" and (cause := _cause(trainer, engine)):
            spec = replace(spec, off_policy=True)
            effect = "importance sampling corrects for it"
            if not spec.uses_importance_weights:
                effect = 'with importance_sampling = "off", nothing corrects for it'
            log.warning(
                "every version of the adapter is merged into 16-bit weights, which is slow and "
                f"adds rounding noise; {effect}. The cause: {cause}"
            )
            break
    return spec


def _computes_differently(trainer: Settings, engine: Settings) -> bool:
    """Whether equal weights give clearly different probabilities."""
    if trainer.dtype != engine.dtype:
        return True
    if engine.model.has_experts and engine.dtype != "float32":
        return True  # Rounding makes the two routers choose different experts.
    if read_json(engine.base / "config.json").get("quantization_config"):
        return True  # The engine has its own kernels for the quantized weights.
    words = engine.options.rollout_engine_arg or ()
    return any(word.partition("=")[0].replace("_", "-") in _PRECISION_ARGUMENTS for word in words)


def _cause(trainer: Settings, engine: Settings) -> str | None:
    """Why the adapter is merged into 16 bits, whose noise can exceed a small update."""
    if not engine.gets_adapters:
        release = engine.options.rl_release_format
        exact = release != "delta" and trainer.dtype == engine.dtype == "float32"
        return None if exact else f"--rl-release-format {release}"
    name = engine_name(engine.options)
    if engine.dtype == "float32" or ENGINES[name].serves_adapters(engine):
        return None
    other = ", but --rollout-engine vllm can" if ENGINES["vllm"].serves_adapters(engine) else ""
    if engine.options.allow_weights_only and not ENGINES["hf"].serves_adapters(engine):
        other = "; run yeto merge on it, and train a plain adapter with the result as --model"
    return f"{name} cannot serve this adapter{other}"
