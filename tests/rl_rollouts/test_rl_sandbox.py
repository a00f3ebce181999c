# SPDX-License-Identifier: Apache-2.0
"""The sandbox for generated programs. Every program here would be harmless without it."""

import ast
import os
import site
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from shared.runs.cli_fakes import is_alive, until

from yeto.rl.rewards.isolation import mechanism, process
from yeto.rl.rewards.sandbox import Result, run_python

LOOPS = "for _ in range(10**9):\n    pass\n"
ROW = {"prompt": "Add.", "tests": "assert add(1, 2) == 3"}


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


@pytest.fixture(autouse=True, params=["bubblewrap", "chroot"])
def confinement(request, home, tmp_path, monkeypatch):
    name = request.param
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("YETO_HOME", str(home))
    monkeypatch.setattr(process, "_MECHANISMS", {name: process._MECHANISMS[name]})
    if name == "chroot":
        if os.geteuid() != 0:
            pytest.skip("chroot needs root")
        # Under gVisor, all packages of a developer would be copied into memory.
        monkeypatch.setattr(site, "getsitepackages", list)
        monkeypatch.setattr(sys, "path", [f"{one}/." for one in sys.path])
    return name


RECURSES = """import functools, sys
sys.setrecursionlimit(10**6)
depth = functools.cache(lambda n: n and 1 + depth(n - 1))
depth(10**5 if sys.version_info < (3, 12) else 100)"""  # Later ones have their own limit.
DELETED_FILES = """import tempfile, time
files = [tempfile.TemporaryFile() for _ in range(3)]
for file in files: file.write(bytes(25 << 20))
time.sleep(5)  # The files stay open until the monitor has counted them.
"""
THREADS = """import threading, time
for _ in range({}):
    threading.Thread(target=time.sleep, args=[{}]).start()"""


@pytest.mark.parametrize(
    ("program", "status", "error"),
    [
        ("bytes(2**30)", "failed", "MemoryError"),
        ("import os; os.fork()", "failed", "PermissionError"),
        ("import subprocess, sys; subprocess.run([sys.executable, '-V'])", "failed", "Permission"),
        ("import ctypes; ctypes.string_at(0)", "failed", ""),  # It dies by a signal.
        (RECURSES, "passed", ""),
        (THREADS.format(4, 0), "passed", ""),
        (THREADS.format(70, 30), "threads", ""),
        ("print('x' * (17 << 20))", "output", ""),
        ("open('a', 'w').write('x'); assert open('a').read() == 'x'", "passed", ""),
        ("for n in range(70): open(str(n), 'wb').write(bytes(2**20))", "files", ""),
        ("for n in range(5000): open(str(n), 'wb')", "files", ""),
        (DELETED_FILES, "files", ""),
    ],
)
def test_limits(program, status, error):
    result = run_python(program, seconds=60)
    assert result.status == status and error in result.stderr


def test_computing_and_sleeping_both_use_up_the_time():
    for program in (LOOPS, "import select; select.select([], [], [], 60)"):
        assert run_python(program, seconds=0.2).status == "time"


@pytest.mark.slow(reason="keeps a core busy")
def test_waiting_for_a_core_does_not_use_up_the_time():
    program = f"""import os, time
os.sched_setaffinity(0, [{min(os.sched_getaffinity(0))}])
end = time.process_time() + 0.4
while time.process_time() < end: pass"""
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda _: run_python(program, seconds=0.8).passed, range(8)))


def test_a_program_sees_no_files_variables_or_network_of_the_run(tmp_path, monkeypatch):
    canary = tmp_path / "canary"
    canary.write_text("secret")
    monkeypatch.setenv("CANARY", "secret")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        program = f"""import os, socket
print(os.path.exists({str(canary)!r}), os.path.exists({__file__!r}), "CANARY" in os.environ)
socket.create_connection({listener.getsockname()})"""
        outside = subprocess.check_output([sys.executable, "-c", program], text=True)
        inside = run_python(program)
    assert outside == "True True True\n"
    assert inside.stdout == "False False False\n" and "PermissionError" in inside.stderr


def attempts(*statements, before=""):
    """The statements that succeed in the sandbox."""
    program = f"""import ctypes, fcntl, os, resource, signal, socket
{before}
for statement in {statements!r}:
    try:
        exec(statement)
        print(statement)
    except (OSError, AssertionError):
        pass"""
    result = run_python(program)
    assert result.passed, result.stderr
    return result.stdout.splitlines()


def changes(path):
    return [
        f"open({path!r}, 'a')",
        f"os.truncate({path!r}, 0)",
        f"os.chmod({path!r}, 0o777)",
        f"os.chown({path!r}, os.getuid(), -1)",
        f"os.utime({path!r}, (0, 0))",
        f"os.setxattr({path!r}, 'user.note', b'1')",
        f"os.link({path!r}, 'link')",
        f"os.rename({path!r}, 'moved')",
        f"os.unlink({path!r})",
    ]


