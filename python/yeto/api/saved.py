# SPDX-License-Identifier: Apache-2.0
"""Files for what a caller has only in memory. They stay, because a resumed run may read them."""

import hashlib
import tempfile
from collections.abc import Callable
from pathlib import Path

from yeto import home
from yeto.errors import YetoError


def saved_folder(kind: str, write: Callable[[Path], None]) -> Path:
    """A folder in $YETO_HOME/`kind` with the files that `write` makes, named by their content."""
    root = Path(home(), kind)
    try:
        root.mkdir(mode=0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root) as scratch:
            write(Path(scratch))
            paths = sorted(Path(scratch).iterdir())
            digest = hashlib.sha256()
            for path in paths:
                with open(path, "rb") as file:
                    hashlib.file_digest(file, lambda: digest)
            folder = root / digest.hexdigest()[:16]
            folder.mkdir(exist_ok=True)
            for path in paths:
                if not (folder / path.name).exists():
                    path.replace(folder / path.name)
            return folder
    except OSError as error:
        raise YetoError("E_IO", f"cannot save the {kind}: {error}", str(root)) from error
