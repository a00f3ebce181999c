# SPDX-License-Identifier: Apache-2.0
"""The images of a prompt, for engines and trainers. The buffer and releases store no image: every
island has the data, and finds them by the prompt's position."""

import base64
import io
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

from yeto.text.images import ImageReader, RowImage
from yeto.text.processor import ImageInput


@dataclass(frozen=True, eq=False)
class PromptImages:
    reader: ImageReader
    files: Sequence[RowImage]
    prompt_tokens: int  # With all tokens of the images.
    short_prompt: Sequence[int]  # With one marker for each image.
    # The samples of a group ask at once, and a `cached_property` would encode for each of them.
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _urls: list[str] = field(default_factory=list)

    @cached_property
    def inputs(self) -> tuple[ImageInput, ...]:
        return tuple(map(self.reader.input, self.files))

    @property
    def placeholders(self) -> set[int]:
        """Engines would take these ids for one more image, so a response ends at them."""
        return {self.reader.processor.marker_id, self.reader.processor.token_id}

    @property
    def data_urls(self) -> list[str]:
        with self._lock:
            self._urls[:] = self._urls or map(self._data_url, self.files)
            return self._urls

    def _data_url(self, file: RowImage) -> str:
        """The pixels that the trainer sees. Engines differ in what they do with a file's rotation,
        transparency and color profile."""
        from yeto.media.images import read_image

        image, png = self.reader.processor.scaled_down(read_image(file.data)), io.BytesIO()
        image.info.clear()
        image.save(png, "PNG", compress_level=1)
        return f"data:image/png;base64,{base64.b64encode(png.getvalue()).decode()}"

    def shortened(self, ids: Sequence[int]) -> list[int]:
        """A sequence that begins with the prompt, for an engine that expands markers itself."""
        return [*self.short_prompt, *ids[self.prompt_tokens :]]
