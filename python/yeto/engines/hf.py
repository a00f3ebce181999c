# SPDX-License-Identifier: Apache-2.0
"""The client of Yeto's own server on Transformers, which is in hf_server.py."""

import base64
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path

from yeto.engines.grammars import grammar_of
from yeto.engines.server import Server, Tokens
from yeto.engines.settings import Settings, device_of
from yeto.generation import Sampling
from yeto.generation.images import PromptImages
from yeto.text._image_limits import ImageLimits

_SAMPLING = ("max_tokens", "stop_ids", "temperature", "top_p", "top_k", "seed", "adjustments")


def _files(images: PromptImages | None) -> list[object]:
    files = images.files if images else ()
    return [(one.key, one.size, base64.b64encode(one.data).decode()) for one in files]


class Hf(Server):
    reserved = ("--model", "--device")

    @classmethod
    def arguments(cls, settings: Settings, model: Path) -> list[str]:
        words = ["-m", "yeto.engines.hf_server", f"--model={model}"]
        words += [f"--device={device_of(settings.options)}", f"--dtype={settings.dtype}"]
        words += [f"--batch-size={settings.batch_size}"]
        words += [f"--tokenizer={settings.base}"] if settings.serves_results else []
        if settings.processor:
            words += [f"--processor={settings.base}"]
            for name, value in ImageLimits.of(settings.options.recipe)._asdict().items():
                if value:
                    words += [f"--{name.replace('_', '-')}={value}"]
        if not settings.on_cpu:
            words += [f"--memory-fraction={settings.memory_fraction}"]
        return words

    @classmethod
    def supports_lora(cls, settings: Settings) -> bool:
        return True

    async def stream(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Tokens, None]:
        settings = {name: getattr(sampling, name) for name in _SAMPLING}
        settings["adapter"] = sampling.adapter
        body = {"ids": ids, **settings, "images": _files(sampling.images)}
        body |= {"grammar": grammar_of(sampling), "top_logprobs": sampling.top_logprobs}
        async for event in self._events("/generate", body):
            yield event["tokens"]

    async def score(self, ids: Sequence[int]) -> list[float]:
        return list(await self._post("/score", {"ids": ids}))

    async def score_response(self, ids: Sequence[int], images: PromptImages) -> list[float]:
        body = {"ids": ids, "images": _files(images), "start": images.prompt_tokens}
        return list(await self._post("/score", body))

    async def load(self, model: Path | None, adapter: Path | None) -> None:
        body = {"model": model and str(model), "adapter": adapter and str(adapter)}
        await self._post("/load", body)

    async def add_adapter(self, name: str, folder: Path) -> None:
        await self._post("/add", {"name": name, "adapter": str(folder)})

    async def sleep(self) -> None:
        await self._post("/sleep", {"keep": self.keeps_weights(self.settings)})

    async def wake(self) -> None:
        await self._post("/wake")
