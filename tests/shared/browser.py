# SPDX-License-Identifier: Apache-2.0
"""Debian's Chromium under Playwright, in a network namespace that reaches no other machine."""

import os
import shlex
import shutil
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import sync_playwright

_IS_ROOT = os.geteuid() == 0
# A namespace without any network, for pages that must open offline.
OFFLINE = ("unshare", "-n" if _IS_ROOT else "-rn")


@contextmanager
def loopback_only():
    """A new namespace. Gives the command that runs a program in it."""
    command = [*OFFLINE, "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), "these tests need network namespaces"
        user = () if _IS_ROOT else ("-U", "--preserve-credentials")
        yield ("nsenter", "-t", str(holder.pid), "-n", *user)


@contextmanager
def chromium(enter=OFFLINE):
    """A browser. `enter` is the command that runs a program in its namespace."""
    program = shutil.which("chromium")
    assert program, "install Debian's package chromium, as scripts/setup test does"
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        wrapper = Path(folder) / "chromium"
        wrapper.write_text(f'#!/bin/sh\nexec {shlex.join([*enter, program])} "$@"\n')
        wrapper.chmod(0o755)
        browser = playwright.chromium.launch(
            executable_path=wrapper, args=["--disable-gpu"], timeout=240_000
        )
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def new_page(browser, **options):
    """A page that must end without an error or warning in its console."""
    page = browser.new_page(**{"viewport": {"width": 1360, "height": 860}} | options)
    page.set_default_timeout(120_000)
    problems = []
    page.on("pageerror", lambda error: problems.append(error.stack))
    page.on("console", lambda one: one.type in ("error", "warning") and problems.append(one.text))
    try:
        yield page
    finally:
        page.context.close()
        assert not problems, problems


@contextmanager
def dashboard_server(program, env, *words):
    """`yeto dashboard serve`. Gives its process, whose `url` is the address that it has printed."""
    command = [*program, "dashboard", "serve", *map(str, words)]
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as server:
        try:
            server.url = server.stdout.readline().strip()
            assert server.url.startswith("http://127.0.0.1:"), "the server has not started"
            yield server
        finally:
            server.terminate()
    assert server.returncode == 0
