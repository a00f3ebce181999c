# SPDX-License-Identifier: Apache-2.0
"""Goal: `yeto join` survives outages, crashes and proxies, and loses no work when it leaves.

Method: real processes. The run and the machine that joins it have a network namespace each.
"""

import os
import signal
import sys
import time
from pathlib import Path

import pytest
from shared.paths import SHARED
from shared.runs.cli_fakes import LIMIT_S, is_alive, until
from shared.runs.islands import RunOf
from shared.runs.lab import ENDLESS, Lab, lab, processes_with

assert lab  # a fixture

PASSWORD = "s3cr3t"
PROXY = f"HTTPS_PROXY=http://me:{PASSWORD}%2F@10.8.0.1:3128"


def open_run(lab: Lab, *flags: str, port: int = 4000) -> RunOf:
    address = f"--syncer-public-addr=10.7.0.1:{port}"
    run = lab.launch("open", 1, *ENDLESS, "--external-learners=1", address, *flags)
    (lab.folder / "ticket").write_text(lab("join", "open", "--issue").stdout)
    lab.add_machine("box1")
    return run


class Join:
    """One `yeto join` on box1."""

    def __init__(self, lab: Lab, *variables: str, workdir: str = "guest") -> None:
        self.workdir = lab.folder / workdir
        self._output = lab.folder / f"join-{len(list(lab.folder.glob('join-*')))}.txt"
        self._output.touch()
        self.process = lab.spawn(
            "box1", "sh", "-c", 'exec "$@" 2>"$0"', str(self._output), "env", *variables,
            lab.native, "join", f"@{lab.folder}/ticket", "--gpu=1xcpu", f"--workdir={self.workdir}",
        )  # fmt: skip

    @property
    def said(self) -> str:
        return self._output.read_text()

    def wait_for(self, text: str, times: int = 1) -> None:
        until(lambda: self.process.poll() is not None or self.said.count(text) >= times, text)
        assert self.said.count(text) >= times, self.said

    def expect_exit(self, code: int) -> None:
        assert self.process.wait(LIMIT_S) == code, self.said

    def press_ctrl_c(self) -> None:
        self.process.send_signal(signal.SIGINT)

    def learner(self) -> int:
        (folder,) = self.workdir.resolve().iterdir()
        return min(processes_with(f"YETO_JOINED={folder}"), key=lambda pid: os.getpgid(pid) != pid)


def wait_for_state(run: RunOf, state: str) -> None:
    run.until(lambda: run.island(1)["state"] == state, f"island 1 is {state}")


def merges_of_guest(run: RunOf) -> int:
    return sum(1 in row["responded"] for row in run.tape("round") if row["committed"])


def wait_for_merge(run: RunOf) -> None:
    before = merges_of_guest(run)
    run.until(lambda: merges_of_guest(run) > before, "a merge with the joined machine")


def put_behind_proxy(lab: Lab) -> None:
    """box1 then has no route to the run."""
    lab.shell("box1", "ip addr flush dev eth0; ip addr add 10.8.0.2/24 dev eth0")
    lab.shell("hub", "ip addr add 10.8.0.1/24 dev lan")
    script = str(SHARED / "runs" / "connect_proxy.py")
    arguments = ("10.8.0.1", "3128", f"me:{PASSWORD}/", str(lab.folder))
    lab.spawn("hub", sys.executable, "-I", script, *arguments)
    until((lab.folder / "targets").exists, "the proxy")


def break_link_in_large_download(lab: Lab) -> Path:
    """Adds a file of three messages to the model, after whose first the proxy fails."""
    large = lab.model / "large.py"
    large.write_text(f"# {os.urandom(5 << 20).hex()}\n")
    (lab.folder / "outage").write_text(f"{lab.folder}/guest/*/inputs{large}")
    return large


