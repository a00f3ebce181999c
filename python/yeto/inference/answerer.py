# SPDX-License-Identifier: Apache-2.0
"""One answer of `yeto generate`, split into its reasoning, text and tool calls."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from yeto.engines import Pool
from yeto.generation import Sampling
from yeto.inference.questions import Question
from yeto.inference.scoring import plain_calls
from yeto.rl.agents.replies import Reply, ReplyParser
from yeto.rl.agents.single_turn import SingleTurn, with_images
from yeto.rl.prompts.chat import ChatTokenizer
from yeto.rl.samples import Prompt


class Answerer:
    def __init__(self, pool: Pool, chat: ChatTokenizer, stops: Sequence[str]) -> None:
        self._pool, self._chat, self._stops = pool, chat, stops
        self._parser = ReplyParser(chat)

    async def answer(self, question: Question, sampling: Sampling) -> dict[str, Any]:
        prompt, is_chat = question.prompt, not isinstance(question.query.content, str)
        if sampling.schema and is_chat and self._chat.reasons_after(prompt.ids):
            reply, cut = await self._reason_then_follow_schema(prompt, sampling)
        else:
            text, cut = await self._text(prompt, sampling, () if sampling.schema else self._stops)
            reply = Reply("", text)  # A continuation of plain text needs its leading space.
            if is_chat and not sampling.schema:
                reply = self._parser.parse(str(prompt.content), text, question.query.tools)
        return {
            "text": reply.content.strip() if sampling.schema else reply.content,
            "cut": cut,
            "reasoning": reply.reasoning,
            "tool_calls": plain_calls(reply.calls),
        }

    async def _reason_then_follow_schema(
        self, prompt: Prompt, sampling: Sampling
    ) -> tuple[Reply, bool]:
        """The reasoning counts towards the limit of tokens."""
        chat, asked = self._chat, str(prompt.content)
        text, cut = await self._text(prompt, replace(sampling, schema=None), [self._parser.closing])
        kept = self._parser.reasoning_part(asked, text, before_call=False)
        reasoning = self._parser.parse(asked, kept, None).reasoning
        ids = [*prompt.ids, *chat.encode(kept)]
        left = min(len(prompt.ids) + sampling.max_tokens, self._pool.context) - len(ids)
        if (kept and cut) or left < 1:
            return Reply(reasoning, ""), True
        text, cut = await self._text(replace(prompt, ids=ids), replace(sampling, max_tokens=left))
        return Reply(reasoning, text), cut

    async def _text(
        self, prompt: Prompt, sampling: Sampling, stops: Sequence[str] = ()
    ) -> tuple[str, bool]:
        """What the model writes before a stop token or string, and whether it was cut."""
        episode = await SingleTurn(self._pool, self._chat, stops).run(prompt, sampling)
        ids = episode.samples[0].ids[len(prompt.ids) :].tolist()
        has_end = ids[-1] in with_images(sampling, prompt).stop_ids
        text = self._chat.decode(ids[:-1] if has_end else ids, special=True)
        end = min((text.index(one) for one in stops if one in text), default=None)
        return text[:end], episode.is_truncated
