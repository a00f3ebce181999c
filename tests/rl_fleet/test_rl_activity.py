# SPDX-License-Identifier: Apache-2.0
"""What counts as work of a rollout worker or trainer, and so keeps a run from being stalled."""

from yeto.learner.heartbeat import mute_progress, report_progress, watch_progress
from yeto.rl.rollouts.activity import Activity


def test_a_job_counts_until_its_limit():
    now = [100.0]
    activity = Activity(lambda: now[0])
    assert not activity.poll()
    with activity.job(60):
        now[0] += 59
        assert activity.poll()
        now[0] += 1
        assert not activity.poll()


def test_jobs_do_not_count_while_every_group_fails():
    activity = Activity(lambda: 1.0)
    with activity.job(60):
        for _ in range(3):
            activity.group_ended(rewarded=False)
        assert activity.poll(), "quick failures say nothing about a long episode beside them"
    with activity.job(60):
        assert not activity.poll()
    activity.group_ended(rewarded=True)
    assert activity.poll() and not activity.poll()
    with activity.job(60):
        assert activity.poll()


def test_a_retry_reports_no_progress_and_a_restart_does(tmp_path):
    with watch_progress(tmp_path, lambda: None):
        mute_progress(True)
        report_progress()
    assert not (tmp_path / "heartbeat").exists()
    with watch_progress(tmp_path, lambda: None):
        report_progress()
    assert (tmp_path / "heartbeat").exists()


def test_scoring_counts_for_one_limit_after_the_last_successful_call():
    now, scored = [100.0], [0.0]
    activity = Activity(lambda: now[0])
    with activity.job(60, lambda: scored[0]):
        scored[0], now[0] = 150, 209
        assert activity.poll()
        now[0] = 210
        assert not activity.poll()
