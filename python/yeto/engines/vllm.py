# SPDX-License-Identifier: Apache-2.0
"""vLLM's server. Whole models are loaded by the worker extension in plugins/yeto_vllm.py."""

import asyncio
import json
import random
import re
from collections.abc import AsyncGenerator, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any

from yeto._core._model import Trait, families_with
from yeto.engines.grammars import grammar_of, on_one_line
from yeto.engines.memory import SCORED_TOKENS
from yeto.engines.server import NO_TIMEOUT_SECONDS, Server, Tokens, check_expansion
from yeto.engines.settings import Settings
from yeto.generation import NewToken, Sampling
from yeto.generation.images import PromptImages

_GENERATE = "/inference/v1/generate"
_ID_AND_LOGPROB = itemgetter("token_id", "logprob")
_DEFAULT_GRAPH_MAX = 512  # vLLM decodes a larger batch without CUDA graphs.
_GRAPH_STEP = 16  # Between its large graphs.
_LORA_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
# vLLM always repeats the sampled token here. Removing it is faster than parsing it.
_TOP_LOGPROBS = re.compile(rb',"top_logprobs":\[[^\]]*\]')


def _sequences(settings: Settings) -> int:
    """vLLM refuses to start with more sequences than its cache has linear-attention states."""
    if settings.gpu is None or not settings.model.state_bytes:
        return settings.batch_size
    gpus = settings.options.rollout_num_gpus_per_engine
    cache = gpus * settings.static_bytes - settings.weights_bytes
    return max(1, min(settings.batch_size, int(cache / settings.model.state_bytes)))


def _with_top(token: dict[str, Any]) -> NewToken:
    top = [_ID_AND_LOGPROB(one) for one in token["top_logprobs"]]
    return NewToken(token["token_id"], token["logprob"], top)


async def _prompt(ids: Sequence[int], images: PromptImages | None) -> dict[str, object]:
    if images is None:
        return {"token_ids": ids}
    urls = await asyncio.to_thread(lambda: images.data_urls)
    parts = [{"type": "image_url", "url": url} for url in urls]
    return {"token_ids": images.shortened(ids), "content_parts": parts, "return_token_ids": True}


