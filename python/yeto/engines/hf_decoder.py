# SPDX-License-Identifier: Apache-2.0
"""Continuous batching for the `hf` server: requests join and leave between any two tokens.

A row of a batch is a distinct token sequence, so the samples of a prompt share one row until they
draw different tokens. Rows are padded on the left, and those of very different lengths are kept
apart. Prompts that start together compute their common prefix once. A model that allows no padding
gets one batch per prompt length, and shares no prefixes. A prompt with images is prefilled alone.
Each adapter has its own batches. Rows beyond the model's `short_length` share no keys, and no pass
with shorter ones.
"""

import random
import sys
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch.nn.functional import pad
from transformers.generation.logits_process import TopKLogitsWarper, TopPLogitsWarper

from yeto.engines.hf_cache import PrefixCache, spread
from yeto.engines.hf_model import CachedModel
from yeto.generation import Sampling
from yeto.tasks.causal_lm.prefixes import common_length
from yeto.text.processor import ImageInput

# So much padding costs less than another pass of the model, in a prefill and in a decoding step.
_PREFILL_PADDING, _DECODING_PADDING = 256, 4096
# Joining costs a pass, and may copy the cache, so a few requests wait for more beside many others.
_JOINING_SHARE, _DELAY_STEPS_MAX = 1 / 8, 8


@dataclass(eq=False)
class Request:
    ids: list[int]  # The prompt, and then the generated tokens.
    sampling: Sampling
    generated: int = 0
    done: bool = False  # Any thread may set it to cancel the request.
    images: tuple[ImageInput, ...] = ()
    shift: int = 0  # Of the positions after the images.
    matcher: Any = None  # llguidance's, for `sampling.grammar`.

    def draw(self) -> float:
        """A number in [0, 1) that depends only on the seed and the position, so that neither the
        batch nor an interruption changes a response."""
        seed = self.sampling.seed
        return (random if seed is None else random.Random(f"{seed}:{len(self.ids)}")).random()


@dataclass(frozen=True)
class Token:
    request: Request
    id: int
    logprob: float
    is_last: bool
    top: Sequence[tuple[int, float]] = ()
    error: str = ""  # Why the grammar has failed. The token is then the last, and is not valid.


@dataclass
class _Batch:
    """The cache holds all tokens of each row but the newest, in which its requests may differ."""

    rows: list[list[Request]]
    cache: Any
    mask: torch.Tensor  # [rows, cached positions]
    adapter: str | None

    def branch(self, in_place: bool) -> bool:
        """Drops finished requests, and gives each newest token a row. False if none is left."""
        rows: dict[tuple[int, int], list[Request]] = defaultdict(list)
        for index, row in enumerate(self.rows):
            for request in row:
                if not request.done:
                    rows[index, request.ids[-1]].append(request)
        parents = [index for index, _ in rows]
        if in_place and 0 < len(parents) == len(set(parents)) < len(self.rows):
            self._keep({index: row for (index, _), row in rows.items()})
            return True
        if parents and parents != list(range(len(self.rows))):
            kept = torch.tensor(parents, device=self.mask.device)
            self.cache.reorder_cache(kept)
            self.mask = self.mask[kept]
            self.set_length(max(len(row[0].ids) for row in rows.values()) - 1)
        self.rows = list(rows.values())
        return bool(rows)

    def _keep(self, rows: dict[int, list[Request]]) -> None:
        """The last rows fill the gaps, since copying the whole cache takes as long as a step."""
        count = len(rows)
        gaps = [index for index in range(count) if index not in rows]
        sources = dict(zip(gaps, (index for index in rows if index >= count), strict=True))
        order = [sources.get(index, index) for index in range(count)]
        self.rows = [rows[index] for index in order]
        cut = self.mask.shape[1] + 1 - max(len(row[0].ids) for row in self.rows)
        self.mask = self.mask[order, cut:]
        moves = self.mask.new_tensor([list(sources), list(sources.values())])
        for layer in self.cache.layers:
            layer.shrink(moves, count, cut)

    def set_length(self, length: int) -> None:
        """Adds or removes padding."""
        if more := length - self.mask.shape[1]:
            self.mask = pad(self.mask, (more, 0))
            for layer in self.cache.layers:
                layer.keys = pad(layer.keys, (0, 0, more, 0))
                layer.values = pad(layer.values, (0, 0, more, 0))

    def padding_with(self, other: "_Batch") -> tuple[int, int]:
        """The padded and the real positions that the two would have as one batch."""
        lengths = [len(row[0].ids) for row in self.rows + other.rows]
        return len(lengths) * max(lengths) - sum(lengths), sum(lengths)

    def join(self, other: "_Batch") -> None:
        length = max(self.mask.shape[1], other.mask.shape[1])
        self.rows += other.rows
        masks = self.mask, other.mask
        self.mask = torch.cat([pad(mask, (length - mask.shape[1], 0)) for mask in masks])
        for ours, theirs in zip(self.cache.layers, other.cache.layers, strict=True):
            ours.join(theirs)


