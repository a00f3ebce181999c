# SPDX-License-Identifier: Apache-2.0
"""What engines and their callers exchange. It is quick to import, which `yeto.engines` is not."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from yeto.generation.images import PromptImages
from yeto.generation.journal import Journal, VersionSpan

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


class ProbePrompt(Protocol):
    @property
    def ids(self) -> Sequence[int]: ...

    @property
    def images(self) -> PromptImages | None: ...


@dataclass(frozen=True)
class Policy:
    """Verified weights on this machine: a PEFT adapter or a Transformers model."""

    folder: Path
    version: int
    is_adapter: bool
    probe: Probe | None = None
    probe_prompt: ProbePrompt | None = None  # The one at the probe's `position`.
