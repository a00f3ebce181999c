# SPDX-License-Identifier: Apache-2.0
"""A Mac must compile the wheel. scripts/check_macos.py checks that with a compiler; this is the
part that is cheap enough for every change."""

import re

from shared.paths import ROOT

LINUX_ONLY = re.compile(
    r"\b(pipe2|dup3|accept4|prctl|eventfd|signalfd|fdatasync|syncfs|renameat2|getrandom|sysinfo"
    r"|(posix_)?fallocate|posix_fadvise|sync_file_range|close_range|ppoll|sigtimedwait|execvpe|syscall"
    r"|(sched|epoll|inotify|pidfd|memfd|timerfd)_\w+|malloc_trim|mallopt)\("
    r"|\b(SOCK_(CLOEXEC|NONBLOCK)|O_(TMPFILE|PATH|DIRECT)|MADV_HUGEPAGE|MAP_POPULATE|POLLRDHUP"
    r"|TCP_(USER_TIMEOUT|KEEPIDLE|QUICKACK|INFO)|CLOCK_BOOTTIME|HOST_NAME_MAX|st_[amc]tim)\b"
    r'|"/(proc|sys)/(?!\$)|<(linux/|malloc\.h|endian\.h|sys/(vfs|statfs)\.h)'
    r"|::(sig(empty|fill|add|del)set|sigismember|hton[sl]|ntoh[sl])\("  # Macros on a Mac.
)


def linux_only(text):
    """The lines that use such a name outside a branch for Linux."""
    branches = []
    for line in text.splitlines():
        if line.startswith("#if"):
            branches.append(bool(re.match(r"#if(def | defined\()__linux__", line)))
        elif line.startswith("#el"):
            branches[-1] = False
        elif line.startswith("#endif"):
            branches.pop()
        elif not any(branches) and LINUX_ONLY.search(line.partition("//")[0]):
            yield line.strip()


def test_only_branches_for_linux_use_its_own_calls():
    files = [
        path
        for folder in ("src", "apps", "python/src")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".cc", ".h")
        and not path.stem.endswith(("_test", "_testing", "_fuzz", "_bench", "_linux"))
    ]
    assert len(files) > 100
    assert not [f"{path.name}: {line}" for path in files for line in linux_only(path.read_text())]


def test_the_other_branch_is_checked():
    text = (
        "#ifdef __linux__\npipe2(a);\n#else\nfdatasync(b);\n#endif\n::sigemptyset(&c); // prctl()"
    )
    assert list(linux_only(text)) == ["fdatasync(b);", "::sigemptyset(&c); // prctl()"]
