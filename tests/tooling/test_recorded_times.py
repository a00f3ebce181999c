# SPDX-License-Identifier: Apache-2.0
"""scripts/test_times.py charges a test for the processes that it starts."""

import csv
import subprocess
import sys
from pathlib import Path

import pytest
from shared.paths import ROOT

SUITE = """
import subprocess, sys

DAEMON = '''
import os, time
if os.fork() == 0:
    os.setsid()
    while time.process_time() < 0.3:
        pass
'''

def test_daemon():
    subprocess.check_output([sys.executable, "-c", DAEMON])

def test_failure():
    assert False
"""


def test_detached_processes_and_failed_tests_are_counted(tmp_path: Path) -> None:
    (tmp_path / "test_suite.py").write_text(SUITE)
    times = tmp_path / "times.tsv"
    plugins = "--disable-plugin-autoload", "-pxdist", "-pscripts.test_times"
    command = [sys.executable, "-m", "pytest", *plugins, "-n1", f"--times={times}", str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    daemon, failure, file = csv.DictReader(times.read_text().splitlines(), delimiter="\t")
    assert daemon["name"] == file["name"] + "::test_daemon"
    assert float(daemon["cpu_s"]) >= 0.25  # The daemon spins for that long on any machine.
    assert float(file["cpu_s"]) == pytest.approx(float(daemon["cpu_s"]) + float(failure["cpu_s"]))


def test_the_longest_and_unknown_files_run_first_and_the_table_is_updated(tmp_path):
    for name in "abc":
        (tmp_path / f"test_{name}.py").write_text(
            f"def test_it(): open('ran', 'a').write('{name}')"
        )
    table = tmp_path / "table.tsv"
    table.write_text("file\t1\t1\ttest_a.py\nfile\t9\t1\ttest_b.py\nfile\t5\t1\ttest_gone.py\n")
    command = [sys.executable, "-m", "pytest", "-p", "scripts.test_times", "--times=all.tsv"]
    env = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([*command, f"--file-times={table}"], cwd=tmp_path, env=env, check=True)
    assert (tmp_path / "ran").read_text() == "cba"
    names = [line.split("\t")[3] for line in table.read_text().splitlines()]
    assert names == ["name", "test_a.py", "test_b.py", "test_c.py"]
