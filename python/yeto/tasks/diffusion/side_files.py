# SPDX-License-Identifier: Apache-2.0
"""Tells by names which files belong to an image: its caption, loss mask and control images."""

import posixpath
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Mapping

from yeto.tasks.diffusion.media import CAPTION_SUFFIXES, TABLE_SUFFIXES
from yeto.tasks.diffusion.subsets import Subset

# kohya's REPEATS_NAME. Longer numbers and leading zeros are years and sort keys.
REPEATS_FOLDER = re.compile(r"([1-9]\d{0,2})_(.+)")
_REGULARIZATION_FOLDER = re.compile(
    r"(reg|regulari[sz]ation)([_ -](images?|imgs?|data))?|class_images"
)
_SIDE_FOLDER = re.compile(r"(mask)s?|(control)(s|_images|_?\d)?")
_LABEL = re.compile(r"(.*)-(mask|cond)label")  # OneTrainer's.
_NUMBERED = re.compile(r"(.*)_(\d{1,4})")  # musubi-tuner's, for several control images.
_NOT_MEDIA = (*CAPTION_SUFFIXES, *TABLE_SUFFIXES, ".json", ".toml", ".yaml", ".yml")


def normal(name: str) -> str:
    """macOS and Windows store accents in names in different ways."""
    return unicodedata.normalize("NFC", name)


def stem_of(name: str) -> str:
    return posixpath.splitext(normal(name))[0]


def is_regularization(folder: str) -> bool:
    return any(_REGULARIZATION_FOLDER.fullmatch(part) for part in folder.lower().split("/"))


def name_within(folder: str, name: str) -> str | None:
    if folder == ".":
        return None if name.startswith("../") else name
    relative = name.removeprefix(f"{folder}/")
    return None if relative == name or relative.startswith("../") else relative


class SideFiles:
    """Finds captions, masks and control images as kohya, musubi-tuner and OneTrainer do.

    `digests` has every file of a source by name. `media` are the files that are trained."""

    def __init__(self, digests: Mapping[str, str], subset: Subset) -> None:
        self._digests, self._subset = digests, subset
        self._suffixes = (subset.caption_suffix,) if subset.caption_suffix else CAPTION_SUFFIXES
        self._names = {normal(name): name for name in digests}
        self._folded = {normal(name).casefold(): name for name in digests}
        media = [name for name in digests if not name.lower().endswith(_NOT_MEDIA + self._suffixes)]
        self._stems = set(map(stem_of, media))
        # By role, the folder that holds the side folder, and the stem below the side folder.
        self._index: dict[tuple[str, str, str], list[str]] = defaultdict(list)
        keys = {name: key for name in media if (key := self._key(name))}
        plain = [name for name in media if name not in keys]
        leaves = {posixpath.basename(stem_of(name)).casefold() for name in plain if keys}
        for name, (role, above, stem) in keys.items():
            numbered = _NUMBERED.fullmatch(stem)
            if numbered and role == "control" and posixpath.basename(stem) not in leaves:
                stem = numbered[1]
            self._index[role, above, stem].append(name)
        pictures = self._captioned_masks(plain, keys) if keys else set()
        for names in self._index.values():
            names[:] = sorted(set(names) - pictures, key=self._order)
        self.media = [name for name in media if name not in keys or name in pictures]

    def caption(self, name: str) -> str | None:
        """NAME.txt, NAME.png.txt or NAME.txt.txt; in another letter case if no file owns it."""
        stem = stem_of(name)
        for suffix in self._suffixes:
            for wanted in (stem, normal(name), stem + suffix):
                found = self._names.get(wanted + suffix) or self._folded.get(
                    (wanted + suffix).casefold()
                )
                if found and (stem_of(found) == stem or stem_of(found) not in self._stems):
                    return found
        return None

    def images(self, role: str, name: str) -> list[str]:
        """The files with the role "mask" or "control" from the nearest folder that has any."""
        found = (self._index.get((role, *place)) for place in self._places(name))
        return next(filter(None, found), []) if self._index else []

    def _key(self, name: str) -> tuple[str, str, str] | None:
        subset, stem = self._subset, stem_of(name).casefold()
        if label := _LABEL.fullmatch(stem):
            return "mask" if label[2] == "mask" else "control", *posixpath.split(label[1])
        for role, folders in ("mask", subset.mask_folders), ("control", subset.control_folders):
            for folder in folders:
                if within := name_within(folder, name):
                    return role, "", stem_of(within).casefold()
        parts = [] if subset.folder or subset.table else stem.split("/")
        for at, part in enumerate(parts[:-1]):
            if side := _SIDE_FOLDER.fullmatch(part):
                return side[1] or side[2], "/".join(parts[:at]), "/".join(parts[at + 1 :])
        return None

    def _places(self, name: str) -> Iterator[tuple[str, str]]:
        """A side folder is added to an image's path, or replaces some of its folders. That of the
        subject's images does not serve regularization images with the same names."""
        parts = stem_of(name).casefold().split("/")
        for begin in reversed(range(len(parts))):
            for end in range(begin, len(parts)):
                if self._subset.folder or not is_regularization("/".join(parts[begin:end])):
                    yield "/".join(parts[:begin]), "/".join(parts[end:])

    def _order(self, name: str) -> tuple[list[bool], str, int, str]:
        outside = [not name_within(folder, name) for folder in self._subset.control_folders]
        numbered = _NUMBERED.fullmatch(stem_of(name))
        return outside, posixpath.dirname(name), int(numbered[2]) if numbered else -1, name

    def _captioned_masks(self, plain: list[str], keys: dict[str, tuple[str, str, str]]) -> set[str]:
        """Photos of masks: their folder has captions that are not copies of other images'."""
        others = {self._digests[found] for name in plain if (found := self.caption(name))}
        masks = [n for n, key in keys.items() if key[0] == "mask" and not self._subset.mask_folders]
        return {n for n in masks if (own := self.caption(n)) and self._digests[own] not in others}
