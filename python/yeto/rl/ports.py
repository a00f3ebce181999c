# SPDX-License-Identifier: Apache-2.0
"""The interfaces through which RL reaches engines, agents, rewards and stores. The fifth,
`PolicyTrainer`, is in trainers/. Every call has a deadline, and raises YetoError when it fails."""

from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from yeto.generation import Generation as Generation
from yeto.generation import Policy as Policy
from yeto.generation import Probe as Probe
from yeto.generation import Sampling as Sampling
from yeto.rl.samples import Episode, Prompt

PROBE_TOKENS = 256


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
