# SPDX-License-Identifier: Apache-2.0
"""The policy of a trial episode. It calls one tool, and answers every other request with "1"."""

from yeto.rl.agents.recorder import Recorder, Turn
from yeto.rl.ports import Generation
from yeto.rl.samples import VersionSpan

_ANSWER = "1"  # A number, JSON and text at once, so most agents can read it.


class ScriptedRecorder(Recorder):
    """The call shows what a tool's result looks like. It runs on the user's machine, so it lacks
    the tool's required arguments, and a tool that has some is preferred: that call cannot act."""

    async def _generate_piece(self, turn: Turn, count: int) -> None:
        chat, text = self._model.chat, _ANSWER
        if turn.request.text is None:
            text = self._model.parser.write(chat, _ANSWER, self._tool_to_call(turn))
        rest = [*chat.encode(text), *chat.stop_ids[:1]][len(turn.new.ids) :]
        ids, finish = rest[:count], "stop" if len(rest) <= count else "length"
        spans = [VersionSpan(0, len(ids), 0)]
        self._add_piece(turn, Generation(ids, [0.0] * len(ids), spans, finish))

    def _tool_to_call(self, turn: Turn) -> str | None:
        if turn is not next((one for one in self._begun if one.request.callable_tools), None):
            return None
        tools = [tool["function"] for tool in turn.request.callable_tools or ()]
        strict = [tool for tool in tools if (tool.get("parameters") or {}).get("required")]
        return (strict or tools)[0].get("name")