class Vllm(Server):
    # SGLang cannot adapt Qwen3.5's in_proj_a and in_proj_b.
    lora_models = (*Server.lora_models, *families_with(Trait.VLLM_LORA))
    lora_lists = True
    reserved = (
        "--model",
        "--tensor-parallel-size",
        "--logprobs-mode",
        "--generation-config",
        "--override-generation-config",
        "--worker-extension-cls",
    )

    @classmethod
    def arguments(cls, settings: Settings, model: Path) -> list[str]:
        options = settings.options
        words = ["-m", "vllm.entrypoints.cli.main", "serve", str(model)]  # That is `vllm serve`.
        words += [f"--tokenizer={settings.base}", f"--dtype={settings.dtype}"]
        words += [f"--max-model-len={settings.context}", f"--max-num-seqs={_sequences(settings)}"]
        words += ["--enable-scale-out", "--worker-extension-cls=yeto_vllm.WeightLoader"]
        words += ["--middleware=yeto_vllm_key.RequireKey"]
        mode = "raw_logprobs" if settings.serves_results else "processed_logprobs"
        words += [f"--logprobs-mode={mode}", "--generation-config=vllm"]
        if settings.serves_results:
            words += ["--structured-outputs-config.backend=guidance"]
        words += ["--disable-uvicorn-access-log", "--disable-log-stats"]
        if settings.on_cpu:
            longest = settings.context * settings.model.kv_values * settings.value_bytes
            words += ["--enforce-eager", f"--kv-cache-memory-bytes={max(1 << 30, 2 * longest)}"]
            # On CPU, vLLM crashes when it prefills a request with a seed in several chunks.
            tokens = max(512, settings.batch_size, settings.context)
            words += ["--no-enable-chunked-prefill", f"--max-num-batched-tokens={tokens}"]
            if settings.model.state_bytes:  # Caching these states needs chunks.
                words += ["--no-enable-prefix-caching"]
            words += ["--gpu-memory-utilization=0.1"]  # On CPU, a share of the host's memory.
        else:
            words += [f"--tensor-parallel-size={options.rollout_num_gpus_per_engine}"]
            words += [f"--gpu-memory-utilization={settings.memory_fraction}"]
            words += [f"--max-num-batched-tokens={SCORED_TOKENS}"] if settings.is_teacher else []
            if (sequences := _sequences(settings)) > _DEFAULT_GRAPH_MAX:
                words += [f"--max-cudagraph-capture-size={sequences + -sequences % _GRAPH_STEP}"]
        if settings.processor:
            words += [f"--mm-processor-kwargs={json.dumps(settings.processor.overrides)}"]
            words += ['--limit-mm-per-prompt={"video": 0, "audio": 0}']
            # Its own normalization ignores the defaults of the processor's class.
            words += ["--no-mm-device-do-normalize"]
        elif settings.model.kind in ("qwen3_5", "qwen3_5_moe"):
            words += ["--language-model-only"]  # Prompts are text, so the vision tower is unused.
        if settings.sleeps:
            words += ["--enable-sleep-mode"]
        if cls.serves_adapters(settings):
            rank = next(rank for rank in _LORA_RANKS if rank >= options.lora_r)
            words += ["--enable-lora", f"--max-lora-rank={rank}"]
            if settings.adapters:  # On CPU, the base gets the last slot, so that must stay empty.
                words += [f"--max-loras={len(settings.adapters) + settings.on_cpu}"]
            if settings.model.has_experts:  # Experts have no adapter, and keep their usual kernels.
                words += ["--lora-target-modules", "qkv_proj", "o_proj"]
                words += ["gate_up_proj", "down_proj"]  # Of dense layers and shared experts.
                if settings.model.state_bytes:
                    words += ["in_proj_qkvz", "in_proj_ba", "out_proj"]
        return words

    @classmethod
    def takes_images(cls, settings: Settings) -> bool:
        return settings.model.kind not in families_with(Trait.NO_VLLM_IMAGES)

    @classmethod
    def variables(cls, settings: Settings, key: str) -> dict[str, str]:
        variables = {
            "VLLM_API_KEY": key,
            "VLLM_SERVER_DEV_MODE": "1",  # Enables the routes for pausing and loading.
            "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
            "VLLM_HOST_IP": "127.0.0.1",
            "VLLM_NO_USAGE_STATS": "1",
            "VLLM_ENGINE_READY_TIMEOUT_S": str(NO_TIMEOUT_SECONDS),
            "VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS": str(NO_TIMEOUT_SECONDS),
        }
        if settings.on_cpu:
            variables["VLLM_CPU_OMP_THREADS_BIND"] = "nobind"
            variables["VLLM_ENABLE_V1_MULTIPROCESSING"] = "0"
        return variables

    async def stream(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Tokens, None]:
        # A continued request with its old seed would repeat the noise of its first tokens.
        seed = sampling.seed
        if seed is not None:
            seed = random.Random(f"{seed}:{len(ids)}").getrandbits(63)
        parameters = {
            "max_tokens": sampling.max_tokens,
            "stop_token_ids": sampling.stop_ids,
            "ignore_eos": True,
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            "top_k": sampling.top_k,
            "seed": seed,
            "logprobs": sampling.top_logprobs or 0,
            "detokenize": False,
            "stream_interval": sampling.stream_interval,
            **sampling.adjustments,
        }
        if grammar := grammar_of(sampling):
            parameters["structured_outputs"] = {"grammar": on_one_line(grammar)}
        unused, read = (
            (None, _with_top) if sampling.top_logprobs else (_TOP_LOGPROBS, _ID_AND_LOGPROB)
        )
        body = await _prompt(ids, sampling.images)
        adapter = sampling.adapter or self.adapter
        body |= {"sampling_params": parameters, "model": adapter, "stream": True}
        async for event in self._events(_GENERATE, body, unused):
            if expanded := event.get("prompt_token_ids"):
                check_expansion(len(expanded), ids)
            for choice in event["choices"]:
                tokens = choice["logprobs"]["content"] if choice["token_ids"] else []
                yield list(map(read, tokens))

    async def flush_streams(self) -> bool:
        await self._post("/abort_requests")
        return True

    async def score(self, ids: Sequence[int]) -> list[float]:
        return await self.score_response(ids, None)

    async def score_response(self, ids: Sequence[int], images: PromptImages | None) -> list[float]:
        parameters = {"max_tokens": 1, "prompt_logprobs": 0, "detokenize": False}
        body = {"sampling_params": parameters, "model": self.adapter} | await _prompt(ids, images)
        scores = (await self._post(_GENERATE, body))["prompt_logprobs"]
        if images:
            check_expansion(len(scores), ids)
        start = images.prompt_tokens if images else 1
        return [scores[at][str(ids[at])]["logprob"] for at in range(start, len(ids))]

    async def load(self, model: Path | None, adapter: Path | None) -> None:
        await self._post("/pause?mode=abort&clear_cache=true")
        if self.adapter:
            await self._post("/v1/unload_lora_adapter", {"lora_name": self.adapter})
            self.adapter = None
        if model:
            await self._post("/collective_rpc", {"method": "yeto_load", "args": [str(model)]})
        if adapter:
            await self.add_adapter(self._name_adapter(), adapter)
        await self._post("/resume")

    async def add_adapter(self, name: str, folder: Path) -> None:
        await self._post("/v1/load_lora_adapter", {"lora_name": name, "lora_path": str(folder)})

    async def sleep(self) -> None:
        level = 1 if self.keeps_weights(self.settings) else 2
        await self._post(f"/sleep?level={level}&mode=abort")

    async def wake(self) -> None:
        await self._post("/wake_up")
