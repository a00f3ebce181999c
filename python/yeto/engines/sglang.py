# SPDX-License-Identifier: Apache-2.0
"""SGLang's server, which plugins/yeto_sglang.py starts."""

import asyncio
import json
import math
import tempfile
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from yeto._core._model import Trait, families_with
from yeto.engines.grammars import grammar_of
from yeto.engines.memory import CONTEXT_BYTES
from yeto.engines.server import (
    NO_TIMEOUT_SECONDS,
    Refusal,
    Server,
    ServerError,
    Tokens,
    check_expansion,
)
from yeto.engines.settings import Settings
from yeto.generation import Sampling
from yeto.generation.images import PromptImages
from yeto.text.tokenizer import optional_json

_CONTEXT_MARGIN = 8  # SGLang keeps the last few positions of its context for itself.


@contextmanager
def _as_plain_lora(adapter: Path) -> Iterator[Path]:
    """SGLang ignores `use_rslora`, which an adapter's config may have."""
    config = optional_json(adapter / "adapter_config.json")
    if not config.get("use_rslora"):
        yield adapter
        return
    config |= {"use_rslora": False, "lora_alpha": config["lora_alpha"] * math.sqrt(config["r"])}
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        (folder / "adapter_config.json").write_text(json.dumps(config), encoding="utf-8")
        for weights in adapter.absolute().glob("*.safetensors"):
            (folder / weights.name).symlink_to(weights)
        yield folder


def _static_fraction(settings: Settings) -> float:
    """SGLang's share is of the free memory at its start, and only for weights and caches."""
    if settings.gpu is None:
        return settings.memory_fraction
    return round(settings.static_bytes / max(1, settings.gpu.free - CONTEXT_BYTES), 4)


async def _prompt(ids: Sequence[int], images: PromptImages | None) -> dict[str, object]:
    if images is None:
        return {"input_ids": ids}
    urls = await asyncio.to_thread(lambda: images.data_urls)
    return {"input_ids": images.shortened(ids), "image_data": urls}


