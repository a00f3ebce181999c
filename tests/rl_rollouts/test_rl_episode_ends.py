# SPDX-License-Identifier: Apache-2.0
"""How episodes end when clients time out, time runs out, engines sleep or environments hang."""

import asyncio
import ssl
import threading
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import anthropic
import openai
import pytest
from shared.combinations import slow_except
from shared.rl.rl_agent_fixtures import QUESTION, ScriptedEngine, agent_options, make_chat

from yeto.generation import serving_clock
from yeto.generation.journal import Journal
from yeto.generation.serving_clock import ServingClock
from yeto.learner.process import outage
from yeto.rl.agents import api_server, open_agent
from yeto.rl.ports import Generation, Sampling
from yeto.rl.rollouts.activity import Activity
from yeto.rl.rollouts.episode_guard import GAVE_UP_IN_PAUSE, EpisodeGuard
from yeto.rl.samples import Episode, Prompt, VersionSpan
from yeto.rl.user import user_code

END = "<|im_end|>"
LONG = "a long reply~and its end"  # The engine waits before the tilde.
BEGINNING = LONG.partition("~")[0]
APIS = ["chat", "completions", "responses", "messages"]
pytestmark = pytest.mark.filterwarnings("ignore:deprecated")  # The Completions API.
streams = pytest.mark.parametrize("stream", [False, True])


class ManualClock(ServingClock):
    """An episode's time is up when the test says so."""

    def __init__(self):
        super().__init__()
        self.expired = asyncio.Event()
        self.skipped = 0

    def now(self):
        return super().now() + self.skipped

    async def sleep(self, seconds):
        await self.expired.wait()


class WaitingEngine(ScriptedEngine):
    """Like the pool, it writes its tokens into the journal's call and continues them."""

    def __init__(self, chat, replies):
        super().__init__(chat, [reply + END for reply in replies])
        (self._tilde,) = chat.encode("~")
        self.clock = ManualClock()
        self.waits, self.released = threading.Event(), threading.Event()
        self.on_wait = lambda: None

    async def generate(self, ids, sampling):
        call = sampling.journal.begin_call(ids, sampling.max_tokens)
        rest = self._unfinished.pop((*ids, *call.ids), None) or self._replies.pop(0)
        try:
            while rest and len(call.ids) < sampling.max_tokens:
                if rest[0] == self._tilde:
                    self.on_wait()
                    self.waits.set()
                    await until(self.released)
                call.ids.append(rest.pop(0))
                call.logprobs.append(-1.0)
                call.versions[:] = [VersionSpan(0, len(call.ids), 0)]
        finally:
            self._unfinished[(*ids, *call.ids)] = rest
        return Generation(call.ids, call.logprobs, call.versions, "length" if rest else "stop")


async def until(event):
    while not event.is_set():
        await asyncio.sleep(0.005)  # Polls an event of another thread.


@pytest.fixture
def engine():
    return WaitingEngine(make_chat("qwen"), [LONG, "short"])


@pytest.fixture
def play(monkeypatch):
    """Runs one episode of an environment class, or of `agent(base_url)`."""
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    monkeypatch.setenv("ANTHROPIC_API_KEY", "unused")

    async def run(code, engine, journal=None, **options):
        is_class = isinstance(code, type)
        loaded = code if is_class else lambda url, prompt, metadata: code(url)
        monkeypatch.setattr(user_code, "load", lambda name: loaded)
        options["rl_env" if is_class else "custom_agent_function_path"] = "module:name"
        chat = make_chat("qwen")
        sampling = Sampling(200, chat.stop_ids, seed=1, journal=journal)
        async with open_agent(agent_options(**options), engine, chat) as agent:
            async with asyncio.timeout(120):
                return await agent.run(Prompt([], QUESTION, {}, "rows:1"), sampling)

    return lambda *arguments, **options: asyncio.run(run(*arguments, **options))


def trained(episode):
    return sorted(make_chat("qwen").decode(one.ids[one.loss_mask]) for one in episode.samples)


