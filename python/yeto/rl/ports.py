# SPDX-License-Identifier: Apache-2.0
"""The interfaces through which RL reaches engines, agents, rewards and stores. The fifth,
`PolicyTrainer`, is in trainers/. Every call has a deadline, and raises YetoError when it fails."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from yeto.rl.prompts.images import PromptImages
from yeto.rl.rollouts.journal import Journal
from yeto.rl.samples import Episode, Prompt, VersionSpan

PROBE_TOKENS = 256
PROBE_CHANGE = 1e-3  # A change of the trainer's log-probs that every engine must show too.


@dataclass(frozen=True)
class Sampling:
    max_tokens: int
    stop_ids: Sequence[int]  # A generated stop token is part of the result.
    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0  # 0: off.
    seed: int | None = None
    images: PromptImages | None = None  # Of the prompt with which the sequence begins.
    group: str | None = None  # The same in all calls for the episodes of one group.
    trains: bool = True  # False in evaluations, which need no exact log-probs.
    journal: Journal | None = None  # Of the episode. A call continues the tokens that it has.
    # Tokens per event of SGLang and vLLM. An event costs the worker as much as dozens of tokens,
    # but a server that fails loses the tokens that it has not sent yet.
    stream_interval: int = 64
    # Penalties, `min_p` and `logit_bias`, as in a request to vLLM or SGLang. Training has none.
    adjustments: Mapping[str, Any] = field(default_factory=dict)
    adapter: str | None = None  # A key of the engine's `Settings.adapters`.
    # The rest is for a result's answers, and needs engines with `Settings.serves_results`.
    schema: str | None = None  # The text of a JSON schema that has passed `check_schema`.
    grammar: str | None = None  # In its place; see engines/grammars.py.
    # How many of the likeliest tokens come with each token. Unless it is None, log-probs are those
    # before penalties, temperature and truncation, among the tokens that the grammar allows.
    top_logprobs: int | None = None


class NewToken(NamedTuple):
    id: int
    logprob: float
    top: Sequence[tuple[int, float]] = ()  # Ids and log-probs, for `Sampling.top_logprobs`.


@dataclass(frozen=True)
class Generation:
    """New tokens, with their log-probs after temperature and truncation."""

    ids: Sequence[int]
    logprobs: Sequence[float]
    versions: Sequence[VersionSpan]  # Positions in `ids`.
    finish: str  # "stop" or "length".


@dataclass(frozen=True)
class Probe:
    """The trainer's log-probs of ids[1:] at temperature 1, which an engine must reproduce."""

    ids: Sequence[int]
    logprobs: Sequence[float]
    tolerance: float  # Of the mean absolute difference.
    is_trained: bool = False  # Training has changed them, so the base model must not pass.
    position: int | None = None  # Of a prompt with images, whose last token is ids[0].


@dataclass(frozen=True)
class Policy:
    """Verified weights on this machine: a PEFT adapter or a Transformers model."""

    folder: Path
    version: int
    is_adapter: bool
    probe: Probe | None = None
    probe_prompt: Prompt | None = None  # The one at the probe's `position`.


class Generator(Protocol):
    """Generates tokens. Calls may run concurrently, and all belong to one event loop."""

    async def generate(self, ids: Sequence[int], sampling: Sampling) -> Generation:
        """Continues `ids`. The call survives an activation and the death of a server."""


class Engine(Generator, Protocol):
    """A generator whose weights can change."""

    async def activate(self, policy: Policy) -> None:
        """Serves these weights from now on. Their folder must stay until the next activation."""

    async def sleep(self) -> None:
        """Frees the devices for a trainer that shares them, until the next activation."""


class Agent(Protocol):
    async def run(self, prompt: Prompt, sampling: Sampling) -> Episode:
        """One episode, whose sequences each have at most `sampling.max_tokens` tokens after the
        prompt. If it comes with a reward, such as an environment's, reward functions add to that.
        A failure of the user's code is an episode with `error`, not an exception."""


class Reward(Protocol):
    async def score(self, prompt: Prompt, episodes: Sequence[Episode]) -> list[Episode]:
        """The episodes of one prompt, each with a reward or an error."""


class Store(Protocol):
    """Objects that exist whole or not at all. Keys are plain file names. Calls block, and are
    thread-safe. A missing object is E_NOT_FOUND; any other error may go away by itself."""

    url: str
    poll_seconds: float  # How often it is reasonable to look for changes.
    list_seconds: float  # If not 0, the store limits listings: leave so long between two.

    def child(self, name: str) -> "Store":
        """The store in a subfolder."""

    def put(self, key: str, content: bytes | Path) -> None:
        """Creates or replaces an object. When this returns, it is durable and others can see it."""

    def get(self, key: str, max_bytes: int) -> bytes: ...

    def download(self, key: str, path: Path, max_bytes: int) -> None: ...

    def keys(self) -> list[str]:
        """In ascending order, without subfolders."""

    def delete(self, key: str) -> None:
        """A missing object is no error."""
