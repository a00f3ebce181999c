# SPDX-License-Identifier: Apache-2.0
"""`yeto chat`. The event loop runs only while a model answers."""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from tokenizers.decoders import DecodeStream

from yeto.errors import YetoError
from yeto.generation import NewToken
from yeto.inference.models import Models, Serving, Side
from yeto.inference.request import Request, say
from yeto.rl.prompts.chat import normalised
from yeto.rl.samples import Message
from yeto.terminal import show_controls
from yeto.text.conversation import THINK_CLOSE, THINK_OPEN, split_reasoning


def reply_of(text: str) -> dict[str, str]:
    """The message for later turns. The template decides whether they see its reasoning."""
    is_cut = text.lstrip().startswith(THINK_OPEN) and THINK_CLOSE not in text
    thought, answer = split_reasoning(text + THINK_CLOSE * is_cut)
    if answer == text:
        return {"role": "assistant", "content": text}
    return {"role": "assistant", "content": answer, "reasoning_content": thought}


class Conversation:
    """Each side continues from its own earlier answers."""

    def __init__(self, models: Models) -> None:
        self._models, self._request, self._chat = models, models.request, models.chat
        self._sampling = models.interactive_sampling()
        self.serving = Serving(models, self._sampling, models.length_max)
        self.clear()

    def clear(self) -> None:
        system = self._request.system
        if system is None:
            system = self._models.options.system_prompt
        start: list[Message] = [] if system is None else [{"role": "system", "content": system}]
        self._history = {side.name: start for side in self.serving.sides}

    async def ask(self, text: str) -> None:
        """A turn that fails or is interrupted is forgotten."""
        try:
            text.encode()
        except UnicodeError:
            raise YetoError("E_DATA", "the message is not UTF-8 text") from None
        question: Message = {"role": "user", "content": text}
        history: dict[str, list[Message]] = {}
        answers = {}
        for side in self.serving.sides:
            messages = [*self._history[side.name], question]
            reply, tokens, cut = await self._answer(side, self._prompt(messages))
            history[side.name] = [*messages, reply]
            answers[side.name] = {**reply, "tokens": tokens, "cut": cut}
        self._history = history
        if self._request.o != "table":
            self._request.print_json({"schema": "yeto.chat/1", "base": None, **answers})

    def _prompt(self, messages: list[Message]) -> list[int]:
        chat, limit = self._chat, self._models.length_max
        if self._models.why_plain and self._request.system is None:
            ids = chat.encode_plain(messages[-1]["content"])
        else:
            ids = chat.encode_chat(chat.as_trained(list(map(normalised, messages)), None))
        if len(ids) > limit:
            what = f"the conversation has {len(ids):,} tokens, and the limit is {limit:,}"
            hint = "shorten it or type /clear; the limit is --seq-len, or the model's context"
            raise YetoError("E_DATA", what, hint=hint)
        return ids

    async def _answer(self, side: Side, prompt: list[int]) -> tuple[dict[str, str], int, bool]:
        await self.serving.activate(side)
        chat, stream = self._chat, DecodeStream(skip_special_tokens=False)

        def show(token: NewToken) -> None:
            if token.id not in chat.stop_ids:
                self._write(stream.step(chat.tokenizer.backend, token.id) or "")

        self._write(f"── {side.name}\n" * (len(self.serving.sides) > 1))
        self._write(chat.decode_response(prompt, []))  # The template may have opened the reasoning.
        new = await self.serving.pool.generate(prompt, self._sampling, show)
        self._write("\n")
        if cut := new.finish == "length":
            is_flag = len(new.ids) == self._sampling.max_tokens
            why = "raise --max-new-tokens" if is_flag else "the model's context is full"
            say(f"warning: the answer was cut after {len(new.ids):,} tokens; {why}")
        return reply_of(chat.decode_response(prompt, new.ids)), len(new.ids), cut

    def _write(self, text: str) -> None:
        if self._request.o == "table":
            print(show_controls(text), end="", flush=True)


def _interact(conversation: Conversation, runner: asyncio.Runner) -> None:
    with suppress(ImportError):
        import readline

        readline.parse_and_bind("set enable-bracketed-paste on")  # Pasted lines are one message.
    runner.run(conversation.serving.activate(conversation.serving.sides[0]))
    say("/clear starts a new conversation, Ctrl-C stops an answer, and Ctrl-D exits")
    with suppress(EOFError):
        while (text := input("> " * sys.stdout.isatty())).strip() not in ("/exit", "/quit"):
            try:
                if text.strip() == "/clear":
                    conversation.clear()
                elif text.strip():
                    runner.run(conversation.ask(text))
            except KeyboardInterrupt:
                runner.run(asyncio.sleep(0.1))  # Closes the stream, which stops the engine.
                say("\nstopped; this turn is not kept")
            except YetoError as error:
                if error.code != "E_DATA":
                    raise
                say(error.text().rstrip())
    say("")


def run(request: Request, scratch: Path) -> None:
    models, piped = Models(request, scratch), ""
    if not sys.stdin.isatty():
        piped = sys.stdin.buffer.read().decode("utf-8-sig", "surrogateescape").rstrip("\r\n")
        if not piped.strip():
            hint = "pipe a message into yeto chat, or run it in a terminal"
            raise YetoError("E_USAGE", "the input is empty", hint=hint)
    if (why := models.why_plain) and request.system is None:
        models.notes.append(f"{why}, so it continues each message as text")
    for note in models.notes:
        say(f"note: {note}")
    conversation = Conversation(models)
    with asyncio.Runner() as runner:
        try:
            if piped:
                runner.run(conversation.ask(piped))
            else:
                _interact(conversation, runner)
        finally:
            runner.run(conversation.serving.close())
