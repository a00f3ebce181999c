# SPDX-License-Identifier: Apache-2.0
"""Checks on Linux that the C++ sources of the wheel compile for macOS 14 on Apple silicon.

    python scripts/check_macos.py [FOLDER...]

It needs `pip install ziglang`, which brings clang, libc++ and the headers of macOS. Nothing is
linked or run. Library headers are taken from the folders in $YETO_INCLUDE, then from the system.
"""

import os
import subprocess
import sys
import sysconfig
import tempfile
from collections import defaultdict
from pathlib import Path

import nanobind
import ziglang

ROOT = Path(__file__).resolve().parent.parent
ZIG = Path(ziglang.__file__).parent
LIBRARIES = "Eigen asio* fmt nlohmann openssl pcre2.h tl xxhash.h yaml-cpp zconf.h zlib.h zstd*.h"
NOT_BUILT = ("_test", "_fuzz", "_bench", "_linux", "_avx2")
# zig's libc++ is configured by macros. With availability annotations it is as strict as Apple's.
DEFINES = """
    _LIBCPP_ABI_VERSION=1 _LIBCPP_ABI_NAMESPACE=__1 _LIBCPP_HAS_THREADS _LIBCPP_HAS_MONOTONIC_CLOCK
    _LIBCPP_HAS_FILESYSTEM _LIBCPP_HAS_RANDOM_DEVICE _LIBCPP_HAS_LOCALIZATION _LIBCPP_HAS_UNICODE
    _LIBCPP_HAS_WIDE_CHARACTERS _LIBCPP_PSTL_BACKEND_SERIAL
    _LIBCPP_HAS_VENDOR_AVAILABILITY_ANNOTATIONS _LIBCPP_HARDENING_MODE=_LIBCPP_HARDENING_MODE_NONE
    _LIBCPP_ASSERTION_SEMANTIC_DEFAULT=_LIBCPP_ASSERTION_SEMANTIC_IGNORE
    ASIO_STANDALONE ASIO_SEPARATE_COMPILATION ASIO_HAS_CO_AWAIT ASIO_HAS_STD_COROUTINE
    ASIO_DISABLE_STD_ALIGNED_ALLOC XXH_INLINE_ALL YETO_NEON_LOOPS YETO_VERSION="0"
"""


def link_libraries(folder: Path) -> None:
    """Only these, because the other headers of the system are those of Linux."""
    system = [f"/usr/include/{sysconfig.get_config_var('MULTIARCH')}", "/usr/include"]
    system.append("/usr/include/eigen3")
    for place in [*filter(None, os.environ.get("YETO_INCLUDE", "").split(":")), *system]:
        for path in (path for name in LIBRARIES.split() for path in Path(place).glob(name)):
            for header in filter(Path.is_file, path.rglob("*")) if path.is_dir() else [path]:
                link = folder / header.relative_to(place)
                link.parent.mkdir(parents=True, exist_ok=True)
                if not link.exists():
                    link.symlink_to(header)


def main(folders: list[str]) -> int:
    units = defaultdict(list)  # As in the build, a module is one unit, and fmt is compiled alone.
    for source in sorted(path for folder in folders for path in (ROOT / folder).rglob("*.cc")):
        if not source.stem.endswith(NOT_BUILT):
            units[source if source.name == "format.cc" else source.parent].append(source)
    failed = 0
    with tempfile.TemporaryDirectory() as libraries:
        link_libraries(Path(libraries))
        subprocess.run(["cmake", "-P", ROOT / "cmake/FlagNames.cmake"], cwd=libraries, check=True)
        own = ("libcxx/include", "libcxxabi/include", "include", "libc/include/any-darwin-any")
        system = [*(ZIG / "lib" / name for name in own), libraries]
        system += [nanobind.include_dir(), sysconfig.get_path("include")]
        command = [str(ZIG / "zig"), "clang", "--target=arm64-apple-macos14", "-std=c++20"]
        command += ["-fsyntax-only", "-Werror=unguarded-availability-new", "-nostdinc", "-Isrc"]
        command += ["-Iinclude", f"-I{libraries}/generated", *(f"-isystem{one}" for one in system)]
        command += [*(f"-D{name}" for name in DEFINES.split()), "-xc++", "-"]
        for name, sources in units.items():
            text = "".join(f'#include "{source}"\n' for source in sources)
            done = subprocess.run(command, input=text, text=True, cwd=ROOT, check=False)
            print(name.relative_to(ROOT), "failed" if done.returncode else "ok", flush=True)
            failed += done.returncode != 0
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or ["src", "apps", "python/src"]))
