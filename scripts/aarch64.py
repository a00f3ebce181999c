# SPDX-License-Identifier: Apache-2.0
"""Unpacks Debian's cross compiler, qemu and arm64 libraries into the user's cache.

    export YETO_CROSS_ROOT=$(python3 scripts/aarch64.py)

apt works on lists of its own here, so this needs no root and changes neither the system's packages
nor its architectures. The folder's tools/ has the commands that cmake/Aarch64Linux.cmake calls.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from setup_steps import SetupError, digest_of
from setup_system import APT_BUILD

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "yeto" / "aarch64"
HOST_PACKAGES = ["g++-aarch64-linux-gnu", "qemu-user-static"]
# Of what those depend on, the rest is what the machine's own g++ needs too.
CROSS_ONLY = re.compile("aarch64|-cross|qemu")
TARGET_PACKAGES = [
    *(name for name, _, _ in APT_BUILD if name.endswith("-dev")),
    "libgtest-dev", "libpython3-dev", "python3-minimal", "python3-numpy",
]  # fmt: skip


def output_of(command: list[str], folder: Path) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SetupError(f"{shlex.join(command)} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def download(folder: Path) -> list[Path]:
    """The packages with all that they depend on, as files in `folder`."""
    host = output_of(["dpkg", "--print-architecture"], folder).strip()
    (folder / "lists" / "partial").mkdir(parents=True)
    (folder / "status").touch()
    # The system's hooks would clean the system's cache.
    (folder / "apt.conf").write_text(f"""
        #clear APT::Update;
        Dir::State::Lists "{folder}/lists";
        Dir::State::status "{folder}/status";
        Dir::Cache "{folder}";
        Dir::Cache::pkgcache "pkgcache.bin";
        APT::Architectures {{ "{host}"; "arm64"; }};
        APT::Install-Recommends "false";
    """)
    apt = ["apt-get", "-c", str(folder / "apt.conf")]
    # A source that fails matters only if it has one of our packages, and then apt says so below.
    subprocess.run([*apt, "update"], capture_output=True, check=False)

    def needed(names: list[str]) -> list[str]:
        plan = output_of([*apt, "install", "--simulate", *names], folder)
        return re.findall(r"^Inst (\S+)", plan, re.MULTILINE)

    output_of([*apt, "download", *filter(CROSS_ONLY.search, needed(HOST_PACKAGES))], folder)
    apt += ["-o", "APT::Architecture=arm64"]
    output_of([*apt, "download", *needed(TARGET_PACKAGES)], folder)
    return sorted(folder.glob("*.deb"))


def keep_links_inside(root: Path) -> None:
    for link in root.rglob("*"):
        if link.is_symlink() and (target := link.readlink()).is_absolute():
            link.unlink()
            link.symlink_to(os.path.relpath(root / target.relative_to("/"), link.parent))


def write_tools(root: Path) -> None:
    def quoted(*patterns: str) -> str:
        return shlex.quote(":".join(str(path) for one in patterns for path in root.glob(one)))

    # No package was configured, so nothing links to BLAS and LAPACK.
    libraries = quoted("usr/lib/aarch64-linux-gnu/blas", "usr/lib/aarch64-linux-gnu/lapack")
    qemu = f"{quoted('usr/bin/qemu-aarch64-static')} -L {shlex.quote(str(root))}"
    commands = {"qemu": f"exec {qemu} -E LD_LIBRARY_PATH={libraries}"}
    commands["python"] = f"{commands['qemu']} {quoted('usr/bin/python3')}"
    for name in ("gcc", "g++", "ar", "ranlib", "strip"):
        program = quoted(f"usr/bin/aarch64-linux-gnu-{name}")
        commands[name] = f"LD_LIBRARY_PATH={quoted('usr/lib/x86_64-linux-gnu')} exec {program}"
    (root / "tools").mkdir()
    for name, command in commands.items():
        (root / "tools" / name).write_text(f'#!/bin/sh\n{command} "$@"\n')
        (root / "tools" / name).chmod(0o755)


def prepare() -> Path:
    """The folder with everything, which is made if it is not there. Raises SetupError."""
    root = CACHE / digest_of([*HOST_PACKAGES, *TARGET_PACKAGES])[:12]
    if (root / "complete").exists():
        return root
    if not shutil.which("apt-get"):
        raise SetupError("the build for aarch64 needs Debian's apt-get, which was not found")
    shutil.rmtree(root, ignore_errors=True)
    root.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as folder:
        for package in download(Path(folder)):
            output_of(["dpkg", "--extract", str(package), str(root)], root)
    keep_links_inside(root)
    write_tools(root)
    (root / "complete").touch()
    return root


if __name__ == "__main__":
    try:
        print(prepare())
    except SetupError as error:
        sys.exit(f"aarch64: {error}")
