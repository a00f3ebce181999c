# SPDX-License-Identifier: Apache-2.0
"""The roles of the columns in a table of images or clips."""

import re
from dataclasses import dataclass
from typing import Any

from yeto.bridge.dataset_config import MEDIA_NAME
from yeto.errors import YetoError
from yeto.learner.options import Options
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.tables import find_column

_MEDIA = ("file_name", "image", "video", "image_path", "video_path", "media_path", "path")
_CAPTION = ("text", "caption", "prompt")
_CONTROL = ("control_image", "control_path", "control_file_name", "conditioning_image")
_MORE_CONTROL = ("control_images", "edit_image", "kontext_images")
_MASK = ("mask", "mask_path", "mask_image", "mask_file_name")
_NUMBERED_CONTROL = re.compile(r"control_(?:path|image)_([0-9]{1,4})", re.IGNORECASE)
_MAY_MATTER = re.compile(r"caption|prompt|text|tags|instruction|weight|repeat|split|is_reg", re.I)


@dataclass(frozen=True)
class Columns:
    media: str | None
    caption: str | None
    controls: tuple[str, ...]
    mask: str | None


class ColumnFinder:
    """Raises YetoError for a --data-columns that is meant for text."""

    def __init__(self, options: Options, findings: Findings) -> None:
        self._options, self._findings = options, findings
        named = options.image_column, options.prompt_column, options.control_column
        self.known = [*_MEDIA, *_CAPTION, *_CONTROL, *_MORE_CONTROL, *_MASK, *filter(None, named)]
        self._by_names: dict[tuple[str, ...], Columns] = {}
        self._ignored = set()
        for word in options.recipe.get("data_columns", []):
            for pair in re.split(r",(?=[^,]*=)", word):
                field, _, column = map(str.strip, pair.partition("="))
                if field != "ignore":
                    what = f"--data-columns {pair} does not apply to diffusion models"
                    hint = "use ignore=COLUMN, --image-column, --prompt-column or --control-column"
                    raise YetoError("E_CONFLICT", what, hint=hint)
                self._ignored.add(column)

    def find(self, row: dict[str, Any]) -> Columns:
        if (names := tuple(row)) not in self._by_names:
            self._by_names[names] = self._find(row)
        return self._by_names[names]

    def _find(self, row: dict[str, Any]) -> Columns:
        options = self._options
        row = {name: cell for name, cell in row.items() if name not in self._ignored}
        media = find_column(row, options.image_column, _MEDIA)
        controls = [find_column(row, options.control_column, _CONTROL)]
        row.pop(media or "", None)
        if options.control_column is None:
            numbered = sorted((int(m[1]), m[0]) for m in map(_NUMBERED_CONTROL.fullmatch, row) if m)
            controls += [find_column(row, None, _MORE_CONTROL), *(name for _, name in numbered)]
        mask = find_column({name: 0 for name in row if name not in controls}, None, _MASK)
        caption = find_column(row, options.prompt_column, _CAPTION)
        return Columns(media, caption, tuple(filter(None, controls)), mask)

    def require(self, row: dict[str, Any], found: Columns, table: str) -> None:
        """Raises YetoError if the row has no image column, or none that a flag names."""
        columns = {"image": found.media, "prompt": found.caption, "control": found.controls}
        for flag, column in columns.items():
            named = getattr(self._options, f"{flag}_column")
            if not column and (named or flag == "image"):
                what = f"the table has no column {named or 'of images or clips'}"
                hint = f"name one of these with --{flag}-column: {', '.join(row)}"
                raise YetoError("E_DATA", what, table, hint)

    def report_unused(self, row: dict[str, Any], found: Columns, table: str) -> None:
        used = {found.media, found.caption, found.mask, *found.controls, *self._ignored}
        for name, cell in row.items():
            if name in used or cell in (None, ""):
                continue
            may_be_caption = found.caption is None and isinstance(cell, str)
            if may_be_caption or _MAY_MATTER.search(name) or _is_file(cell):
                hint = "use --prompt-column, --control-column, or --data-columns ignore=COLUMN"
                self._findings.warn(f"columns of {table} that are not used", [name], hint)
            else:
                self._findings.note(f"other columns of {table}, not used", [name])


def _is_file(cell: Any) -> bool:
    if isinstance(cell, list | dict):
        return any(map(_is_file, cell.values() if isinstance(cell, dict) else cell))
    if isinstance(cell, str):
        return "://" not in cell and bool(MEDIA_NAME.search(cell))
    return isinstance(cell, bytes)
