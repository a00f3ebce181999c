# SPDX-License-Identifier: Apache-2.0
"""Which pictures kohya's sd-scripts trains in a folder that has subfolders like `20_sks dog`."""

import posixpath
import re
from collections.abc import Iterable
from pathlib import PurePosixPath

from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.side_files import REPEATS_FOLDER, is_regularization, normal

# Beside a REPEATS_FOLDER, `05_side` and `5` set repeats too.
_REPEATS = re.compile(r"0*([1-9]\d{0,2})(?:_(.*))?")
_NUMBERED = re.compile(r"0*[1-9]\d*(_.*)?")


class RepeatFolders:
    """`media` are the names of a source's pictures. A root is a folder that holds repeat folders,
    as kohya's train_data_dir does."""

    def __init__(self, media: Iterable[str] = ()) -> None:
        folders = map(PurePosixPath, set(map(posixpath.dirname, media)))
        self._roots = {one.parent for one in folders if REPEATS_FOLDER.fullmatch(one.name)}
        self._matches: dict[str, re.Match[str] | None] = {}  # By folder.
        self._has_training_root = not all(is_regularization(str(one)) for one in self._roots)

    def is_outermost_root(self, folder: str) -> bool:
        path = PurePosixPath(folder)
        return path in self._roots and self._roots.isdisjoint(path.parents)

    def match(self, name: str) -> re.Match[str] | None:
        """Groups 1 and 2 are the repeats and the caption that a picture's folder gives it."""
        if (text := posixpath.dirname(name)) not in self._matches:
            folder = PurePosixPath(text)
            pattern = _REPEATS if folder.parent in self._roots else REPEATS_FOLDER
            self._matches[text] = pattern.fullmatch(normal(folder.name))
        return self._matches[text]

    def is_skipped(self, name: str) -> bool:
        """Below a root, kohya reads only the files that lie directly in a repeat folder."""
        path = PurePosixPath(name)
        for root in reversed(path.parents):
            if root in self._roots:
                folders = path.parent.relative_to(root).parts
                if not (folders and is_regularization(folders[0])):  # kohya gets those separately.
                    return len(folders) != 1 or not _NUMBERED.fullmatch(folders[0])
        return False

    def report(self, name: str, findings: Findings) -> None:
        """Warns if kohya would not train this picture as often as Yeto does."""
        if self.match(name):
            return
        folder = PurePosixPath(name).parent
        hint = "a folder named like 5_dog is repeated 5 times; move unwanted pictures out of --data"
        if self._has_training_root and not is_regularization(str(folder)):
            findings.warn("folders without repeats, trained once", [str(folder)], hint)
        elif (number := _REPEATS.fullmatch(folder.name)) and number[2] and int(number[1]) > 1:
            what = "folders that kohya would repeat, trained once"
            findings.warn(what, [str(folder)], "remove the leading zeros, or the whole number")
