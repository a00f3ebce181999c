# SPDX-License-Identifier: Apache-2.0
"""The sandbox's seccomp filter.

It keeps a program to one process, so that the limits of a process are those of the whole sandbox.
Unlike RLIMIT_NPROC, this also holds for root.
"""

import errno
import os
import struct
import sys

_MACHINES = ("x86_64", "aarch64")  # Each pair below has a value for each.
_AUDIT_ARCH = (0xC000003E, 0xC00000B7)
_CLONE = (56, 220)
_DENIED = {
    # Further processes and namespaces.
    "fork": (57, None),
    "vfork": (58, None),
    "unshare": (272, 97),
    "setns": (308, 268),
    # Memory that RLIMIT_AS does not count.
    "memfd_create": (319, 279),
    "shmget": (29, 194),
    "semget": (64, 190),
    "msgget": (68, 186),
    "mq_open": (240, 180),
    "io_setup": (206, 0),
    "sendmsg": (46, 211),
    "sendmmsg": (307, 269),
    # Parts of the kernel that namespaces do not separate.
    "socket": (41, 198),
    "add_key": (248, 217),
    "request_key": (249, 218),
    "keyctl": (250, 219),
    "syslog": (103, 116),
    "sync": (162, 81),
    "syncfs": (306, 267),
    "bpf": (321, 280),
    "perf_event_open": (298, 241),
    "userfaultfd": (323, 282),
    # Ways to outlive the parent, or to use up the time limit very slowly.
    "prctl": (157, 167),
    "ptrace": (101, 117),
    "setpriority": (141, 140),
    "sched_setscheduler": (144, 119),
    "sched_setattr": (314, 274),
}
_DENIED_WITHOUT_NAMESPACES = {
    # Sockets, IPC objects and memory of other processes.
    "connect": (42, 203),
    "bind": (49, 200),
    "shmat": (30, 196),
    "shmctl": (31, 195),
    "semop": (65, 193),
    "semctl": (66, 191),
    "semtimedop": (220, 192),
    "msgsnd": (69, 189),
    "msgrcv": (70, 188),
    "msgctl": (71, 187),
    "mq_unlink": (241, 181),
    "process_vm_readv": (310, 270),
    "process_vm_writev": (311, 271),
    # Ways to change a shared file's count of links, or to mislead the count of its own files.
    "link": (86, None),
    "linkat": (265, 37),
    "symlink": (88, None),
    "symlinkat": (266, 36),
    "execve": (59, 221),
    "execveat": (322, 281),
}
_SOCKETPAIR, _IOCTL = (53, 199), (16, 29)
_SOCKET_TYPE, _SOCK_STREAM = 0xF, 1  # Other types can send to any address.
_IOCTL_TYPE, _NETWORK_IOCTL = 0xFF00, 0x8900
# Calls since Linux 5.1, such as clone3 and io_uring, seem absent, so libc uses older ones.
# The numbers of the x32 ABI are higher too.
_FIRST_ABSENT = 424
_CLONE_VFORK, _CLONE_THREAD = 0x4000, 0x10000

_LOAD, _IF_EQUAL, _IF_AT_LEAST, _IF_BIT, _RETURN = 0x20, 0x15, 0x35, 0x45, 0x06  # Classic BPF.
_AND = 0x54
_NUMBER, _ARCH, _FIRST_ARGUMENT, _SECOND_ARGUMENT = 0, 4, 16, 24  # Offsets in struct seccomp_data.
_ALLOW, _ERRNO = 0x7FFF0000, 0x50000


def compiled(has_namespaces: bool) -> bytes:
    """The program for this machine. Raises OSError if there is none."""
    if sys.platform != "linux" or os.uname().machine not in _MACHINES:
        raise OSError("it needs Linux on x86-64 or ARM64")
    column = _MACHINES.index(os.uname().machine)
    allow = _instruction(_RETURN, _ALLOW)
    deny = _instruction(_RETURN, _ERRNO | errno.EPERM)
    absent = _instruction(_RETURN, _ERRNO | errno.ENOSYS)

    program = _instruction(_LOAD, _ARCH)
    program += _instruction(_IF_EQUAL, _AUDIT_ARCH[column], skip_if_true=1) + deny
    program += _instruction(_LOAD, _NUMBER)
    program += _instruction(_IF_AT_LEAST, _FIRST_ABSENT, skip_if_false=1) + absent
    for numbers in (_DENIED if has_namespaces else _DENIED | _DENIED_WITHOUT_NAMESPACES).values():
        if (number := numbers[column]) is not None:
            program += _instruction(_IF_EQUAL, number, skip_if_false=1) + deny
    for numbers, mask, value, if_equal, otherwise in (
        (_SOCKETPAIR, _SOCKET_TYPE, _SOCK_STREAM, allow, deny),
        (_IOCTL, _IOCTL_TYPE, _NETWORK_IOCTL, deny, allow),
    ):
        program += _instruction(_IF_EQUAL, numbers[column], skip_if_false=5)
        program += _instruction(_LOAD, _SECOND_ARGUMENT) + _instruction(_AND, mask)
        program += _instruction(_IF_EQUAL, value, skip_if_false=1) + if_equal + otherwise
    program += _instruction(_IF_EQUAL, _CLONE[column], skip_if_true=1) + allow
    program += _instruction(_LOAD, _FIRST_ARGUMENT)
    program += _instruction(_IF_BIT, _CLONE_VFORK, skip_if_false=1) + deny
    program += _instruction(_IF_BIT, _CLONE_THREAD, skip_if_false=1) + allow
    return program + deny


def _instruction(code: int, value: int, skip_if_true: int = 0, skip_if_false: int = 0) -> bytes:
    return struct.pack("=HBBI", code, skip_if_true, skip_if_false, value)