class Sglang(Server):
    health_path = "/model_info"  # /health generates a token, and takes at least a second.
    reserved = (
        "--model-path",
        "--tp-size",
        "--tensor-parallel-size",
        "--sampling-defaults",
        "--preferred-sampling-params",
    )

    @classmethod
    def arguments(cls, settings: Settings, model: Path) -> list[str]:
        options, context = settings.options, settings.context + _CONTEXT_MARGIN
        words = ["-m", "yeto_sglang", f"--model-path={model}", f"--dtype={settings.dtype}"]
        words += [f"--tokenizer-path={settings.base}"]
        if settings.serves_results:
            words += ["--grammar-backend=llguidance"]
        else:
            words += ["--grammar-backend=none", "--skip-tokenizer-init"]
        words += [f"--context-length={context}", f"--max-running-requests={settings.batch_size}"]
        words += ["--sampling-defaults=openai", "--sleep-on-idle"]
        words += ["--incremental-streaming-output", "--skip-server-warmup", "--log-level=warning"]
        words += [f"--watchdog-timeout={NO_TIMEOUT_SECONDS}"]
        if options.rollout_top_p < 1 or options.rollout_top_k:
            # Tokens that tie with the last of the top k are kept too.
            kept = 2 * options.rollout_top_k + 256 if options.rollout_top_k else None
            words += [f"--sampling-mask-max-tokens={kept or settings.model.vocabulary}"]
        if settings.on_cpu:
            words += ["--device=cpu", "--attention-backend=torch_native"]
            words += ["--disable-overlap-schedule", "--chunked-prefill-size=512"]
            words += [f"--max-total-tokens={max(16384, 2 * context)}"]
        else:
            words += [f"--tp-size={options.rollout_num_gpus_per_engine}"]
            words += [f"--mem-fraction-static={_static_fraction(settings)}"]
            words += [f"--cuda-graph-max-bs-decode={settings.batch_size}"]
            # Those take 0.4 GB to speed up short prompts, and version 0.5.23 cannot release them.
            words += ["--cuda-graph-backend-prefill=disabled"]
            # Without this, version 0.5.23 ignores seeds.
            words += ["--enable-deterministic-inference"] if options.deterministic else []
        if settings.model.attention_interval and settings.model.kind.startswith("qwen3_"):
            # SGLang needs this key, which Transformers drops when it saves a model.
            key = {"full_attention_interval": settings.model.attention_interval}
            nested = "text_config" in optional_json(model / "config.json")
            override = json.dumps({"text_config": key} if nested else key)
            words += [f"--json-model-override-args={override}"]
        if settings.processor:
            words += [f"--mm-process-config={json.dumps({'image': settings.processor.overrides})}"]
        if settings.sleeps:
            words += ["--enable-memory-saver"]
            words += ["--enable-weights-cpu-backup"] if cls.keeps_weights(settings) else []
        if cls.serves_adapters(settings):
            words += ["--enable-lora", f"--max-lora-rank={options.lora_r}", "--lora-strict-loading"]
            in_batch = 1 + max(1, len(settings.adapters))  # The base counts as one.
            words += [f"--max-loras-per-batch={in_batch}"]
            words += ["--lora-target-modules", "qkv_proj", "o_proj"]
            words += ["gate_up_proj", "down_proj"] if options.lora_targets != "attention" else []
        return words

    @classmethod
    def variables(cls, settings: Settings, key: str) -> dict[str, str]:
        variables = {
            "SGLANG_ALLOW_OVERWRITE_LONGER_CONTEXT_LEN": "1",  # For the margin, which stays unused.
            "SGLANG_RETURN_ORIGINAL_LOGPROB": str(int(settings.serves_results)),
        }
        if settings.sleeps:
            variables["SGLANG_MEMORY_SAVER_CUDA_GRAPH"] = "1"
        return variables | ({"SGLANG_USE_CPU_ENGINE": "1"} if settings.on_cpu else {})

    @classmethod
    def supports_lora(cls, settings: Settings) -> bool:
        # Its LoRA layers need pinned memory, which a CPU build of PyTorch does not have.
        return super().supports_lora(settings) and not settings.on_cpu

    @classmethod
    def takes_images(cls, settings: Settings) -> bool:
        # It has no SmolVLM. With Gemma it tokenizes the prompt again, or drops image delimiters.
        # The other families have not been checked with it.
        return settings.model.kind in families_with(Trait.SGLANG_IMAGES)

    async def stream(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Tokens, None]:
        # On GPUs, seeds replace SGLang's sampling kernels by much slower code.
        settings = self.settings
        seed = sampling.seed if settings.on_cpu or settings.options.deterministic else None
        # SGLang's ordinary log-probs are those before truncation. The others need a finite top-k
        # within --sampling-mask-max-tokens, which is set only for the sampling of training.
        truncated = sampling.trains and (sampling.top_p < 1 or sampling.top_k > 0)
        parameters = {
            "max_new_tokens": sampling.max_tokens,
            "stop_token_ids": sampling.stop_ids,
            "no_stop_trim": True,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            "top_k": sampling.top_k or (settings.model.vocabulary if truncated else -1),
            "sampling_seed": None if seed is None else seed % 2**63,
            "stream_interval": sampling.stream_interval,
            "ebnf": grammar_of(sampling),
            **sampling.adjustments,
        }
        body = await _prompt(ids, sampling.images)
        body |= {"sampling_params": parameters, "lora_path": sampling.adapter or self.adapter}
        body["top_logprobs_num"] = sampling.top_logprobs or 0
        flags = {"stream": True, "return_logprob": True, "return_sampling_mask": truncated}
        seen = 0
        async for event in self._events("/generate", body | flags):
            meta = event["meta_info"]
            if (finish := meta["finish_reason"]) and finish["type"] == "abort":
                if finish.get("status_code") or not seen:  # Otherwise it is `flush_streams`.
                    kind = Refusal if finish.get("status_code") == 400 else ServerError
                    raise kind(f"aborted a request: {finish.get('message')}")
                if meta.get("completion_tokens", 0) <= seen:  # It had lost its place in the batch.
                    return
            if sampling.images and not seen:
                check_expansion(meta["prompt_tokens"], ids)
            if new := meta["completion_tokens"] - seen:
                seen += new
                logprobs, tokens, _ = zip(*meta["output_token_logprobs"][-new:], strict=True)
                if truncated:
                    logprobs = meta["output_token_sampling_logprobs"][-new:]
                columns: list[Sequence[object]] = [tokens, logprobs]
                if sampling.top_logprobs:
                    tops = meta["output_top_logprobs"][-new:]
                    columns.append([[(one[1], one[0]) for one in top] for top in tops])
                yield list(zip(*columns, strict=True))

    async def flush_streams(self) -> bool:
        await self._post("/abort_request", {"abort_all": True})
        return True

    async def score(self, ids: Sequence[int]) -> list[float]:
        return await self.score_response(ids, None)

    async def score_response(self, ids: Sequence[int], images: PromptImages | None) -> list[float]:
        start = images.prompt_tokens - 1 if images else 0
        body = await _prompt(ids, images) | {"sampling_params": {"max_new_tokens": 1}}
        flags = {"return_logprob": True, "logprob_start_len": start, "lora_path": self.adapter}
        answer = await self._post("/generate", body | flags)
        if images:
            check_expansion(answer["meta_info"]["prompt_tokens"], ids)
        return [entry[0] for entry in answer["meta_info"]["input_token_logprobs"][1:]]

    async def load(self, model: Path | None, adapter: Path | None) -> None:
        await self._post("/pause_generation", {"mode": "abort"})
        await self._post("/flush_cache?timeout=600")
        if self.adapter:
            await self._post("/unload_lora_adapter", {"lora_name": self.adapter})
            self.adapter = None
        if model:
            await self._post("/update_weights_from_disk", {"model_path": str(model)})
        if adapter:
            await self.add_adapter(self._name_adapter(), adapter)
        await self._post("/continue_generation")

    async def add_adapter(self, name: str, folder: Path) -> None:
        with _as_plain_lora(folder) as plain:
            await self._post("/load_lora_adapter", {"lora_name": name, "lora_path": str(plain)})

    async def sleep(self) -> None:
        await self._post("/pause_generation", {"mode": "abort"})
        await self._post("/flush_cache?timeout=600")
        await self._post("/release_memory_occupation")

    async def wake(self) -> None:
        await self._post("/resume_memory_occupation")
        if self.settings.is_teacher:  # For any other server, `load` follows and does this.
            await self._post("/continue_generation")