class Decoder:
    """One thread makes all calls."""

    def __init__(self, model: CachedModel, batch_size: int, prefill_tokens: int) -> None:
        self._model = model
        self._batch_size = batch_size
        self._prefill_tokens = prefill_tokens
        self._waiting: list[Request] = []
        self._batches: list[_Batch] = []
        self._prefixes = PrefixCache()
        self._delay = 0  # The steps for which the waiting requests have been held back.

    def clear(self) -> None:
        """Must be called when the weights change."""
        self._waiting, self._batches, self._prefixes = [], [], PrefixCache()

    def step(self, new: Sequence[Request] = ()) -> list[Token]:
        """One token for each running request, and for those that can start. Empty if idle."""
        self._waiting += new
        for batch in self._batches:
            for index, row in enumerate(batch.rows):
                if self._shares_keys(row[0]) and all(request.done for request in row):
                    self._prefixes.add(row[0].ids[:-1], batch.cache, index, batch.adapter)
        for row in (row for batch in self._batches for row in batch.rows):
            if len(row[0].ids) == self._model.short_length + 1:  # Its keys must be computed again.
                self._waiting[:0] = row
                row.clear()
        self._batches = [
            batch for batch in self._batches if batch.branch(self._model.allows_padding)
        ]
        tokens: list[Token] = []
        for batch in self._batches:
            newest = [row[0].ids[-1:] for row in batch.rows]
            batch.mask = pad(batch.mask, (0, 1), value=1)
            tokens += self._advance(batch, newest)
        running = sum(not token.is_last for token in tokens)
        are_few = 0 < len(self._waiting) < running * _JOINING_SHARE
        self._delay = (self._delay + 1) % (_DELAY_STEPS_MAX + 1) if are_few else 0
        if not self._delay and (rows := self._admit(self._batch_size - running)):
            tokens += self._start(rows)
        # Finished requests stay only in the memory that running ones leave free.
        self._prefixes.shrink(self._batch_size - sum(len(one.rows) for one in self._batches))
        return tokens

    def _is_long(self, request: Request) -> bool:
        return len(request.ids) > self._model.short_length

    def _shares_keys(self, request: Request) -> bool:
        """Whether the keys of its tokens are those that they have in other sequences."""
        return self._model.allows_padding and not (request.images or self._is_long(request))

    def _common(self, first: Request, *others: Request) -> int:
        """The length of the prefix whose keys serve all. It leaves each its last token."""
        if not all(map(self._shares_keys, (first, *others))):
            return 0
        ids = np.array(first.ids[:-1])
        return min((common_length(ids, np.array(one.ids[:-1])) for one in others), default=len(ids))

    def _start(self, rows: list[list[Request]]) -> list[Token]:
        """The first tokens of rows with one adapter."""
        adapter, tokens, together = rows[0][0].sampling.adapter, list[Token](), []
        self._model.choose_adapter(adapter)
        common = self._common(*(row[0] for row in rows))
        for row in rows:
            ids, shares = row[0].ids, self._shares_keys(row[0])
            if row[0].images:
                with self._model.seeing(ids, row[0].images) as shift:
                    tokens += self._prefill([row], None)
                for request in row:
                    request.shift = shift
            elif shares and (cache := self._prefixes.find(ids, adapter, common)) is not None:
                tokens += self._prefill([row], cache)
            else:
                together.append(row)
        if together:
            tokens += self._prefill(together, self._common_keys([row[0] for row in together]))
        return tokens

    def _common_keys(self, requests: list[Request]) -> Any | None:
        """A cache of one row, with as much of their common prefix as is known or worth a pass."""
        common, ids = self._common(*requests), requests[0].ids
        cache = self._prefixes.find(ids[: common + 1], requests[0].sampling.adapter)
        known = 0 if cache is None else cache.get_seq_length()
        if (len(requests) - 1) * (common - known) > _PREFILL_PADDING:
            cache = self._model.new_cache() if cache is None else cache
            prefix = torch.tensor([ids[:common]], device=self._model.device)
            self._model.next_logits(prefix[:, known:], torch.ones_like(prefix), cache, ())
        return cache

    def _prefill(self, rows: list[list[Request]], cache: Any | None) -> list[Token]:
        """Computes the prompts, and adds them to the running ones. `cache` has one row, with which
        they all begin. A shorter prompt computes some of that again where it would have padding,
        since a gap after the prefix would narrow a sliding window."""
        length = max(len(row[0].ids) for row in rows)
        paddings = torch.tensor(
            [length - len(row[0].ids) for row in rows], device=self._model.device
        )
        cached = 0 if cache is None else cache.get_seq_length()
        if cache is None:
            cache = self._model.new_cache()
        elif len(rows) > 1:
            spread(cache, paddings)
        prompts = [([0] * (length - len(row[0].ids)) + row[0].ids)[cached:] for row in rows]
        mask = (torch.arange(length, device=paddings.device) >= paddings[:, None]).long()
        adapter = rows[0][0].sampling.adapter
        batch = _Batch(rows, cache, mask, adapter)
        tokens = self._advance(batch, prompts)
        short = self._model.short_length
        alike = (
            one
            for one in self._batches
            if one.adapter == adapter and (one.mask.shape[1] > short) == (length > short)
        )
        nearest = min(alike, key=batch.padding_with, default=None)
        if nearest and self._can_join(nearest, batch):
            nearest.join(batch)
        else:
            self._batches.append(batch)
        return tokens

    def _can_join(self, running: _Batch, new: _Batch) -> bool:
        """A GPU always gains from one batch. A CPU attends to padding so slowly that a second pass
        is faster once the padding has a quarter as many values as the weights."""
        if not self._model.allows_padding or self._model.device.type != "cpu":
            return self._model.allows_padding
        padding, real = running.padding_with(new)
        values = sum(2 * layer.keys[0, :, 0].numel() for layer in new.cache.layers)
        return padding <= max(_DECODING_PADDING, 2 * real, self._model.parameters / (4 * values))

    def _admit(self, free: int) -> list[list[Request]]:
        """Takes the oldest waiting requests that fit into one prefill, grouped by prompt."""
        rows: dict[object, list[Request]] = {}
        left: list[Request] = []
        waiting = [request for request in self._waiting if not request.done]
        longest, tokens, common = 0, 0, sys.maxsize
        for request in waiting:
            if free <= 0 or request.sampling.adapter != waiting[0].sampling.adapter:
                left.append(request)
                continue
            prompt, count = tuple(request.ids), len(rows) + 1
            length, shared = (
                max(longest, len(prompt)),
                min(common, self._common(waiting[0], request)),
            )
            real = tokens + len(prompt) - count * shared
            limit = min(self._prefill_tokens, real + max(_PREFILL_PADDING, real // 4))
            fits = count * (length - shared) <= limit
            fits &= self._model.allows_padding or len(prompt) == longest
            fits &= self._is_long(request) == (longest > self._model.short_length)
            fits |= not rows or (prompt, request.images) in rows
            if fits:
                tokens += 0 if (prompt, request.images) in rows else len(prompt)
                rows.setdefault((prompt, request.images), []).append(request)
                free, longest, common = free - 1, length, shared
            else:
                left.append(request)
        self._waiting = left
        return list(rows.values())

    def _advance(self, batch: _Batch, ids: list[list[int]]) -> list[Token]:
        inputs = torch.tensor(ids, device=self._model.device)
        shifts = [row[0].shift for row in batch.rows]
        self._model.choose_adapter(batch.adapter)
        logits = self._model.next_logits(inputs, batch.mask, batch.cache, shifts)
        alike: dict[tuple[float, int, float], list[tuple[int, Request]]] = defaultdict(list)
        requests = [(index, request) for index, row in enumerate(batch.rows) for request in row]
        if any(one.matcher or one.sampling.adjustments for _, one in requests):
            logits = logits[[index for index, _ in requests]]  # Each changes a row of its own.
            requests = list(enumerate(request for _, request in requests))
            _forbid(logits, [(index, one.matcher) for index, one in requests if one.matcher])
        raw = {}
        for index, request in requests:
            own = request.sampling
            if own.top_logprobs is not None:
                raw[request] = logits[index].log_softmax(-1)
            if own.adjustments:
                logits[index] = _adjusted(logits[index], request)
            alike[own.temperature, own.top_k, own.top_p].append((index, request))
        tokens = [token for members in alike.values() for token in _sample(logits, members)]
        return [_with_top(one, raw[one.request]) if one.request in raw else one for one in tokens]


def _forbid(logits: torch.Tensor, matchers: list[tuple[int, Any]]) -> None:
    """Leaves each of these rows only the tokens that its matcher allows."""
    if matchers:
        bits = np.stack([np.frombuffer(one.compute_bitmask(), np.uint8) for _, one in matchers])
        forbidden = np.zeros(logits.shape, np.bool_)
        rows = [row for row, _ in matchers]
        forbidden[rows] = np.unpackbits(~bits, 1, logits.shape[1], "little").view(np.bool_)
        logits.masked_fill_(torch.from_numpy(forbidden).to(logits.device), -torch.inf)


def _with_top(token: Token, logprobs: torch.Tensor) -> Token:
    values, ids = logprobs.topk(min(token.request.sampling.top_logprobs or 0, len(logprobs)))
    top = [one for one in zip(ids.tolist(), values.tolist(), strict=True) if one[1] > -torch.inf]
    return replace(token, logprob=float(logprobs[token.id]), top=top)


def _adjusted(logits: torch.Tensor, request: Request) -> torch.Tensor:
    """By vLLM's rules. Of the penalties, only that for repetition also counts the prompt."""
    get, logits = request.sampling.adjustments.get, logits.to(torch.float32, copy=True)
    ids = torch.tensor(request.ids, device=logits.device)
    biases = get("logit_bias", {})
    logits[ids.new_tensor(list(map(int, biases)))] += logits.new_tensor(list(biases.values()))
    seen, factor = logits[ids], get("repetition_penalty", 1)
    logits[ids] = torch.where(seen > 0, seen / factor, seen * factor)
    counts = ids[len(ids) - request.generated :].bincount(minlength=len(logits))
    logits -= get("frequency_penalty", 0) * counts + get("presence_penalty", 0) * (counts > 0)
    shares = ((logits - logits.max()) / request.sampling.temperature).exp()
    return logits.masked_fill(shares < get("min_p", 0), -torch.inf)


def _draw(
    logits: torch.Tensor, members: list[tuple[int, Request]]
) -> tuple[list[int], list[float]]:
    """For each request, a token from its row of the logits, and that token's log-prob."""
    sampling = members[0][1].sampling
    if sampling.top_k == 1:  # In 16 bits, logits often tie. Greedy takes the first.
        highest, best = logits.max(-1)
        _require_finite(highest)
        return best[[row for row, _ in members]].tolist(), [0.0] * len(members)
    scores = logits / sampling.temperature
    if sampling.top_k:
        scores = TopKLogitsWarper(sampling.top_k)(None, scores)
    if sampling.top_p < 1:
        scores = TopPLogitsWarper(sampling.top_p)(None, scores)
    logprobs = scores.log_softmax(-1)
    # Row r's cumulative distribution is moved to [r, r + 1], so that one search serves all rows.
    cumulative = logprobs.exp().cumsum(-1, dtype=torch.float64)
    totals = cumulative[:, -1:].clone()
    _require_finite(totals)
    cumulative.div_(totals).add_(torch.arange(len(totals), device=totals.device)[:, None])
    draws = cumulative.new_tensor([row + request.draw() * (1 - 1e-9) for row, request in members])
    places = torch.searchsorted(cumulative.flatten(), draws, right=True)
    return (places % logits.shape[1]).tolist(), logprobs.flatten()[places].tolist()


def _require_finite(values: torch.Tensor) -> None:
    if not values.isfinite().all():
        raise FloatingPointError("the model's logits are not finite")


def _sample(logits: torch.Tensor, members: list[tuple[int, Request]]) -> list[Token]:
    """Appends a token to each of these requests, which have equal sampling settings."""
    tokens = []
    for (_, request), token, logprob in zip(members, *_draw(logits, members), strict=True):
        request.ids.append(token)
        request.generated += 1
        limits = request.sampling
        if is_last := token in limits.stop_ids or request.generated >= limits.max_tokens:
            request.done = True
        error = ""
        if matcher := request.matcher:
            if is_last:
                error = matcher.get_error()
            else:
                matcher.consume_token(token)
        tokens.append(Token(request, token, logprob, is_last, error=error))
    return tokens
