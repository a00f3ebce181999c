# SPDX-License-Identifier: Apache-2.0
"""Makes a learner treat its CPU as a shared GPU, and write to `turns` who takes and leaves it."""

import contextlib
import functools
import os
import sys


def note(options, *words):
    with open(f"{options.out_dir}/turns", "a") as journal:
        journal.write(" ".join(map(str, words)) + "\n")


def watch_trainer(kind, name, verb):
    method = getattr(kind, name)

    @functools.wraps(method)
    def watched(self, *arguments, **keywords):
        note(self._options, "takes", os.getpid(), name)
        result = method(self, *arguments, **keywords)
        note(self._options, verb, os.getpid(), name)
        return result

    setattr(kind, name, watched)


def install():
    from yeto.engines.hf import Hf
    from yeto.engines.launcher import Launcher
    from yeto.engines.settings import Settings
    from yeto.rl.rounds.sync import Sync
    from yeto.rl.trainers.native import NativeTrainer

    uses = "prepare forward forward_backward export state_dict load_state_dict weights_changed save"
    for name in uses.split():
        watch_trainer(NativeTrainer, name, "takes")
    watch_trainer(NativeTrainer, "free_memory", "leaves")
    watch_trainer(Sync, "finalize", "takes")
    start, post = Launcher.start, Hf._post

    @contextlib.asynccontextmanager
    async def watched_start(self, *arguments):
        note(self.settings.options, "takes", "engine", "start")
        try:
            async with start(self, *arguments) as address:
                yield address
        finally:
            note(self.settings.options, "leaves", "engine", "exit")

    async def watched_post(self, path, body=None):
        note(self.settings.options, "takes", "engine", (body or {}).get("model") or path)
        answer = await post(self, path, body)
        if path == "/sleep":
            note(self.settings.options, "leaves", "engine", path)
        return answer

    Launcher.start, Hf._post, Settings.sleeps = watched_start, watched_post, True


if "yeto.learner" in sys.orig_argv and not any(one.startswith("--check") for one in sys.orig_argv):
    install()