def test_a_machine_restarts_its_learner_pushes_before_it_leaves_and_returns(lab: Lab) -> None:
    run = open_run(lab, "--sync-interval-steps=60")
    first = Join(lab)
    first.wait_for("starts training")
    os.kill(first.learner(), signal.SIGKILL)
    first.wait_for("the learner was killed by signal 9; restarting it")
    first.wait_for("starts training", times=2)
    wait_for_merge(run)
    run.until(lambda: run.island(1)["restarts"] == 1, "the restart in the status")
    wait_for_state(run, "RUNNING")

    before = len(run.tape("data"))
    first.press_ctrl_c()
    first.expect_exit(0)
    assert "the last steps were pushed" in first.said and "repeat this command" in first.said
    assert "nanobind: leaked" not in first.said
    wait_for_state(run, "LEFT")
    rows = {row["what"] for row in run.tape("data")[before:] if row["seat"] == 1}
    assert "complete" in rows and "lost" not in rows

    other_machine = Join(lab, workdir="other")
    other_machine.expect_exit(77)
    assert "already been used" in other_machine.said and not any(other_machine.workdir.iterdir())

    (weights,) = first.workdir.glob("*/inputs/**/model.safetensors")
    downloaded_at = weights.stat().st_mtime_ns
    second = Join(lab)
    second.wait_for("starts training")
    wait_for_merge(run)
    assert weights.stat().st_mtime_ns == downloaded_at
    run.until(lambda: '"resume"' in (run.folder / "islands/1/metrics.jsonl").read_text(), "resume")
    assert lab("stop-run", "open").returncode == 0
    run.expect_end("STOPPED")
    second.expect_exit(0)
    assert not any(second.workdir.iterdir())
    assert "another island evaluates and saves the final weights" in second.said
    assert not (run.folder / "islands/1/adapter").exists()


def test_a_machine_behind_a_proxy_continues_its_download_and_trains_on_port_443(lab: Lab) -> None:
    large = break_link_in_large_download(lab)
    run = open_run(lab, port=443)
    put_behind_proxy(lab)
    first = Join(lab, PROXY)
    first.wait_for("waiting for the relay")
    first.press_ctrl_c()
    first.expect_exit(0)
    (part,) = first.workdir.glob(f"*/inputs{large}")
    assert 0 < part.stat().st_size < large.stat().st_size
    config = part.with_name("config.json")
    config.write_text(config.read_text().replace("llama", "lemur"))
    part.with_name("stale.json").touch()

    (lab.folder / "outage").unlink()
    second = Join(lab, PROXY)
    second.wait_for("large.py: continuing the download")
    second.wait_for("starts training")
    wait_for_merge(run)
    assert part.read_bytes() == large.read_bytes() and not part.with_name("stale.json").exists()
    assert config.read_bytes() == (lab.model / "config.json").read_bytes()
    assert set((lab.folder / "targets").read_text().split()) == {"10.7.0.1:443"}
    arguments = [Path(f"/proc/{pid}/cmdline") for pid in (second.process.pid, second.learner())]
    shown = [first.said, second.said, lab("logs", "open", "--stream=all").stdout]
    assert not any(PASSWORD in text for text in [*shown, *map(Path.read_text, arguments)])


@pytest.mark.slow(reason="waits longer than a machine that has not enrolled")
def test_a_download_outlasts_an_outage(lab: Lab) -> None:
    break_link_in_large_download(lab)
    run = open_run(lab)
    put_behind_proxy(lab)
    join = Join(lab, PROXY)
    join.wait_for("waiting for the relay")
    wait_for_state(run, "LOST")
    time.sleep(2)  # The outage.
    (lab.folder / "outage").unlink()
    join.wait_for("starts training")
    wait_for_state(run, "RUNNING")


@pytest.mark.slow(reason="waits for the relay in vain")
def test_errors_name_the_proxy_but_not_its_password(lab: Lab) -> None:
    open_run(lab)
    put_behind_proxy(lab)
    cases = [
        (Join(lab, PROXY.replace("me:", "you:"), workdir="a"), 77, "HTTP 407"),
        (Join(lab, PROXY.replace("3128", "3129"), workdir="b"), 69, "the proxy 10.8.0.1:3129"),
        (Join(lab, PROXY.replace("http:", "socks5:"), workdir="c"), 65, "SOCKS"),
        (Join(lab, PROXY, "NO_PROXY=10.7.0.0/16", workdir="d"), 69, "Network is unreachable"),
    ]
    for join, code, why in cases:
        join.expect_exit(code)
        assert why in join.said and PASSWORD not in join.said


