# SPDX-License-Identifier: Apache-2.0
"""The warning that an engine gets an adapter merged into 16-bit weights."""

from dataclasses import replace

from yeto.engines import ENGINES, engine_name
from yeto.engines.settings import ModelFacts, Settings
from yeto.learner.base import BaseFolder, open_model
from yeto.learner.log import log
from yeto.learner.options import Options


def warn_of_rounding(options: Options, base: BaseFolder | None = None) -> None:
    if options.tuning != "lora":
        return
    folder = (base or open_model(options, fetch_weights=True)).path  # The trainer needs them next.
    trainer = Settings(options, folder, ModelFacts.read(folder))
    for device in options.rl_fleet_devices or [options.rollout_device or options.device]:
        engine = replace(trainer, options=replace(options, device=device))
        if cause := _cause(trainer, engine):
            log.warning(
                "every version of the adapter is merged into 16-bit weights, which is slow and "
                f"adds rounding noise. The cause: {cause}"
            )
            return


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