def test_a_file_that_anyone_may_change_is_out_of_reach(tmp_path):
    canary = tmp_path / "canary"
    canary.write_text("secret")
    canary.chmod(0o666)
    before = canary.stat()
    above = f"os.stat({'../' * 20 + str(canary)!r})"
    assert attempts(*changes(str(canary)), above, "os.chroot('.')", "os.setuid(0)", "1") == ["1"]
    assert canary.stat() == before


@pytest.mark.parametrize("mode", [0o644, 0o666, 0o600], ids=oct)
def test_packages_can_be_imported_but_not_changed(tmp_path, monkeypatch, mode):
    package = tmp_path / "required.py"
    package.write_text("VALUE = 7")
    package.chmod(mode)
    monkeypatch.setattr(mechanism, "active_overlay", lambda: tmp_path)
    imports = "import required, sqlite3, ssl; assert required.VALUE == 7"
    beside = f"open({str(tmp_path / 'new.py')!r}, 'w')"
    assert attempts(imports, beside, *changes(str(package))) == [imports]
    assert package.read_text() == "VALUE = 7" and package.stat().st_mode & 0o777 == mode


def test_other_processes_are_out_of_reach():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={"CANARY": "secret"}) as other:
        assert not attempts(
            f"open('/proc/{other.pid}/environ')",
            "os.listdir('/proc')",
            f"os.kill({other.pid}, signal.SIGTERM)",
            f"resource.prlimit({other.pid}, resource.RLIMIT_CORE, (0, 0))",
            f"assert ctypes.CDLL(None).ptrace(16, {other.pid}, 0, 0) == 0",
        )
        assert other.poll() is None


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM], ids=["stream", "dgram"])
@pytest.mark.parametrize(
    "address", ["socket", f"\0yeto-test-{os.getpid()}"], ids=["file", "abstract"]
)
def test_unix_sockets_are_out_of_reach(tmp_path, kind, address):
    with socket.socket(socket.AF_UNIX, kind) as listener:
        listener.bind(address)
        if kind == socket.SOCK_STREAM:
            listener.listen()
        name = address if address != "socket" else str(tmp_path / address)
        # An event loop needs a pair of sockets, which must stay allowed.
        own = "import asyncio; asyncio.run(asyncio.sleep(0))"
        assert attempts(
            f"socket.socket(socket.AF_UNIX, {kind:d}).connect({name!r})",
            f"socket.socketpair(type={kind:d})[0].connect({name!r})",
            f"socket.socketpair(type={kind:d})[0].sendto(b'1', {name!r})",
            own,
        ) == [own]


def test_two_sandboxes_share_nothing_and_leave_nothing():
    script = """import os
receive()
open("note", "w").close()
send(repr((os.getpid(), os.path.abspath("note"))).encode())
send(receive())"""
    with process.start(script, seconds=10) as first:
        pid, note = ast.literal_eval(first.ask(b"").decode())
        signals = f"assert os.getpid() != {pid}; os.kill({pid}, signal.SIGKILL)"
        assert not attempts(f"open({note!r})", signals)
        assert first.ask(b"alive") == b"alive"
    assert not attempts(f"open({note!r})")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_sandbox_ends_with_the_process_that_started_it():
    reader, writer = os.pipe()
    if (parent := os.fork()) == 0:
        try:
            with process.start("import signal; signal.pause()", seconds=10) as child:
                os.write(writer, b"%d" % child._confined.pid)
                os._exit(0)
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader) as pipe:
        pid = int(pipe.read())
    os.waitpid(parent, 0)
    until(lambda: not is_alive(pid), "the sandbox ends", 30)


def test_the_usual_devices_and_temporary_files_work():
    program = """import os, tempfile
print("lost", file=open(os.devnull, "w"))
with tempfile.TemporaryDirectory():
    print(open("/dev/stdin").read(), file=open("/dev/stdout", "w"), flush=True)"""
    assert run_python(program, stdin="1 2") == Result("passed", "1 2\n", "")


def test_a_script_answers_many_requests_with_new_streams_for_each():
    script = """import os
while True:
    request = receive()
    reopen_streams()
    os.write(1, os.read(0, 99).upper())
    os.close(0)
    send(request[::-1])"""
    with process.start(script, seconds=10) as child:
        for request, text in [(b"ab", "long input"), (b"", "x"), (bytes(3 << 20) + b"!", "")]:
            child.reset_streams(text)
            assert child.ask(request, seconds=5) == request[::-1]
            assert child.output() == (text.upper(), "")
        assert child.wait() == "failed" and "EOFError" in child.output()[1]


@pytest.mark.parametrize(
    ("script", "status"), [("pass", "passed"), ("1 / 0", "failed"), (LOOPS, "time")]
)
def test_a_script_that_reads_no_request_does_not_block_its_caller(script, status):
    with process.start(script, seconds=10) as child, pytest.raises(process.Ended) as raised:
        child.ask(bytes(1 << 20), seconds=0.2 if status == "time" else 10)
    assert raised.value.status == status