@pytest.mark.slow(reason="waits for the relay in vain")
def test_a_path_that_drops_large_packets_is_named_and_its_hint_works(lab: Lab) -> None:
    run = open_run(lab)
    lab.shell("hub", "ip link set box1 mtu 1280; ip link set lan mtu 1500 gso_max_segs 1")
    lab.shell("box1", "ip link set eth0 gso_max_segs 1")
    join = Join(lab)
    join.expect_exit(69)
    assert "drops large packets" in join.said and "mtu 1280" in join.said
    lab.shell("box1", "ip link set dev eth0 mtu 1280")
    Join(lab).wait_for("starts training")
    wait_for_merge(run)


@pytest.mark.slow(reason="a variant of leaving and returning")
def test_a_killed_command_returns_and_a_second_ctrl_c_does_not_wait(lab: Lab) -> None:
    run = open_run(lab, "--sync-interval-steps=100000")
    first = Join(lab)
    first.wait_for("starts training")
    orphan = first.learner()
    first.process.kill()
    first.process.wait()
    second = Join(lab)
    second.wait_for("starts training")
    assert not is_alive(orphan)
    second.wait_for(" targets/s ")  # It has steps to push.
    second.press_ctrl_c()
    second.wait_for("press Ctrl-C again")
    second.press_ctrl_c()
    second.expect_exit(0)
    assert "were pushed" not in second.said
    wait_for_state(run, "LEFT")
    assert [row["seat"] for row in run.tape("leave")] == [1]


@pytest.mark.slow(reason="a variant of leaving")
def test_sigterm_pushes_and_a_failed_last_push_is_reported(lab: Lab) -> None:
    run = open_run(lab, "--sync-interval-steps=60")
    for signals_learner_too in False, True:  # A service manager signals all processes.
        join = Join(lab)
        join.wait_for("starts training")
        wait_for_merge(run)
        if signals_learner_too:
            os.kill(join.learner(), signal.SIGTERM)
        join.process.terminate()
        join.expect_exit(0)
        assert "the last steps were pushed" in join.said
        wait_for_state(run, "LEFT")
    assert "lost" not in {row["what"] for row in run.tape("data")}

    cut_off = Join(lab)
    cut_off.wait_for("starts training")
    wait_for_merge(run)
    lab.shell("box1", "ip link set eth0 down")
    wait_for_state(run, "LOST")
    cut_off.press_ctrl_c()
    cut_off.expect_exit(0)
    assert "the last steps were not pushed: there is no connection" in cut_off.said


NAN_ON_ONE_MACHINE = """
import os
import numpy as np
from numpy_backend import NumpyTrainer

class TRAINER(NumpyTrainer):
    steps = 0

    def step(self, batch, lr):
        self.steps += 1
        if "BROKEN" in os.environ and self.steps > 5:
            self.scale = np.nan
        return super().step(batch, lr)
"""


@pytest.mark.slow(reason="a variant of failing")
def test_nan_on_one_machine_is_blamed_on_it_and_not_on_its_rows(lab: Lab) -> None:
    (lab.folder / "faulty.py").write_text(NAN_ON_ONE_MACHINE)
    lab.env["PYTHONPATH"] += f":{lab.folder}"
    lab.backend = ("--island-backend=faulty",)
    run = open_run(lab)
    broken = Join(lab, "BROKEN=1")
    broken.expect_exit(80)
    assert "this machine is the likely cause" in broken.said
    wait_for_state(run, "FAILED")
    assert lab("stop-run", "open").returncode == 0
    run.expect_end("STOPPED")
    problems = {problem["code"]: problem for problem in run.status()["problems"]}
    assert "non_finite_rows" not in problems
    assert problems["non_finite"]["island"] == 1
    assert "its machine is the likely cause" in problems["non_finite"]["message"]


@pytest.mark.slow(reason="a variant of restarting")
def test_a_learner_that_keeps_failing_is_given_up_and_the_status_says_why(lab: Lab) -> None:
    run = open_run(lab, "--max-recoveries=1")
    join = Join(lab)
    for times in (1, 2):
        join.wait_for("starts training", times)
        os.kill(join.learner(), signal.SIGKILL)
    join.expect_exit(128 + signal.SIGKILL)
    assert "limit of 1 restarts per hour" in join.said
    wait_for_state(run, "FAILED")
    (problem,) = [one for one in run.status()["problems"] if one["island"] == 1]
    assert problem["code"] == "island_failed" and "killed by signal 9" in problem["message"]
