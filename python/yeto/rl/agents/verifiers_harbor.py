# SPDX-License-Identifier: Apache-2.0
"""Harbor's tasks in verifiers. Such a task names a folder with its tests and files, which only the
machine that listed the tasks has. So its row carries that folder as an archive."""

import base64
import gzip
import io
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

from yeto.errors import YetoError

FILES = "task_files"  # The column with the archive.
_ARCHIVE_BYTES_MAX = 20 << 20  # In Base64, it must fit the default of --max-row-bytes.


def require_package() -> None:
    if not find_spec("harbor"):
        hint = "install verifiers[harbor], and list that in --requirements"
        raise YetoError("E_CONFIG", "its tasks need the package harbor", hint=hint)


def pack(folder: Path) -> str:
    """The same files give the same text, so that rows that are exported again keep their digest."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
        return member.replace(mtime=0, uid=0, gid=0, uname="", gname="")

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", dereference=True) as archive:
        archive.add(folder, folder.name, filter=anonymous)
    packed = gzip.compress(buffer.getvalue(), mtime=0)
    if len(packed) > _ARCHIVE_BYTES_MAX:
        what = f"the files of the task {folder.name} exceed {_ARCHIVE_BYTES_MAX >> 20} MiB"
        hint = "move them into its image, or choose other tasks with taskset.tasks=[...]"
        raise YetoError("E_DATA", what, str(folder), hint)
    return base64.b64encode(packed).decode()


@contextmanager
def task_folder(named: str, files: str | None) -> Iterator[str]:
    """The folder of a task on this machine, for one episode. `named` is the row's `task_dir`."""
    if files is None:
        if not Path(named).is_dir():
            hint = "export the rows with python -m yeto.rl.agents.verifiers_env, which packs it"
            raise YetoError("E_DATA", f"this machine lacks the task's folder {named}", hint=hint)
        yield named
        return
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as root:
        with tarfile.open(fileobj=io.BytesIO(base64.b64decode(files))) as archive:
            archive.extractall(root, filter="data")
        yield str(Path(root, Path(named).name))
