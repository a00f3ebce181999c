# SPDX-License-Identifier: Apache-2.0
"""What the pool needs from a kind of engine: its command line, and a client for one server."""

import contextlib
import json
import re
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from pathlib import Path
from typing import Any, ClassVar

import aiohttp

from yeto._core._model import Trait, families_with
from yeto.engines.settings import Settings
from yeto.errors import first_line
from yeto.generation import Sampling
from yeto.generation.images import PromptImages
from yeto.learner.checks.capabilities import holds
from yeto.learner.model.parent import find_parent
from yeto.learner.model.stop_rows import parent_rows

KEY_VARIABLE = "YETO_ENGINE_KEY"
# For the engines' own time-outs, which a large model exceeds. The pool watches the servers.
NO_TIMEOUT_SECONDS = 86400
Tokens = list[tuple[Any, ...]]  # The fields of NewToken, of which the last may be missing.


class ServerError(Exception):
    """A server failed. The text continues a sentence whose subject is the server."""


class Refusal(ServerError):
    """The server works, but does not accept this request."""


def check_expansion(tokens: int, ids: Sequence[int]) -> None:
    """An engine that resizes images in another way would generate for another prompt."""
    if tokens != len(ids):
        raise Refusal(
            f"has {tokens} tokens for a prompt with images, and the trainer {len(ids)}; "
            "use --rollout-engine hf"
        )


class Server(ABC):
    """The pool calls `load`, `score`, `sleep` and `wake` one at a time, and only while it has no
    stream open. The server may still be working on streams that the pool has closed.
    Only a teacher gets several calls of `score` at once."""

    health_path: ClassVar[str] = "/health"
    reserved: ClassVar[tuple[str, ...]] = ()  # Arguments that users may not override.
    # It adapts all linear layers of these models, under the names that PEFT uses.
    lora_models: ClassVar[tuple[str, ...]] = tuple(families_with(Trait.ENGINE_LORA))
    lora_lists: ClassVar[bool] = False  # It also adapts only some of the layers that it fuses.

    def __init__(self, settings: Settings, session: aiohttp.ClientSession, url: str, key: str):
        self.settings = settings
        self.adapter: str | None = None  # The name of the loaded adapter.
        # The log-probs of the last probe: this server's, and the trainer's.
        self.last_probe: tuple[Sequence[float], Sequence[float]] | None = None
        self._session = session
        self._url = url.rstrip("/")
        self._headers = {"Authorization": f"Bearer {key}"} if key else {}

    @classmethod
    @abstractmethod
    def arguments(cls, settings: Settings, model: Path) -> list[str]:
        """The arguments of the Python interpreter, without --host and --port."""

    @classmethod
    def variables(cls, settings: Settings, key: str) -> dict[str, str]:
        return {}

    @classmethod
    def supports_lora(cls, settings: Settings) -> bool:
        """Whether it serves this run's adapter, if that is plain LoRA."""
        rules = "lora-lists" if cls.lora_lists else "lora-presets"
        facts = {"model.experts": str(int(settings.model.has_experts))}
        return settings.model.kind in cls.lora_models and holds(rules, settings.options, facts)

    @classmethod
    def serves_adapters(cls, settings: Settings) -> bool:
        """If not, the run's adapters are merged into the base model first."""
        options = settings.options
        # Engines have skipped the adapters of experts silently, and a probe misses a small update.
        facts = {"model.model_type": settings.model.kind}
        plain = holds("plain-lora", options, facts) and not parent_rows(options)
        if plain and (parent := find_parent(options)):
            plain = parent.is_plain
        return plain and cls.supports_lora(settings)

    @classmethod
    def takes_images(cls, settings: Settings) -> bool:
        return True

    @classmethod
    def keeps_weights(cls, settings: Settings) -> bool:
        """Whether it sleeps with its weights in host memory."""
        return settings.is_teacher or cls.serves_adapters(settings)

    @abstractmethod
    def stream(self, ids: Sequence[int], sampling: Sampling) -> AsyncGenerator[Tokens, None]:
        """Yields new tokens as they are generated. An empty list is a sign of progress."""

    async def flush_streams(self) -> bool:
        """Makes all streams send the tokens that they hold back, and end. Returns False if this
        kind of server holds none back, and has done nothing."""
        return False

    @abstractmethod
    async def score(self, ids: Sequence[int]) -> list[float]:
        """The log-probs of ids[1:] at temperature 1."""

    async def score_response(self, ids: Sequence[int], images: PromptImages) -> list[float]:
        """As `score`, for the tokens after a prompt with images."""
        raise Refusal("does not take images")

    @abstractmethod
    async def load(self, model: Path | None, adapter: Path | None) -> None:
        """Drops all requests, cached prefixes and the old adapter, and loads what is given."""

    async def add_adapter(self, name: str, folder: Path) -> None:
        """Loads it beside the others, for the requests that have this name. RL never calls it."""
        raise Refusal("cannot serve several adapters")

    @abstractmethod
    async def sleep(self) -> None:
        """Frees the GPUs. Unless it `keeps_weights`, it loads a whole model after `wake`."""

    @abstractmethod
    async def wake(self) -> None: ...

    async def check_health(self) -> None:
        async with self._request("GET", self.health_path, None) as response:
            await response.read()

    def _name_adapter(self) -> str:
        """Versions repeat after a rollback, so names are random."""
        self.adapter = f"yeto-{secrets.token_hex(8)}"
        return self.adapter

    async def _post(self, path: str, body: object = None) -> Any:
        """The answer, if it is JSON."""
        async with self._request("POST", path, body or {}) as response:
            text = await response.text()
            is_json = response.content_type == "application/json"
            answer = json.loads(text) if is_json and text else None
        if isinstance(answer, dict) and answer.get("success") is False:
            raise ServerError(f"reported a failure of {path}: {text[:500]}")
        return answer

    async def _events(
        self, path: str, body: object, unused: re.Pattern[bytes] | None = None
    ) -> AsyncGenerator[Any, None]:
        """The JSON values of a stream of server-sent events, without the `unused` fields."""
        async with self._request("POST", path, body) as response:
            async for line in response.content:
                if line.startswith(b"data: {"):
                    event = json.loads(unused.sub(b"", line[6:]) if unused else line[6:])
                    if error := event.get("error"):
                        kind = Refusal if error.get("code") == 400 else ServerError
                        raise kind(f"answered {path} with: {str(error.get('message'))[:500]}")
                    yield event

    @contextlib.asynccontextmanager
    async def _request(
        self, method: str, path: str, body: object
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        try:
            async with self._session.request(
                method, self._url + path, json=body, headers=self._headers, allow_redirects=False
            ) as response:
                if response.status != 200:
                    kind = Refusal if 400 <= response.status < 500 else ServerError
                    text = (await response.text(errors="replace"))[:500]
                    raise kind(f"answered {path} with status {response.status}: {text}")
                yield response
        except (aiohttp.ClientError, OSError, ValueError) as error:
            raise ServerError(f"did not answer {path}: {first_line(error)}") from error
