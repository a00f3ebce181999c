# SPDX-License-Identifier: Apache-2.0
"""Prompts, and what is generated for them. Token ids are the truth; text is derived from them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from yeto.generation.images import PromptImages
from yeto.generation.journal import VersionSpan as VersionSpan

Message = Mapping[str, Any]  # In the form of the OpenAI chat API.


@dataclass(frozen=True)
class Prompt:
    """One row of the data."""

    ids: Sequence[int]  # What the engine continues.
    content: str | Sequence[Message]  # The prompt as the row has it.
    columns: Mapping[str, Any]  # All other columns of the row, for rewards and agents.
    place: str  # FILE:ROW
    dataset: str = ""  # Stands for the name of the file, where several sources have the same.
    images: PromptImages | None = None
    is_heldout: bool = False
    file_number: int = 0  # With --rl-env, how many earlier files have the name of its file.
    is_message: bool = False  # `content` is a string, which `ids` have as the user's message.

    @property
    def rendered(self) -> str | Sequence[Message]:
        """What `ids` were made of: messages in the chat template, or plain text."""
        return [{"role": "user", "content": self.content}] if self.is_message else self.content

    @property
    def source(self) -> str:
        """What scores are grouped by: the column `data_source`, or else the name of the file."""
        file = self.place.rpartition(":")[0].rpartition("/")[2]
        return str(self.columns.get("data_source") or self.dataset or file)


@dataclass(frozen=True)
class Sample:
    """One token sequence, with its prompt. The three arrays have the same length."""

    ids: NDArray[np.int32]
    loss_mask: NDArray[np.bool_]  # True where the policy generated the token.
    logprobs: NDArray[np.float32]  # The engine's, of each token given those before; 0 if masked.
    versions: Sequence[VersionSpan]  # They cover exactly the tokens of the loss mask.
    teacher_logprobs: NDArray[np.float32] | None = None  # Like `logprobs`, with --teacher.
    images: PromptImages | None = None  # Of its prompt. They are not stored.


@dataclass(frozen=True)
class Episode:
    """One attempt at a prompt. It has several samples if an agent's history was rewritten, and may
    have none if it failed. `reward` is None before scoring and after a failure, never 0."""

    samples: Sequence[Sample]
    finish: str  # "stop", a limit ("length", "turns", "time"), "abandoned" or "error".
    reward: float | None = None
    components: Mapping[str, float] = field(default_factory=dict)  # Unweighted, by name.
    error: str = ""  # Why there is no reward.
    # The agent's refused requests, by cause.
    refusals: Mapping[str, int] = field(default_factory=dict, kw_only=True)
    # The rest is for reward functions and is not stored.
    text: str = ""  # The response; of an agent, its last one.
    messages: Sequence[Message] = ()  # The turns after the prompt.
    metadata: Mapping[str, Any] = field(default_factory=dict)  # What an agent returned.
    lacks_final_reward: bool = False  # `reward` is only that of its steps so far.

    @property
    def is_truncated(self) -> bool:
        """Whether a limit of tokens, turns or time ended it, or its client stopped waiting."""
        return self.finish in ("length", "turns", "time", "abandoned")

    @property
    def generated_tokens(self) -> int:
        return sum(int(sample.loss_mask.sum()) for sample in self.samples)


@dataclass(frozen=True)
class Group:
    """The episodes of one prompt. `position` counts through the shuffled prompts, over epochs."""

    position: int
    episodes: Sequence[Episode]
    lost_attempts: int = 0  # Episodes that were started before these, and replaced by them.


def plain_value(value: Any) -> Any:
    """The `default` of json.dumps for an episode's metadata. NumPy's False stays false."""
    if hasattr(value, "tolist"):
        return value.tolist()
    return dict(value) if hasattr(value, "keys") else str(value)