async def ask(url, api="chat", stream=False, messages=QUESTION, headers=None, **settings):
    """The text of a reply, through the vendor's client."""
    library = anthropic if api == "messages" else openai
    kind = anthropic.AsyncAnthropic if api == "messages" else openai.AsyncOpenAI
    http = library.DefaultAsyncHttpxClient(verify=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    common = {"model": "any", "stream": stream, "extra_headers": headers}
    async with kind(base_url=url, http_client=http, **settings) as client:
        if api == "chat":
            got = await client.chat.completions.create(messages=messages, **common)
            if stream:
                return "".join([one.choices[0].delta.content or "" async for one in got])
            return got.choices[0].message.content
        if api == "completions":
            got = await client.completions.create(prompt="Q:", **common)
            chunks = [one async for one in got] if stream else [got]
            return "".join(one.choices[0].text for one in chunks)
        if api == "responses":
            got = await client.responses.create(input=messages, **common)
            if stream:
                return "".join([one.delta async for one in got if one.type.endswith("text.delta")])
            return got.output_text
        got = await client.messages.create(messages=messages, max_tokens=99, **common)
        if stream:
            return "".join([one.delta.text async for one in got if "block_delta" in one.type])
        return got.content[0].text


async def time_out(engine, request):
    """A deadline for the whole request passes while the engine waits."""
    task = asyncio.create_task(request)
    await until(engine.waits)
    await asyncio.wait_for(task, 0)


@streams
@pytest.mark.parametrize("api", slow_except(APIS, "chat"))
def test_a_reply_outlasts_the_clients_read_timeout(play, engine, monkeypatch, api, stream):
    async def agent(url):
        return {"text": await ask(url, api, stream, timeout=2, max_retries=0)}

    monkeypatch.setattr(api_server, "_KEEP_ALIVE_SECONDS", 0.05)
    engine.on_wait = threading.Timer(2.3, engine.released.set).start
    episode = play(agent, engine)
    assert (episode.finish, episode.metadata, trained(episode)) == ("stop", {"text": LONG}, [LONG])


@streams
@pytest.mark.parametrize("api", APIS)
def test_a_retry_continues_the_same_reply(play, engine, api, stream):
    async def agent(url):
        with suppress(TimeoutError):
            await time_out(engine, ask(url, api, stream))
        engine.on_wait = engine.released.set
        return {"text": await ask(url, api, stream)}

    journal = Journal()
    episode = play(agent, engine, journal, rl_max_turns=1)
    assert (episode.finish, episode.metadata, trained(episode)) == ("stop", {"text": LONG}, [LONG])
    assert [len(call.ids) for call in journal.calls()] == ([8, 16, 1] if stream else [25])


@pytest.mark.parametrize("is_complete", [False, True])
def test_a_marked_retry_gets_the_reply_of_a_connection_that_stayed_open(play, engine, is_complete):
    async def agent(url):
        first = asyncio.create_task(ask(url, max_retries=0))
        await until(engine.waits)
        engine.on_wait = engine.released.set
        if is_complete:
            engine.released.set()
            await first
        text = await ask(url, headers={"x-stainless-retry-count": "1"})
        await asyncio.gather(first, return_exceptions=True)
        return {"text": text}

    episode = play(agent, engine, rl_max_turns=1)
    assert (episode.finish, episode.metadata, trained(episode)) == ("stop", {"text": LONG}, [LONG])


@streams
@pytest.mark.parametrize("total", [None, 0.5])
def test_a_client_that_gives_up_abandons_the_episode_with_its_tokens(play, engine, stream, total):
    async def agent(url):
        with suppress(TimeoutError if total else ()):
            await time_out(engine, ask(url, stream=stream))
        return total

    episode = play(agent, engine)
    assert (episode.finish, episode.error, episode.reward) == ("abandoned", "", total)
    assert episode.lacks_final_reward and trained(episode) == [episode.text] == [BEGINNING]


@streams
def test_a_reply_that_the_agent_leaves_behind_is_trained_too(play, engine, stream):
    async def agent(url):
        with suppress(TimeoutError):
            await time_out(engine, ask(url, stream=stream))
        await ask(url, messages=[{"role": "user", "content": "Be brief."}])

    episode = play(agent, engine)
    assert (episode.finish, episode.text, episode.lacks_final_reward) == ("stop", "short", False)
    assert trained(episode) == [BEGINNING, "short"]


@pytest.mark.parametrize(
    ("ending", "finish"),
    [
        (lambda: {"reward": 1, "reward_is_final": True}, "stop"),
        (lambda: {"reward": 1, "reward_is_final": "no"}, "error"),
        (lambda: 1 / 0, "error"),
    ],
)
def test_an_agent_may_leave_a_stream_for_its_own_reasons(play, engine, ending, finish):
    async def agent(url):
        async with aiohttp.ClientSession() as http:
            body = {"messages": QUESTION, "stream": True}
            async with http.post(f"{url}/chat/completions", json=body):
                await until(engine.waits)
                return ending()

    episode = play(agent, engine)
    assert (episode.finish, episode.lacks_final_reward) == (finish, False)


@pytest.mark.parametrize(
    ("is_final", "turns", "lacks"), [(None, 1, True), (True, 1, False), (False, 2, True)]
)
def test_an_agents_total_at_a_limit_is_not_its_final_reward(play, engine, is_final, turns, lacks):
    async def agent(url):
        with suppress(openai.BadRequestError):
            await ask(url)
            await ask(url)
        return {"reward": 0.5, "reward_is_final": is_final}

    engine.released.set()
    episode = play(agent, engine, rl_max_turns=turns)
    assert (episode.finish, episode.reward, episode.lacks_final_reward) == ("turns", 0.5, lacks)


@pytest.mark.parametrize("pause_is_over", [False, True])
def test_a_deadline_missed_over_a_pause_is_not_the_policys_fault(play, engine, pause_is_over):
    def pause():
        engine.clock.set_running(pause_is_over)
        engine.clock.skipped = -100 if pause_is_over else 0

    engine.on_wait = pause
    episode = play(lambda url: time_out(engine, ask(url)), engine)
    assert (episode.finish, episode.error) == ("error", GAVE_UP_IN_PAUSE)


class Endless:
    def reset(self): ...

    def step(self, text):
        return "more", 0.25, False, {"seen": text}


def test_an_episode_that_runs_out_of_time_keeps_its_tokens_and_step_rewards(play):
    engine = WaitingEngine(make_chat("qwen"), ["a", "b", LONG])
    engine.on_wait = engine.clock.expired.set
    episode = play(Endless, engine)
    assert (episode.finish, episode.error, episode.reward) == ("time", "", 0.5)
    assert episode.lacks_final_reward and episode.metadata == {"seen": "b"}
    assert trained(episode) == [f"ab{BEGINNING}"]


def test_an_agent_function_that_runs_out_of_time_keeps_its_tokens(play, engine):
    engine.on_wait = engine.clock.expired.set
    episode = play(ask, engine)
    assert (episode.finish, episode.error, trained(episode)) == ("time", "", [BEGINNING])


@pytest.mark.parametrize(("where", "finish"), [("step", "time"), ("close", "stop")])
def test_a_hang_is_in_doubt_unless_the_environment_has_finished(play, engine, where, finish):
    loops = []

    async def hang_in(method):
        if method == where:
            engine.clock.skipped = 60
            loops[0].call_soon_threadsafe(engine.clock.expired.set)
            await asyncio.Future()

    class Hangs(Endless):
        async def step(self, text):
            await hang_in("step")
            return "", 1, True

        async def close(self):
            await hang_in("close")

    engine.released.set()
    engine.on_wait = lambda: loops.append(asyncio.get_running_loop())
    episode = play(Hangs, engine)
    assert (episode.finish, bool(episode.error)) == (finish, where == "step")


def test_time_limits_stand_still_while_the_engines_are_paused(monkeypatch):
    now = [100.0]
    monkeypatch.setattr(serving_clock, "time", SimpleNamespace(monotonic=lambda: now[0]))

    async def main():
        clock, activity = ServingClock(), Activity(lambda: now[0])
        limit = asyncio.create_task(clock.sleep(0.01))  # This wait is what is tested.
        with activity.job(0.01, clock=clock.now):
            for running in (True, False, True):
                clock.set_running(running)
                now[0] += 0 if running else 600
                await asyncio.wait([limit], timeout=0.03)
                assert activity.poll() and not limit.done()
            now[0] += 1
            await limit
            assert not activity.poll()

    asyncio.run(main())


GOOD = Episode([], "stop", 1.0)
HUNG = Episode([], "time", 0.5, error="the episode did not end within 9 s")
LOST = Episode([], "error", error=HUNG.error)
PAUSED = Episode([], "error", error=GAVE_UP_IN_PAUSE)


@pytest.mark.parametrize(
    ("recover_seconds", "plays", "expected"),
    [
        (60, [[GOOD, GOOD], [HUNG]], [GOOD, replace(HUNG, error="")]),
        (0, [[GOOD, GOOD], [HUNG]], [GOOD, replace(HUNG, error="")]),
        (60, [[GOOD, HUNG, LOST], [HUNG, LOST, GOOD]], [GOOD, GOOD]),
        (0, [[GOOD, HUNG], [HUNG]], [GOOD, LOST]),
        (60, [[HUNG], [HUNG]], [LOST, LOST]),
        (0, [[GOOD], [PAUSED, PAUSED, GOOD]], [GOOD, GOOD]),
    ],
    ids=["action", "action-no-wait", "outage", "outage-no-wait", "never-worked", "pause"],
)
def test_the_guard_blames_only_what_the_policy_did(monkeypatch, recover_seconds, plays, expected):
    """`plays` has the result of each attempt at the two episodes."""
    monkeypatch.setenv(outage.VARIABLE, str(recover_seconds))
    monkeypatch.setattr(outage, "_FIRST_PAUSE_SECONDS", 0.001)
    left = [list(results) for results in plays]

    async def play_all(starts):
        return [left[start].pop(0) for start in starts]

    assert asyncio.run(EpisodeGuard(play_all).run([0, 1], has_trained=False)) == expected
    assert left == [[], []]
