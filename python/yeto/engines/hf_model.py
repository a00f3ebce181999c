# SPDX-License-Identifier: Apache-2.0
"""The model of the `hf` server: Transformers with a LoRA adapter that is cheap to replace."""

import gc
import inspect
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch.nn.functional import cross_entropy, linear
from transformers.cache_utils import DynamicCache, DynamicLayer, DynamicSlidingWindowLayer

from yeto.backends.pretrained import auto_class, load_config
from yeto.engines.hf_cache import in_place_cache
from yeto.errors import YetoError
from yeto.learner.base import open_base, read_json
from yeto.tasks.causal_lm.decoder import decoder_of
from yeto.tasks.causal_lm.layers import in_text_model
from yeto.tasks.causal_lm.rotary import fixed_length
from yeto.tasks.vision.inputs import VisionInputs
from yeto.text.processor import ImageInput

_SCORE_POSITIONS = 256  # Their log-probs are computed together, in float32.
# A small model spends a fifth of its time calling the adapter's layers. In float32 a merge loses
# nothing, but it takes a second copy of the weights.
_MERGED_PARAMETERS_MAX = 250_000_000
_Lora = dict[str, tuple[torch.Tensor, torch.Tensor]]  # The arguments of `_add_lora`, by layer.


def _add_lora(a: torch.Tensor, b: torch.Tensor, _layer: Any, inputs: Any, out: Any) -> torch.Tensor:
    """A forward hook. `a` is [in, rank], and `b` is [rank, out] with the adapter's scale."""
    return torch.addmm(out.flatten(0, -2), inputs[0].flatten(0, -2) @ a, b).view(out.shape)


def _is_amd() -> bool:
    with suppress(OSError), open("/proc/cpuinfo", encoding="utf-8") as lines:
        return any("AuthenticAMD" in line for line in lines)
    return False


def _onednn_linear(layer: torch.nn.Linear, inputs: torch.Tensor) -> torch.Tensor:
    if inputs.numel() == layer.in_features:  # MKL is faster for a single row.
        return linear(inputs, layer.weight, layer.bias)
    return torch.ops.mkldnn._linear_pointwise(inputs, layer.weight, layer.bias, "none", [], "")


def _prepare_for_cpu(module: torch.nn.Module, owns_weights: bool) -> None:
    """For float32. A few rows are multiplied by a column-major matrix a third faster. PyTorch calls
    MKL, which on AMD's processors with AVX-512 takes twice as long as oneDNN."""
    takes_onednn = torch.backends.mkldnn.is_available() and _is_amd()
    for layer in module.modules():
        if type(layer) is torch.nn.Linear:
            if owns_weights:
                layer.weight.data = layer.weight.t().contiguous().t()
            if takes_onednn:
                vars(layer)["forward"] = partial(_onednn_linear, layer)


class NotShared(Exception):
    """Why a `Model` cannot use a trainer's weights."""


def _take_weights(module: torch.nn.Module, shared: Mapping[str, torch.Tensor]) -> None:
    for home in {type(layer).__module__ for layer in module.modules()}:
        for value in vars(sys.modules[home]).values():
            if str(getattr(value, "__module__", "")).startswith(("liger_kernel.", "yeto.")):
                raise NotShared("training has replaced functions of this model in Transformers")
    for name, own in module.named_parameters():
        theirs = shared.get(name)
        if theirs is None or (theirs.shape, theirs.dtype) != (own.shape, own.dtype):
            raise NotShared(f"the trainer has {name} in another form")
        own.data = theirs.detach()


without_gradients = torch.no_grad()  # A decorator.


