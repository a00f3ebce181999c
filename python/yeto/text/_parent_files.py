# SPDX-License-Identifier: Apache-2.0
"""A model folder with the tokenizer, templates and image size of an adapter."""

import filecmp
import hashlib
import json
import os
import shutil
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from yeto import _core, home
from yeto.errors import YetoError
from yeto.text.chat_model import trained_prompt_format
from yeto.text.tokenizer import (
    CONFIGS,
    FILES,
    PROCESSOR_FILES,
    TEMPLATE_FOLDER,
    optional_json,
    tree_digest,
)

_IMAGE_SIZE_FLAGS = ("image_max_tokens", "image_max_pixels")
_MANIFEST = "yeto_manifest.json"


def with_parent_files(
    model: Path, parent: Path, flags: Mapping[str, Any], template_args: Iterable[str] = ()
) -> Path:
    """A cached folder that has the adapter's text files, and links to the model's other files; or
    `model` if the adapter changes nothing. `flags` is the run's recipe. Raises YetoError.

    A run's `template_args` (NAME=VALUE) become defaults here already. So it trains with the text
    that it delivers, and --resume-from finds the same digests.
    """
    text_files = (*FILES, TEMPLATE_FOLDER, *PROCESSOR_FILES, *CONFIGS)
    if not any((parent / name).exists() for name in text_files):
        return model
    manifest = optional_json(parent / _MANIFEST)
    recipe = manifest.get("recipe") or {}
    arguments = recipe.get("template_arg") or []
    arguments += sorted(template_args, key=lambda word: word.partition("=")[0])
    with cache_draft() as draft:
        try:
            _core.write_text_files(str(parent), str(model), str(draft), arguments)
        except _core.ArtifactError as error:
            what = "the adapter's tokenizer files cannot be read"
            hint = "repair them; a branch can use the model's with --base-tokenizer"
            raise YetoError("E_MODEL", what, str(error).strip(), hint) from error
        given = {name: str(flags[name]) for name in _IMAGE_SIZE_FLAGS if flags.get(name)}
        if given and given != {
            name: recipe[name] for name in _IMAGE_SIZE_FLAGS if recipe.get(name)
        }:
            for path in model.glob("*processor_config.json"):  # The flags can only lower a limit.
                shutil.copyfile(path, draft / path.name)
        names = [path.relative_to(draft).as_posix() for path in draft.rglob("*") if path.is_file()]
        equal, _, _ = filecmp.cmpfiles(draft, model, names, shallow=False)
        if len(equal) == len(names):
            return model
        # `chat_model` asks in which form these files were trained.
        sources = [{"prompt_format": trained_prompt_format(manifest)}]
        (draft / _MANIFEST).write_text(json.dumps({"data": sources}), encoding="utf-8")
        names.append(_MANIFEST)
        key = hashlib.sha256(tree_digest(draft, names).encode())
        for path in sorted(model.absolute().iterdir()):
            if path.name not in (*names, *FILES, TEMPLATE_FOLDER, "tekken.json"):
                (draft / path.name).symlink_to(path)
                key.update(os.fsencode(path))
        return keep_draft(draft, key.hexdigest())


def cache_root() -> Path:
    return Path(home(), "cache", "parents")


@contextmanager
def cache_draft() -> Iterator[Path]:
    """An empty folder that is removed unless `keep_draft` is called. Raises YetoError (E_IO)."""
    try:
        cache_root().mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache_root()) as temporary:
            draft = Path(temporary, "draft")
            draft.mkdir()
            yield draft
    except OSError as error:
        what = f"the adapter's files cannot be cached: {error.strerror}"
        hint = "free disk space, or set YETO_HOME to a writable folder"
        raise YetoError("E_IO", what, str(cache_root()), hint) from error


def keep_draft(draft: Path, key: str) -> Path:
    folder = cache_root() / key
    try:
        draft.rename(folder)
    except OSError:
        if not folder.is_dir():  # Otherwise an earlier call has made the same.
            raise
    return folder
