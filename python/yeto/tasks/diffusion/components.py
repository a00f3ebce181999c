# SPDX-License-Identifier: Apache-2.0
"""Loads a pipeline's components one at a time, so that a step has in memory only what it needs."""

import ctypes
import gc
import inspect
import re
import sys
import warnings
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import torch

from yeto.backends.torch import nf4
from yeto.backends.torch._weight_offload import WeightOffload
from yeto.backends.torch.devices import device_kind
from yeto.errors import YetoError, first_line
from yeto.learner.log import log
from yeto.tasks.causal_lm.check import quiet_libraries
from yeto.tasks.diffusion import weights
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder, component_class, skeleton
from yeto.tasks.diffusion.targets import block_layers, by_block
from yeto.text.processor import qwen2_vl_processor


def import_libraries() -> None:
    quiet_libraries()
    warnings.filterwarnings("ignore", category=UserWarning, module=r"diffusers\.")
    logging = import_module("diffusers.utils.logging")
    logging.set_verbosity_error()
    logging.disable_progress_bar()


class Components:
    def __init__(self, base: PipelineFolder, device: torch.device, dtype: torch.dtype) -> None:
        self.base, self.family = base, base.family
        self.device, self.dtype = device, dtype

    def scheduler(self) -> Any:
        return self._class("scheduler").from_config(dict(self.family.configs["scheduler"]))

    def denoiser(
        self,
        part: str,
        quantized: bool = False,
        doubled: bool = True,
        offload: WeightOffload | None = None,
    ) -> Any:
        """Its blocks go to the device one at a time, and `offload` takes each from there."""
        layers = block_layers(self.family, self.base.tensors, part)
        if quantized and layers and self._is_float32(part):
            # Weights that are not cast stay mapped files. A cast 14B model needs 28 GB of RAM.
            model = self._model(part, torch.float32)
            weights.cast(model, self.dtype, {f"{name}.weight" for name in layers})
        else:
            model = self._model(part, self.dtype)
        for buffer in model.buffers():
            if buffer.dtype == torch.float64:  # such as CogVideoX's position embedding
                buffer.data = buffer.data.to(device_kind(self.device.type).widest_float)
        blocks = by_block(self.family, layers)

        def on_device(name: str) -> Any:
            if quantized:
                nf4.quantize_model(model, blocks[name], doubled, self.device, self.dtype)
            return model.get_submodule(name).to(self.device)

        in_order = [name for name, _ in model.named_modules() if name in blocks]
        try:
            if offload:
                offload.add(map(on_device, in_order))
            elif quantized:
                nf4.quantize_model(model, list(layers), doubled, self.device, self.dtype)
            return model.to(self.device)
        except torch.OutOfMemoryError as error:
            hint = "use --base-quantization nf4, or a device with more memory"
            what = f"out of memory while loading the {part}"
            raise YetoError("E_CONFLICT", what, first_line(error), hint) from error

    def vae(self, dtype: torch.dtype) -> Any:
        vae = self._model("vae", dtype).to(self.device)
        if self.family.frames > 1 and self.device.type != "cpu":
            vae.enable_tiling()
        return vae

    def image_encoders(self) -> dict[str, Any]:
        """The VAE in float32, because some overflow in 16 bits, and what else sees images."""
        out = {"vae": self.vae(torch.float32)}
        if self.family.takes == "first-frame":
            for part in self.base.parts("image_encoder"):
                out[part] = self._model(part, torch.float32).to(self.device)
            out |= {part: self._processor(part) for part in self.base.parts("image_processor")}
        return out

    def text_encoders(self) -> tuple[dict[str, Any], torch.device]:
        """Tokenizers and encoders, and where they are: on the CPU if the device is too small."""
        models = {part: self._model(part, self.dtype) for part in self.base.parts("text_encoder")}
        device = self.device
        try:
            for model in models.values():
                model.to(device)
        except torch.OutOfMemoryError:
            log.warning("the text encoders do not fit on the device; running them on the CPU")
            device = torch.device("cpu")
            for model in models.values():
                model.to(device)
        parts = self.base.text_processors()
        return models | {part: self._processor(part) for part in parts}, device

    def pipeline(self, loaded: Mapping[str, Any]) -> Any:
        """The stock pipeline with these components. A denoiser that is not among them has no
        weights, and only shows its configuration."""
        kind = getattr(import_module("diffusers"), self.family.pipeline, None)
        if kind is None:
            what = f"Diffusers has no pipeline {self.family.pipeline}"
            raise YetoError("E_MODEL", what, hint="check the pipeline of --diffusion-adapter")
        given = {"scheduler": self.scheduler(), "requires_safety_checker": False, **loaded}
        for part in self.family.denoisers - given.keys():
            given[part] = skeleton(self.base, part)
        arguments = {}
        for name, parameter in inspect.signature(kind).parameters.items():
            stored = self.base.config.get(name, parameter.default)
            # A component is a list of two names. Krea 2 also has a list of layer numbers.
            is_component = isinstance(stored, list) and not any(type(n) is int for n in stored)
            is_absent = is_component or stored is parameter.empty
            arguments[name] = given.get(name, None if is_absent else stored)
        pipe = kind(**arguments)
        pipe.set_progress_bar_config(disable=True)
        return pipe

    def release_memory(self) -> None:
        """After the last reference to a component is gone."""
        gc.collect()
        device_kind(self.device.type).empty_cache()
        if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):
            trim(0)

    def _class(self, part: str) -> Any:
        return component_class(self.base, part)

    def _processor(self, part: str) -> Any:
        if part == "processor" and self.base.config[part][1].startswith("Qwen2"):
            return qwen2_vl_processor(self.base.path / part)
        # Flux.2's tokenizer is a processor that needs torchvision for images, but gets only text.
        name = "AutoTokenizer" if part.startswith("tokenizer") else self.base.config[part][1]
        if self.base.config[part][1].endswith(("Tokenizer", "TokenizerFast")):
            name = self.base.config[part][1].removesuffix("Fast")
        if name == "LlamaTokenizer" and (self.base.path / part / "tokenizer.json").exists():
            # HunyuanVideo's is Llama 3's. That class would split words as Llama 2 does.
            name = "PreTrainedTokenizerFast"
        transformers = import_module("transformers")
        kind = getattr(transformers, name, transformers.AutoTokenizer)
        return self._load(part, kind)

    def _is_float32(self, part: str) -> bool:
        return {one.dtype for one in self.base.stored[part].values()} == {"F32"}

    def _model(self, part: str, dtype: torch.dtype) -> Any:
        is_scaled = any(one.scale for one in self.base.stored[part].values())
        if is_scaled or part in self.base.checkpoint.parts:
            return weights.load(self.base, part, dtype).requires_grad_(False).eval()
        variant = re.search(r"\.(\w+)(-\d+-of-\d+)?\.safetensors$", self.base.weights_of(part)[0])
        # On a GPU, Transformers would download kernels from the Hub and run them.
        more = {"use_kernels": False} if self.base.config[part][0] == "transformers" else {}
        model, info = self._load(
            part,
            self._class(part),
            dtype=dtype,
            variant=variant and variant[1],
            use_safetensors=True,
            output_loading_info=True,
            **more,
        )
        if missing := sorted(info["missing_keys"]):  # They would be random numbers.
            what = f"{len(missing)} weights of the {part} are missing, starting with {missing[0]}"
            raise YetoError("E_MODEL", what, str(self.base.path), "download the model again")
        return model.requires_grad_(False).eval()

    def _load(self, part: str, kind: Any, **more: Any) -> Any:
        try:
            return kind.from_pretrained(self.base.path / part, **more)
        except Exception as error:  # The libraries raise many kinds, all meaning: not loadable.
            what = f"the {part} cannot be loaded: {first_line(error)}"
            hint = "check that Diffusers can load this pipeline"
            raise YetoError("E_MODEL", what, str(self.base.path / part), hint) from error
