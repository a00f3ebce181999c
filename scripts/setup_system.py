# SPDX-License-Identifier: Apache-2.0
"""The system packages of the set-up. As a script it exits with 0 if those of a build are there."""

from __future__ import annotations

import functools
import os
import shutil
import subprocess
import sys
from pathlib import Path

from setup_steps import Reporter, SetupError, run

# Debian's name, the purpose, and a program that stands for the package if it is on PATH.
# `a|b` is the first of these that the distribution has.
Package = tuple[str, str, str | None]

APT_BUILD: list[Package] = [
    ("g++", "c++ compiler", None),
    ("g++-14|g++-13|g++-12|g++-15", "Ubuntu 22.04's g++ is too old", None),
    ("libasio-dev", "sockets", None),
    ("libssl-dev", "digests", None),
    ("nlohmann-json3-dev", "JSON", None),
    ("libfmt-dev", "text", None),
    ("libexpected-dev", "results", None),
    ("libxxhash-dev", "checksums", None),
    ("libeigen3-dev", "matrix products", None),
    ("zlib1g-dev", "packed rows", None),
    ("libzstd-dev", "packed rows", None),
    ("libpcre2-dev", "regular expressions", None),
    ("libyaml-cpp-dev", "config files", None),
    ("libjs-chart.js", "charts of the dashboard", None),
]
APT_CCACHE: list[Package] = [("ccache", "compiler cache", "ccache")]
APT_GTEST: list[Package] = [("libgtest-dev", "C++ tests", None)]
APT_TEST: list[Package] = [
    ("procps", "process tests", "ps"),
    ("openssl", "certificates of tests", "openssl"),
    ("openssh-server", "hosts of tests", "sshd"),
    ("rsync", "files for them", "rsync"),
    ("iproute2", "their network", "ip"),
    ("bubblewrap", "the code reward, and machines of the cloud lab", "bwrap"),
    ("chromium", "browser of the dashboard's tests", "chromium"),
    ("curl", "notices of spot machines", "curl"),
]
APT_CHECK: list[Package] = [
    ("clang-19|clang-20|clang", "compiler of the sanitized C++ tests", None),
    ("libclang-rt-19-dev|libclang-rt-20-dev|libclang-rt-dev", "its sanitizers", None),
    ("lld-19|lld-20|lld", "its linker", None),
    ("clang-tidy-22|clang-tidy-21|clang-tidy-19|clang-tidy", "static analysis", None),
    ("runsc", "gVisor, under which the code reward is tested", "runsc"),
]


def conda_toolchain() -> Path | None:
    """The conda environment of this Python, if it has a compiler, as environment.yml's does."""
    prefix = Path(sys.base_prefix)
    return prefix if (prefix / "conda-meta").is_dir() and (prefix / "bin/g++").exists() else None


def installed_packages() -> set[str]:
    query = subprocess.run(
        ["dpkg-query", "-W", "-f", "${Package} ${db:Status-Abbrev}\n"],
        capture_output=True, text=True, check=True,
    )  # fmt: skip
    pairs = (line.split() for line in query.stdout.splitlines())
    return {pair[0] for pair in pairs if len(pair) > 1 and pair[1].startswith("ii")}


def missing_packages(wanted: list[Package]) -> list[str]:
    """Entries (with their alternatives) that are neither installed nor on PATH."""
    have = installed_packages()
    missing = []
    for names, _, program in wanted:
        if program and shutil.which(program):
            continue
        if not any(name in have for name in names.split("|")):
            missing.append(names)
    return missing


def available_packages() -> set[str]:
    return set(subprocess.check_output(["apt-cache", "pkgnames"], text=True).split())


@functools.cache
def update_package_lists() -> None:
    run(["apt-get", "update", "-qq"], "apt-get update")


def system_packages(wanted: list[Package], say: Reporter, required: bool = True) -> None:
    """Installs what is missing, as root. The packages of a build are not `required`: CMake
    downloads libraries, and names a missing compiler."""
    if shutil.which("dpkg-query") is None:
        return
    missing = missing_packages(wanted)
    if not missing:
        say.ready("system packages")
        return
    first = " ".join(names.split("|")[0] for names in missing)
    if os.geteuid() != 0:
        if required:
            raise SetupError(
                f"these system packages are missing: {first}\n"
                f"  Install them with: sudo apt-get install {first}\n"
                "  Then run the same command again."
            )
        say.ready(f"system packages (without {first}; the build downloads missing libraries)")
        return
    say.doing(f"installing system packages: {first}")
    update_package_lists()
    available = available_packages()
    chosen = []
    for names in missing:
        known = [name for name in names.split("|") if name in available]
        if required and not known:
            raise SetupError(f"apt-get has no package {names}; install that program in another way")
        chosen += known[:1]
    command = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", *chosen]
    run(command, "apt-get install", dict(os.environ, DEBIAN_FRONTEND="noninteractive"))


if __name__ == "__main__":
    has_packages = shutil.which("dpkg-query") and not missing_packages(APT_BUILD)
    sys.exit(0 if conda_toolchain() or has_packages else 1)
