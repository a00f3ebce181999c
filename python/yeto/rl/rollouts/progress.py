# SPDX-License-Identifier: Apache-2.0
"""How far a group has come, in a form that another worker can continue.

Finished and partial responses are always saved together. Keeping only the finished ones would give
the long ones a second draw, and so favour short responses."""

import gzip
import json
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from yeto.generation.journal import Call, Journal
from yeto.json_text import parse_json
from yeto.rl.ports import Agent, Sampling
from yeto.rl.samples import Episode, Prompt, Sample, VersionSpan, plain_value

_SCHEMA = "yeto.rl.unfinished/1"


@dataclass
class EpisodeProgress:
    journal: Journal | None = None  # Of the newest attempt, once there is one.
    finished: Episode | None = None  # Not yet scored.
    lost_attempts: int = 0

    async def play(
        self, agent: Agent, prompt: Prompt, sampling: Sampling, needs_metadata: bool = True
    ) -> Episode:
        """Continues the last attempt. That counts as lost unless all its tokens are used again."""
        earlier = _calls(self)
        journal = Journal(earlier)
        if self.finished:  # The outage guard only tries whether the environment still works.
            return await agent.run(prompt, replace(sampling, journal=journal))
        is_repeat = self.journal is not None
        self.journal = journal
        episode = await agent.run(prompt, replace(sampling, journal=journal))
        if is_repeat and not (earlier and journal.repeated_all):
            self.lost_attempts += 1
        if not episode.error:
            self.finished = episode if needs_metadata else replace(episode, metadata={})
        return episode


@dataclass
class GroupProgress:
    episodes: list[EpisodeProgress]

    @classmethod
    def new(cls, count: int) -> "GroupProgress":
        return cls([EpisodeProgress() for _ in range(count)])

    @property
    def finished_episodes(self) -> int:
        return sum(episode.finished is not None for episode in self.episodes)

    @property
    def lost_attempts(self) -> int:
        return sum(episode.lost_attempts for episode in self.episodes)

    @property
    def tokens(self) -> int:
        return sum(span.end - span.begin for span in self._spans())

    def is_older_than(self, version: int) -> bool:
        return any(span.version < version for span in self._spans())

    def without_tokens(self) -> "GroupProgress":
        """Every episode starts again, and counts as lost."""
        return GroupProgress(
            [EpisodeProgress(Journal(), None, one.lost_attempts) for one in self.episodes]
        )

    def copy(self, is_final: bool) -> "GroupProgress":
        """One that the engines do not change, for another thread. If it `is_final`, an episode
        without a token has not started, and so is not lost."""
        copies = []
        for episode in self.episodes:
            calls = _calls(episode)
            may_have_started = calls or not is_final
            copies.append(replace(episode, journal=Journal(calls) if may_have_started else None))
        return GroupProgress(copies)

    def encode(self) -> bytes:
        document = {"schema": _SCHEMA, "episodes": list(map(_describe, self.episodes))}
        return gzip.compress(json.dumps(document, default=plain_value).encode(), compresslevel=1)

    @classmethod
    def decode(cls, content: bytes) -> "GroupProgress | None":
        """None if it is damaged, or of a later release."""
        try:
            document = parse_json(gzip.decompress(content))
            if document["schema"] == _SCHEMA:
                return cls(list(map(_parse, document["episodes"])))
        except (OSError, EOFError, zlib.error, ValueError, TypeError, LookupError):
            pass
        return None

    def _spans(self) -> list[VersionSpan]:
        spans: list[VersionSpan] = []
        for episode in self.episodes:
            for part in episode.finished.samples if episode.finished else _calls(episode):
                spans += part.versions
        return spans


def _calls(progress: EpisodeProgress) -> list[Call]:
    return progress.journal.calls() if progress.journal else []


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(part)


def _may_hold_secret(episode: Episode) -> bool:
    """Whether the agent's result, such as the attributes of an environment, has text that is not
    in the conversation. Only the calls of such an episode are saved."""
    conversation = "\n".join(_texts(episode.messages))
    return any(text not in conversation for text in _texts(episode.metadata))


def _describe(progress: EpisodeProgress) -> dict[str, Any]:
    described: dict[str, Any] = {"lost_attempts": progress.lost_attempts}
    if progress.finished and not _may_hold_secret(progress.finished):
        samples = [
            [sample.ids, sample.loss_mask, sample.logprobs, sample.versions]
            for sample in progress.finished.samples
        ]
        described["finished"] = vars(progress.finished) | {"samples": samples}
    elif progress.journal:
        described["calls"] = [
            [call.key, call.ids, call.logprobs, call.versions] for call in _calls(progress)
        ]
    return described


def _parse(described: dict[str, Any]) -> EpisodeProgress:
    lost_attempts = int(described["lost_attempts"])
    if "calls" in described:
        calls = [
            Call(key, ids, logprobs, [VersionSpan(*span) for span in spans])
            for key, ids, logprobs, spans in described["calls"]
        ]
        return EpisodeProgress(Journal(calls), None, lost_attempts)
    if "finished" not in described:
        return EpisodeProgress(lost_attempts=lost_attempts)
    samples = [
        Sample(
            np.array(ids, np.int32),
            np.array(loss_mask, np.bool_),
            np.array(logprobs, np.float32),
            [VersionSpan(*span) for span in spans],
        )
        for ids, loss_mask, logprobs, spans in described["finished"]["samples"]
    ]
    finished = Episode(**described["finished"] | {"samples": samples})
    return EpisodeProgress(Journal(), finished, lost_attempts)
