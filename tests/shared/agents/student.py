# SPDX-License-Identifier: Apache-2.0
"""A perfect student: a completions server that repeats the turns of its training data."""

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import accumulate, pairwise
from pathlib import Path

from tokenizers import Tokenizer

from shared.agents.clients import Workspace
from shared.agents.teacher import ScriptedServer
from yeto._core.data import TokenCache

# What a client writes differently when it does the same session again. The date may change too.
VOLATILE = re.compile(r"(?<=Wall time)[: ]+[\d.]+|(?<=Chunk ID:) \w{6}|\d{4}-\d\d-\d\d")


@dataclass(frozen=True)
class TrainedTurn:
    prompt: list[int]
    target: list[int]


def trained_turns(file: Path) -> dict[int, list[TrainedTurn]]:
    """The turns in a token cache, by the number of their row in the data, which starts at 1."""
    cache, turns = TokenCache(str(file)), defaultdict(list)
    for index in range(cache.rows):
        ids, spans = cache.row(index)
        row = int(cache.place(index).rpartition(":")[2])
        for begin, end, _ in spans:
            turns[row].append(TrainedTurn(ids[:begin].tolist(), ids[begin:end].tolist()))
    return turns


class Student(ScriptedServer):
    """Answers with the target of the next of `turns`, and keeps the prompt that it was sent."""

    def __init__(self, workspace: Workspace, tokenizer: Tokenizer) -> None:
        self.tokenizer = tokenizer
        self.turns: list[TrainedTurn] = []
        self.prompts: list[list[int]] = []
        super().__init__(workspace)

    def answer(self, path: str, body: dict) -> dict | Iterable[dict] | None:
        if path == "/v1/models":
            return {"data": [{"id": "student"}]}
        if path != "/v1/completions" or len(self.prompts) == len(self.turns):
            return None
        target = self.turns[len(self.prompts)].target
        self.prompts.append(body["prompt"])
        *words, _stop = target  # Servers leave out the stop token.
        text = self.tokenizer.decode(words, skip_special_tokens=False)
        return [{"choices": [{"text": text, "finish_reason": "stop"}]}]

    def stable_tokens(self, ids: list[int]) -> list[str]:
        """The text of each token that is no part of a VOLATILE value."""
        texts = self.tokenizer.decode_batch([[one] for one in ids], skip_special_tokens=False)
        volatile = {
            at for found in VOLATILE.finditer("".join(texts)) for at in range(*found.span())
        }
        places = pairwise(accumulate(map(len, texts), initial=0))
        kept = (volatile.isdisjoint(range(*place)) for place in places)
        return [text for text, keep in zip(texts, kept, strict=True) if keep]