class CachedModel:
    """Passes with a KV cache through a model of Transformers. A subclass calls `_use`."""

    device: torch.device

    def _use(self, module: Any, place: str) -> None:
        """Raises YetoError (E_MODEL) if the model has a cache of its own kind."""
        self._module: Any = module
        self._vision: VisionInputs | None = None
        config = module.config
        self._inputs = set(inspect.signature(module.forward).parameters)
        names = [name for name in ("cache", "past_key_values") if name in self._inputs]
        if not (names and module._supports_default_dynamic_cache()):
            what = f"the hf engine does not support the cache of {config.model_type} models"
            raise YetoError("E_MODEL", what, place)
        self._cache_name = names[0]
        self.vocabulary = int(module.get_input_embeddings().weight.shape[0])
        self.parameters = int(module.num_parameters())
        layers = {type(layer) for layer in DynamicCache(config=config).layers}
        # Only attention can mask padding. It would change a recurrent state.
        attends = layers <= {DynamicLayer, DynamicSlidingWindowLayer}
        self.allows_padding = attends and "position_ids" in self._inputs
        # A pass with a longer sequence takes other rotary frequencies for all its rows (LongRoPE).
        self.short_length = fixed_length(decoder_of(module))

    def _forward(self, **inputs: Any) -> torch.Tensor:
        """The logits [rows, positions, vocabulary]."""
        return self._module(**inputs).logits

    def choose_adapter(self, name: str | None) -> None:
        """For the next passes. Only a `Model` has adapters by name."""

    def new_cache(self) -> Any:
        """With padding, sliding windows keep all their keys too, and the model's mask applies the
        window. Then all layers have the same length, so that batches can be joined."""
        return in_place_cache() if self.allows_padding else DynamicCache(config=self._module.config)

    def seeing(self, ids: list[int], images: Sequence[ImageInput]) -> AbstractContextManager[int]:
        """Within this, a pass of one whole prompt sees its images. It gives the number to add to
        the positions of later tokens."""
        if not images:
            return nullcontext(0)
        self._vision = self._vision or VisionInputs(self._module)
        return self._vision.prompt(ids, images)

    def next_logits(
        self, ids: torch.Tensor, mask: torch.Tensor, cache: Any, shifts: Sequence[int] = ()
    ) -> torch.Tensor:
        """Adds ids [rows, new] to the cache, and returns float32 logits [rows, vocabulary]. `mask`
        is [rows, cached + new], with zeros for the padding on the left. `seeing` gives `shifts`."""
        inputs = {"input_ids": ids, self._cache_name: cache, "use_cache": True}
        if self.allows_padding:
            inputs["attention_mask"] = mask
        if "position_ids" in self._inputs:
            inputs["position_ids"] = (mask.cumsum(1) - 1).clamp(min=0)[:, -ids.shape[1] :]
            if any(shifts):
                inputs["position_ids"] += ids.new_tensor(shifts)[:, None]
        if "logits_to_keep" in self._inputs:
            inputs["logits_to_keep"] = 1
        return self._forward(**inputs)[:, -1].float()

    def score(self, ids: Sequence[int]) -> list[float]:
        """The log-probs of ids[1:]."""
        if len(ids) < 2:
            return []
        tokens = torch.tensor(ids, device=self.device)
        parts = zip(self._logits(tokens[:-1]), tokens[1:].split(_SCORE_POSITIONS), strict=True)
        losses = [cross_entropy(part.float(), target, reduction="none") for part, target in parts]
        return list((-torch.cat(losses)).tolist())

    def score_response(
        self, ids: list[int], images: Sequence[ImageInput], start: int
    ) -> list[float]:
        """The log-probs of ids[start:], which are few."""
        tokens = torch.tensor([ids], device=self.device)
        with self.seeing(ids, images):
            logits = self._forward(
                input_ids=tokens, use_cache=False, logits_to_keep=len(ids) - start + 1
            )
        losses = cross_entropy(logits[0, :-1].float(), tokens[0, start:], reduction="none")
        return list((-losses).tolist())

    def _logits(self, ids: torch.Tensor) -> Iterator[torch.Tensor]:
        """In parts, since those of a long sequence take gigabytes. Not every recurrent layer can
        continue from its cache with several tokens, so such a model computes all at once."""
        if len(ids) <= _SCORE_POSITIONS or not self.allows_padding:
            logits = self._forward(input_ids=ids[None], use_cache=False)[0]
            yield from logits.split(_SCORE_POSITIONS)
            return
        cache = {self._cache_name: self.new_cache(), "use_cache": True}
        first = _SCORE_POSITIONS
        if len(ids) > self.short_length:  # Each pass must reach beyond that.
            first *= int(self.short_length) // _SCORE_POSITIONS + 1
        for part in ids.tensor_split(list(range(first, len(ids), _SCORE_POSITIONS))):
            yield from self._forward(input_ids=part[None], **cache)[0].split(_SCORE_POSITIONS)


