# SPDX-License-Identifier: Apache-2.0
"""Plays one episode against a scripted policy before a launch, and refuses what cannot work. The
agent runs as on an island: in a child process that has only the variables for agents."""

import asyncio
import re
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from yeto.errors import YetoError
from yeto.generation.serving_clock import ServingClock
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.process.outage import is_network_error
from yeto.rl.agents._agent_process import Trial, open_agent_process
from yeto.rl.agents.multi_turn import REFUSED
from yeto.rl.agents.scripted import ScriptedRecorder
from yeto.rl.ports import Generation, Sampling
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.samples import Episode

_TURNS_MAX = 6
_EPISODE_SECONDS = 45.0
_LOAD_SECONDS = 60.0
# An agent's error reaches us as text, also from the programs that it runs.
_NEEDS_ISLAND = re.compile(
    r"ImportError|ModuleNotFound|FileNotFound|PermissionError|not found|no such file|not installed"
    r"|status 12[67]\b|docker|podman|sandbox|cuda|\bGPU|Timeout|did not end within"
    r"|without a reply|does not answer as",
    re.IGNORECASE,
)
_DISLIKES_REPLY = re.compile(
    r"(Value|Key|Index|Attribute|Type|Assertion|Decode|Validation|Syntax|CalledProcess)Error"
    r"|Pars\w+(Error|Exception)|StopIteration|ModelBehavior|leaves no token|aborted sample"
)


@dataclass(frozen=True)
class _NoEngine:
    context: int

    async def generate(self, ids: Sequence[int], sampling: Sampling) -> Generation:
        raise AssertionError("ScriptedRecorder calls no engine")


def play_trial(options: Options, prompts: Prompts) -> list[str]:
    """Returns a line for the plan, or warns if the episode shows nothing for certain. Raises
    YetoError if the agent cannot work."""
    if options.rl_agent_address and options.rollout_remote:
        return _not_played("--rl-agent-address is an address of the islands")
    try:
        episode = asyncio.run(_play(options, prompts))
    except TimeoutError:
        return _not_played(f"it did not end within {_LOAD_SECONDS + _EPISODE_SECONDS:g} s")
    except YetoError as error:  # It cannot be loaded here, which `check_agent` has judged.
        return _not_played(error.what)
    if not episode.error:
        has_other_signal = options.reward_function or options.is_teacher_only
        if episode.reward is None and episode.finish == "stop" and not has_other_signal:
            what = "a trial episode ended without a reward, and there is no --reward-function"
            hint = 'return a number or {"reward": number}, also for a wrong reply'
            raise YetoError("E_CONFIG", what, prompts.at(0).place, hint)
        if "context_full" in episode.refusals:
            log.warning(
                "the trial episode ran out of tokens although its replies were short; raise "
                "--rollout-max-response-len or --seq-len"
            )
        replies = sum(len(sample.versions) for sample in episode.samples)
        longest = max(len(sample.ids) for sample in episode.samples)
        return [f"trial episode: scripted replies: {replies}; longest sequence: {longest} tokens"]
    hint = "fix the agent or environment; it must return a reward also for a wrong reply"
    if episode.error.startswith(REFUSED):
        hint = ""  # The refusal has its own.
    elif _NEEDS_ISLAND.search(episode.error) or is_network_error(episode.error):
        return _not_played(episode.error)
    elif episode.samples and _DISLIKES_REPLY.search(episode.error):
        log.warning(
            f"the agent failed on a scripted reply: {episode.error}; in training, such an episode "
            "is dropped, and not scored as wrong"
        )
        return []
    what = f"a trial episode against a scripted policy failed: {episode.error}"
    raise YetoError("E_CONFIG", what, prompts.at(0).place, hint)


def _not_played(why: str) -> list[str]:
    log.warning(f"no trial episode could be played on this machine: {why}")
    return []


async def _play(options: Options, prompts: Prompts) -> Episode:
    options = replace(
        options,
        rl_max_turns=min(options.rl_max_turns, _TURNS_MAX),
        rl_episode_timeout=min(options.rl_episode_timeout, _EPISODE_SECONDS),
    )
    engine = _NoEngine(min(options.seq_len, prompts.context or options.seq_len))
    sampling = Sampling(options.rollout_max_response_len, prompts.chat.stop_ids, seed=0)
    with tempfile.NamedTemporaryFile() as output:
        trial = Trial(ScriptedRecorder, Path(output.name))
        async with (
            asyncio.timeout(_LOAD_SECONDS + _EPISODE_SECONDS),
            open_agent_process(options, engine, ServingClock(), prompts.chat, trial) as agent,
        ):
            try:
                return await agent.run(prompts.at(0), sampling)
            except YetoError as error:  # Its process has ended.
                last_line = output.read().decode(errors="replace").strip().rpartition("\n")[2]
                return Episode([], "error", error=f"{error.what} {last_line[-300:]}".strip())
