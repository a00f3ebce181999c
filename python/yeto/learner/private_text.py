# SPDX-License-Identifier: Apache-2.0
"""The digests that a result has in place of prompts and local paths. See
src/yeto/artifact/private_text.h."""

import os

from yeto import _core


def keep_text(text: str) -> str:
    """The digest, by which `kept_text` finds the text on the machine that launched the run."""
    return _core.keep_text(os.fsencode(text))


def kept_text(recorded: str | None) -> str | None:
    """None for a digest that this machine does not know. Any other text is returned as it is."""
    text = _core.kept_text(recorded) if recorded else None
    return None if text is None else os.fsdecode(text)


def kept_folder(digest: str | None) -> str | None:
    """None unless this machine knows the path, and the folder is still there."""
    path = kept_text(digest)
    return path if path and os.path.isdir(path) else None