class Model(CachedModel):
    """One thread makes all calls. Any thread may read `progress`."""

    def __init__(
        self,
        folder: Path,
        device: str,
        dtype: str,
        trust_code: bool = False,
        shared: Mapping[str, torch.Tensor] | None = None,
    ) -> None:
        """`shared` are the folder's weights by name, which a trainer has on the device and never
        changes. The model then uses their memory, and never moves them. Raises NotShared."""
        self.device = torch.device(device)
        self._shared = shared
        self.progress = 0  # Counts computed layers, so that a long prefill is not taken for a hang.
        self._dtype = getattr(torch, dtype)
        self._trust_code = trust_code
        self._adapter = ExitStack()  # Closing it removes the adapter.
        self._named: dict[str | None, _Lora] = {None: {}}
        self._chosen: str | None = None
        self.load(folder)

    def load(self, folder: Path) -> None:
        """Replaces the whole model. Transformers knows how its files map to its parameters."""
        self.set_adapter(None)
        self._module = self._vision = None
        gc.collect()
        base = open_base(str(folder), fetch_weights=False, code=self._trust_code)
        config = load_config(base)
        capped = getattr(config.get_text_config(), "attn_logit_softcapping", None)
        module, found = auto_class(config, base.tensors).from_pretrained(
            folder,
            dtype=self._dtype,
            attn_implementation="eager" if capped else None,  # SDPA would ignore the cap.
            use_safetensors=True,
            use_kernels=False,
            output_loading_info=True,
            trust_remote_code=self._trust_code,
        )
        if missing := sorted(filter(in_text_model(module), found["missing_keys"])):
            raise YetoError("E_MODEL", f"the weight {missing[0]} is missing", str(folder))
        if self._shared:
            _take_weights(module, self._shared)
        self._use(module, str(folder))
        self._module = module.to(self.device).eval().requires_grad_(False)
        if (self.device.type, self._dtype) == ("cpu", torch.float32):
            _prepare_for_cpu(module, not self._shared)
        for blocks in module.modules():
            for block in blocks if isinstance(blocks, torch.nn.ModuleList) else ():
                block.register_forward_hook(self._count_progress)

    def set_adapter(self, folder: Path | None) -> None:
        """Replaces the adapter, which is plain LoRA in PEFT's files. The base stays as it is."""
        self._adapter.close()
        self._chosen = None
        if folder is not None:
            is_small = self.parameters <= _MERGED_PARAMETERS_MAX
            self._apply(self._read_adapter(folder), is_small and self._dtype == torch.float32)

    def add_adapter(self, name: str, folder: Path) -> None:
        """Keeps it for `choose_adapter`."""
        self._named[name] = self._read_adapter(folder)

    def choose_adapter(self, name: str | None) -> None:
        if name != self._chosen:
            self._adapter.close()
            self._chosen = name
            self._apply(self._named[name], merges=False)

    def _read_adapter(self, folder: Path) -> _Lora:
        config = read_json(folder / "adapter_config.json")
        tensors = load_file(folder / "adapter_model.safetensors")
        layers = [name.removesuffix(".lora_A.weight") for name in tensors if ".lora_A." in name]
        if len(tensors) != 2 * len(layers) or config.get("alpha_pattern"):
            raise YetoError("E_MODEL", "the adapter is not plain LoRA", str(folder))
        lora: _Lora = {}
        for name in layers:
            a, b = tensors[f"{name}.lora_A.weight"], tensors[f"{name}.lora_B.weight"]
            scale = config["lora_alpha"] / len(a) ** (0.5 if config.get("use_rslora") else 1)
            a, b = (one.to(self.device, self._dtype, copy=True).t() for one in (a, b * scale))
            lora[name.removeprefix("base_model.model.")] = a, b
        return lora

    def _apply(self, lora: _Lora, merges: bool) -> None:
        if lora and not all(map(in_text_model(self._module), lora)):  # Image features are cached.
            self._vision = None
            self._adapter.callback(setattr, self, "_vision", None)
        for name, (a, b) in lora.items():
            layer = self._module.get_submodule(name)
            if merges and type(layer) is torch.nn.Linear:
                self._adapter.callback(setattr, layer, "weight", layer.weight)
                layer.weight = torch.nn.Parameter(torch.addmm(layer.weight.t(), a, b).t(), False)
            else:
                self._adapter.enter_context(layer.register_forward_hook(partial(_add_lora, a, b)))

    def sleep(self, keep: bool = True) -> None:
        """Without `keep` the weights are dropped, and `load` must follow."""
        self.set_adapter(None)
        if not keep:
            self._module = self._vision = None
        elif not self._shared:
            self._module.to("cpu")
        gc.collect()
        torch.cuda.empty_cache()

    def wake(self) -> None:
        if self._module is not None:
            self._module.to(self.device)

    def _count_progress(self, *_: Any) -> None:
        self.progress += 1
