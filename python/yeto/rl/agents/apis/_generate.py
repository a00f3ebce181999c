# SPDX-License-Identifier: Apache-2.0
"""SGLang's /generate, which the generate functions of Miles call."""

from collections.abc import Iterator

from yeto.rl.agents.apis.base import Exchange, Json, check, member
from yeto.rl.agents.apis.fields import GENERATE
from yeto.rl.agents.recorder import Request, Turn
from yeto.rl.prompts.chat import ChatTokenizer


class Generate(Exchange):
    fields = GENERATE

    def __init__(self, chat: ChatTokenizer, vocabulary: int, body: Json, stored: Json) -> None:
        self._chat, self._vocabulary = chat, vocabulary
        super().__init__(body, stored)

    def read(self) -> Request:
        self.body = self.body | member(self.body, "sampling_params", dict, {})
        stop = self.stop_strings("stop")
        # The policy's own stop tokens end a reply anyway.
        others = set(self._ids("stop_token_ids")) - set(self._chat.stop_ids)
        stop += filter(None, (self._chat.decode([one], special=True) for one in sorted(others)))
        most, ids = self.max_tokens("max_new_tokens"), self._ids("input_ids")
        text = self._chat.decode(ids, special=True) if ids else member(self.body, "text", str, "")
        check("text or input_ids", text, "given")
        return Request([], None, True, most, stop, text=text, ids=ids or None)

    def _ids(self, name: str) -> list[int]:
        ids: list[int] = member(self.body, name, list, [])
        limit = self.stored.get("vocabulary", self._vocabulary)
        are_known = all(type(one) is int and 0 <= one < limit for one in ids)
        check(name, are_known, f"a list of token ids below {limit}")
        return ids

    def response(self, turn: Turn) -> Json:
        ids = turn.new.ids
        # A model with padded embeddings can sample an id that its tokenizer lacks.
        limit = self.stored.get("vocabulary", self._vocabulary)
        self.stored["vocabulary"] = max(limit, max(ids, default=0) + 1)
        is_shown = self.body.get("no_stop_trim") or not turn.stopped or turn.stop_string
        before, special = turn.context[-1:], self.body.get("skip_special_tokens") is False
        # SentencePiece drops the space at the start of a text.
        text = self._chat.decode([*before, *(ids if is_shown else ids[:-1])], special)
        text = text.removeprefix(self._chat.decode(before, special))
        if turn.stop_string and not self.body.get("no_stop_trim"):
            text = text.partition(turn.stop_string)[0]
        reason: Json = {"type": "length", "length": len(ids)}
        if turn.stopped:
            reason = {"type": "stop", "matched": turn.stop_string or ids[-1]}
        logprobs = [[float(p), int(i), None] for p, i in zip(turn.new.logprobs, ids, strict=True)]
        info = {
            "id": self.id,
            "finish_reason": reason,
            "prompt_tokens": len(turn.context),
            "completion_tokens": len(ids),
            "cached_tokens": 0,
            "output_token_logprobs": logprobs,
        }
        return {"text": text, "output_ids": list(map(int, ids)), "meta_info": info}

    def response_at_limit(self) -> Json:
        """Generate functions end at the reason `length`, and Miles would repeat a refusal."""
        return self.response(Turn(self.request, "", list(self.request.ids or ()), None))

    def text_events(self, turn: Turn, text: str, is_reasoning: bool) -> Iterator[Json]:
        yield from ()  # `stream` is refused.

    def last_events(self, turn: Turn) -> Iterator[Json]:
        yield from ()
