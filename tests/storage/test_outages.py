# SPDX-License-Identifier: Apache-2.0
"""Deadlines of folder stores, and how an outage is told from a failure that would repeat."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from yeto.bridge import folder
from yeto.bridge.stores import open_store
from yeto.errors import YetoError
from yeto.learner.process import outage
from yeto.rl.rollouts.outage import OutageGuard

REFUSED = "failed: ConnectionRefusedError: [Errno 111] Connection refused"


@pytest.fixture
def clock(monkeypatch):
    """Time passes only in pauses."""
    made = SimpleNamespace(now=1.0, monotonic=lambda: made.now)
    made.sleep = lambda seconds: setattr(made, "now", made.now + seconds)

    async def sleep(seconds):
        made.sleep(seconds)

    monkeypatch.setattr(outage, "time", made)
    monkeypatch.setattr("yeto.rl.rollouts.outage.asyncio", SimpleNamespace(sleep=sleep))
    monkeypatch.setenv(outage.VARIABLE, "1200")
    return made


def errors_after(judge, *groups, has_trained=False):
    """Those of the last group. `judge` gives an item's error."""

    async def call(items):
        return [SimpleNamespace(error=judge(item)) for item in items]

    guard = OutageGuard("the judge", call)
    results = [asyncio.run(guard.run(list(group), has_trained)) for group in groups]
    assert not guard.trouble
    return [one.error for one in results[-1]]


def test_only_transient_errors_are_retried_and_only_until_the_timeout(clock):
    def fail(code):
        raise YetoError(code, "no")

    for code, end in (("E_MODEL", 1), ("E_UNREACHABLE", 1201)):
        with pytest.raises(YetoError) as raised:
            outage.retrying(lambda code=code: fail(code))
        assert (raised.value.code, clock.now) == (code, pytest.approx(end))


def test_an_outage_that_begins_within_a_group_loses_no_response(clock):
    calls = []

    def judge(item):
        calls.append(item)
        return f"failed: request {len(calls)} is lost" * (len(calls) > 3 and clock.now < 900)

    assert errors_after(judge, "ab", "cd") == ["", ""] and len(calls) < 120


def test_an_outage_that_ends_within_the_first_group_after_a_restart_loses_no_response(clock):
    answers = iter(["away"] * 3)
    assert errors_after(lambda item: next(answers, ""), "ab", has_trained=True) == ["", ""]


def test_an_outage_that_ends_within_a_group_while_another_waits_loses_no_response(monkeypatch):
    monkeypatch.setenv(outage.VARIABLE, "1200")
    answers = iter(["", "away", "away", "away"])  # A good call, a failed one, its probe, and "c".

    async def call(items):
        return [SimpleNamespace(error=next(answers, "")) for _ in items]

    async def groups():
        guard = OutageGuard("the judge", call)
        return await asyncio.gather(*(guard.run(list(one), True) for one in ("a", "b", "cd")))

    assert not any(one.error for group in asyncio.run(groups()) for one in group)


def test_failures_of_single_responses_prompts_and_broken_functions_are_not_waited_for(clock):
    assert errors_after(lambda item: "bad" * (item == "x"), "ab", "ax") == ["", "bad"]
    assert errors_after(lambda item: REFUSED * (item == "x"), "ab", "xx") == [REFUSED] * 2
    assert errors_after(lambda item: "KeyError", "ab") == ["KeyError"] * 2
    once = {"a": ""}
    assert errors_after(lambda n: "bad" if n == "x" else once.pop(n, "gone"), "a", "x") == ["bad"]
    assert clock.now == 1


def test_a_judge_that_never_answered_is_given_up_long_before_one_that_has_worked(clock):
    assert errors_after(lambda item: REFUSED, "a") == [REFUSED] and 120 < clock.now < 152
    with pytest.raises(YetoError, match="unavailable for 1200 s") as raised:
        errors_after(lambda item: REFUSED, "a", has_trained=True)
    assert raised.value.exit_code == 69


def test_a_hung_write_to_a_folder_ends_and_never_takes_effect(tmp_path, monkeypatch):
    store = open_store(tmp_path / "store")
    store.put("k", b"old")
    os.mkfifo(tmp_path / "pipe")  # Opening it blocks, as on a hung mount.
    with monkeypatch.context() as patch:
        patch.setattr(folder, "SILENCE_SECONDS", 0.01)
        for call in (lambda: store.put("k", tmp_path / "pipe"), store.keys):
            with pytest.raises(YetoError, match="has not answered"):
                call()
    (tmp_path / "pipe").write_bytes(b"late")
    folder._hung[store.url].join()
    assert store.get("k", 9) == b"old" and os.listdir(store.url) == ["k"]
