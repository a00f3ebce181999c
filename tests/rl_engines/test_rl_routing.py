# SPDX-License-Identifier: Apache-2.0
"""A group's requests stay on one server, unless that is lost or overloaded."""

import asyncio
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace

import pytest
from shared.rl.fake_pool import TEN, fake, in_event_loop, until

from yeto.engines._routing import Router

assert fake  # A fixture.


def server_of(router, group, servers):
    with router.route(group, servers) as server:
        return server


def test_only_the_groups_of_a_lost_server_move():
    router = Router(batch_size=64, group_size=4)
    homes = ["".join(server_of(router, n, up) for n in range(6)) for up in ("abc", "ab", "abcd")]
    assert homes == ["abcabc", "abaabb", "abaabb"]
    assert server_of(router, "new", "abcd") == "d"


@pytest.mark.parametrize(("batch_size", "most"), [(8, 12), (256, 20)])
def test_groups_leave_a_server_that_is_full_or_far_busier(batch_size, most):
    router = Router(batch_size, group_size=4)
    for group in range(8):
        server_of(router, group, "a")
    with ExitStack() as requests:
        used = [requests.enter_context(router.route(n // 4, "abcd")) for n in range(32)]
    assert used[:8] == ["a"] * 8 and max(Counter(used).values()) <= most


def test_a_group_that_is_larger_than_a_batch_is_spread():
    router = Router(batch_size=2, group_size=8)
    with ExitStack() as requests:
        used = [requests.enter_context(router.route("group", "abcd")) for _ in range(8)]
    assert "".join(used) == "aabbccdd"


@in_event_loop
async def test_groups_keep_their_servers_across_sleeps_and_activations(fake):
    def turn(length):
        groups = [([n] * length, replace(TEN, group=str(n))) for n in range(6)]
        return asyncio.gather(*(engine.generate(*group) for group in groups * 2))

    async with fake.open("--device", "cuda", devices=range(3), shared=True) as engine:
        await engine.activate(fake.policy(1))
        await engine.until_serving()
        await turn(1)
        for version in (2, 3):
            await engine.sleep()
            assert not engine.clock.is_running
            waiting = turn(version)
            await engine.activate(fake.policy(version))
            assert engine.clock.is_running
            await waiting
    homes = {(call["ids"][0], call["pid"]) for call in fake.calls("generate")}
    assert list(Counter(pid for _, pid in homes).values()) == [2, 2, 2]


@in_event_loop
async def test_the_clock_stands_still_while_the_only_server_restarts(fake):
    async with fake.open() as engine:
        await engine.activate(fake.policy(1))
        fake.ask_for("crash-at-7")
        request = asyncio.create_task(engine.generate([0], TEN))
        await until(lambda: "restarting" in engine.note)
        assert not engine.clock.is_running
        await request
        assert engine.clock.is_running
