# SPDX-License-Identifier: Apache-2.0
"""The root folder of chroot.py: Python's library, installed packages, and the libraries they load.

A container cannot mount, so the files are hard links, or copies where that is impossible. All
sandboxes of a machine share the folder. It is made again when the packages change.
"""

import fcntl
import hashlib
import os
import re
import shutil
import stat
import subprocess
import sys
import threading
from contextlib import suppress
from functools import cache
from glob import glob
from pathlib import Path

import yeto
from yeto._file_lock import locked
from yeto.rl.rewards.isolation import mechanism

# What the manylinux standard lets a wheel expect of the system, apart from graphics.
_SYSTEM_LIBRARIES = """libm.so.6 libmvec.so.1 libdl.so.2 librt.so.1 libpthread.so.0 libutil.so.1
    libresolv.so.2 libnsl.so.1 libanl.so.1 libgcc_s.so.1 libstdc++.so.6 libatomic.so.1 libz.so.1
    libexpat.so.1""".split()
_SYSTEM_FILES = ("/etc/ld.so.cache", "/usr/share/zoneinfo")
_LEFT_OUT = ("site-packages", "dist-packages", "config-", "test")  # Of Python's library.
_making = threading.Lock()


def root() -> Path:
    """Raises OSError."""
    packages = tuple(filter(os.path.isdir, dict.fromkeys(mechanism.installed_packages())))
    with _making:
        return _held_root(Path(yeto.home(), "cache/sandbox"), packages)


def remove(path: Path) -> None:
    """Unlike shutil.rmtree, this copes with any depth of folders."""
    if os.path.lexists(path) and subprocess.run(["/bin/rm", "-rf", path]).returncode:
        raise OSError(f"{path} cannot be removed")


@cache
def _held_root(folder: Path, packages: tuple[str, ...]) -> Path:
    """This process holds a shared lock on it until it ends."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    tree = folder / f"root-{_fingerprint(packages)}"
    with locked(folder / "lock"):
        if not tree.exists():
            _remove_unused(folder)
            _fill(folder / "root-unfinished", packages)
            (folder / "root-unfinished").rename(tree)
        fcntl.flock(os.open(tree, os.O_RDONLY), fcntl.LOCK_SH)
    return tree


def _fingerprint(packages: tuple[str, ...]) -> str:
    python = os.path.realpath(sys.executable)
    paths = [python, *_SYSTEM_FILES]
    for folder in packages:
        paths += sorted(map(str, Path(folder).glob("*.*-info")))
    state: list[object] = [packages, os.__file__]
    for path in paths:
        with suppress(FileNotFoundError):
            state.append((path, os.stat(path).st_mtime_ns))
    return hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def _remove_unused(folder: Path) -> None:
    for tree in folder.glob("root-*"):
        descriptor = os.open(tree, os.O_RDONLY)
        try:
            with suppress(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                remove(tree)
        finally:
            os.close(descriptor)


def _fill(tree: Path, packages: tuple[str, ...]) -> None:
    library = Path(os.__file__).parent
    paths = [str(one) for one in library.iterdir() if not one.name.startswith(_LEFT_OUT)]
    paths += _shared_libraries(library / "lib-dynload")
    for path in dict.fromkeys([*paths, *_SYSTEM_FILES, *packages]):
        if os.path.exists(path):
            target = tree / os.path.abspath(path).lstrip("/")
            for parent in reversed(target.relative_to(tree).parents):
                _make_folder(str(tree / parent))
            _mirror(os.path.realpath(path), str(target))
    _make_folder(str(tree / "run"))
    (tree / "run").chmod(0o711)


def _shared_libraries(extensions: Path) -> list[str]:
    """Those that wheels and the modules in this folder may load, as the loader names them."""
    wanted = [*_SYSTEM_LIBRARIES, *(f"./{one.name}" for one in extensions.glob("*.so"))]
    # This is what ldd does, in one process for all. The loader ignores those that are absent.
    trace = {"LD_TRACE_LOADED_OBJECTS": "1", "LD_PRELOAD": " ".join(wanted)}
    listing = subprocess.run(
        [sys.executable, "-V"],
        capture_output=True,
        cwd=extensions if extensions.is_dir() else "/",
        env=mechanism.variables(home="/") | trace,
    )
    needed = re.findall(r"=> (/.*) \(0x", os.fsdecode(listing.stdout))
    # A Python of conda keeps the libraries of its packages in its own prefix.
    return needed + ([] if sys.base_prefix == "/usr" else glob(f"{sys.base_prefix}/lib/*.so*"))


def _make_folder(path: str) -> None:
    with suppress(FileExistsError):
        os.mkdir(path)
        os.chmod(path, 0o755)


def _mirror(source: str, target: str) -> None:
    """Anyone can read the result, and only its owner can change it."""
    with suppress(FileNotFoundError, FileExistsError):  # pip may be at work, and paths overlap.
        mode = os.lstat(source).st_mode
        if stat.S_ISDIR(mode):
            _make_folder(target)
            for name in os.listdir(source):
                _mirror(f"{source}/{name}", f"{target}/{name}")
        elif stat.S_ISLNK(mode):
            # An absolute link would lead later steps out of the tree.
            if not os.path.isabs(link := os.readlink(source)):
                os.symlink(link, target)
        elif stat.S_ISREG(mode) and not _has_linked(source, target, mode):
            with open(source, "rb") as original, open(target, "xb") as copy:
                shutil.copyfileobj(original, copy)
            shutil.copystat(source, target)
            os.chmod(target, 0o755)


def _has_linked(source: str, target: str, mode: int) -> bool:
    if mode & (stat.S_IROTH | stat.S_IWOTH) != stat.S_IROTH:
        return False
    try:
        os.link(source, target)
    except OSError:
        return False
    return True
