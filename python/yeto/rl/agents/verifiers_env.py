# SPDX-License-Identifier: Apache-2.0
"""The process of a verifiers environment. Run by hand, it prints the tasks as rows for --data:

    python -m yeto.rl.agents.verifiers_env MODULE:NAME [NAME=VALUE ...] > tasks.jsonl

With --serve it exchanges JSON lines with `verifiers_player`. It first sends `description` and
`needs_docker`, or `error`. A `url` with a `row` starts an episode, a `url` alone cancels it, and
each gets one result.
"""

import argparse
import asyncio
import json
import os
import socket
import sys
from contextlib import AsyncExitStack
from functools import partial
from itertools import islice
from typing import Any

from yeto.errors import YetoError
from yeto.learner.process.signals import unblock_term
from yeto.rl.agents._access import keep_tokens_out_of_logs
from yeto.rl.agents.env_arguments import parse_settings
from yeto.rl.agents.verifiers_adapters import Adapter, Json, load_adapter
from yeto.rl.samples import plain_value
from yeto.rl.user.user_code import describe_error

LINE_BYTES_MAX = 1 << 28


def _line(value: Json) -> bytes:
    return json.dumps(value, default=plain_value, skipkeys=True).encode() + b"\n"


def send(writer: asyncio.StreamWriter, message: Json) -> None:
    writer.write(_line(message))


def _failure(error: BaseException) -> Json:
    if isinstance(error, YetoError):
        return {"error": error.what, "hint": error.hint}
    return {"error": describe_error(error)}


async def _serve(adapter: Adapter, parent: socket.socket) -> None:
    keep_tokens_out_of_logs()
    reader, writer = await asyncio.open_connection(sock=parent, limit=LINE_BYTES_MAX)
    running: dict[str, asyncio.Task[Json]] = {}

    def report(url: str, task: asyncio.Task[Any]) -> None:
        del running[url]
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        send(writer, {"url": url, **(_failure(error) if error else task.result())})

    send(writer, {"description": adapter.description, "needs_docker": adapter.needs_docker})
    async with AsyncExitStack() as stack:
        has_started = False  # The check at launch must not start tool servers or sandboxes.
        async for line in reader:
            if not has_started:
                await stack.enter_async_context(adapter.serving())
                has_started = True
            match json.loads(line):
                case {"url": url, "row": row}:
                    running[url] = asyncio.create_task(adapter.run(url, row))
                    running[url].add_done_callback(partial(report, url))
                case {"url": url} if url in running:
                    running[url].cancel()
        for task in running.values():
            if not task.cancelling():
                task.cancel()
        await asyncio.gather(*running.values(), return_exceptions=True)
    writer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description="Prints the tasks of a verifiers environment.")
    parser.add_argument("name", metavar="MODULE:NAME", help="as for --rl-env")
    parser.add_argument("settings", nargs="*", metavar="NAME=VALUE", help="as for --rl-env-arg")
    parser.add_argument("--rows", type=int, metavar="N", help="print only the first N tasks")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    given = parser.parse_intermixed_args()
    unblock_term()
    output = open(os.dup(given.serve or 1), "wb")
    os.dup2(2, 1)  # What the environment prints must not mix with rows, or with the parent's JSON.
    with output:
        try:
            adapter = load_adapter(given.name, parse_settings(given.settings))
            if not given.serve:
                if adapter.is_endless and given.rows is None:
                    raise YetoError("E_USAGE", "the taskset is endless", hint="pass --rows N")
                output.writelines(map(_line, islice(adapter.rows(), given.rows)))
                return
        except Exception as error:  # The environment may raise anything.
            if not given.serve:
                sys.exit("; ".join(filter(None, _failure(error).values())))
            output.write(_line(_failure(error)))
            return
    os.set_inheritable(given.serve, False)
    asyncio.run(_serve(adapter, socket.socket(fileno=given.serve)))


if __name__ == "__main__":
    main()
