# SPDX-License-Identifier: Apache-2.0
"""A tiny vision model, and encoded rows with images for it."""

from dataclasses import dataclass
from functools import cache

import numpy as np

from shared.models.model_fixtures import FakeBin
from shared.models.vision_fixtures import picture, whole_processor
from yeto.text.processor import ImageProcessor

WIDE, OTHER, TALL = (20, 8, 0), (20, 8, 1), (12, 17, 2)  # Width, height and seed.
# The first two share their prompt. The third has the same ids, but another image.
EXAMPLES = [
    ([WIDE, "What?"], "a cat"),
    ([WIDE, "What?"], "two dogs"),
    ([OTHER, "What?"], "a cat"),
    (["Only text"], "yes"),
    ([WIDE, "What or", TALL, OTHER], "both"),
]
ANSWER_TOKENS = 4


@dataclass(frozen=True)
class Row(FakeBin):
    images: list
    whole: dict  # The inputs of the whole model.


@cache
def rows_of(folder):
    ours, theirs, rows = ImageProcessor(folder), whole_processor(folder), []
    for prompt, answer in EXAMPLES:
        content = [{"type": "text" if type(p) is str else "image", "text": p} for p in prompt]
        chat = [{"role": "user", "content": content}, {"role": "assistant", "content": answer}]
        text = theirs.tokenizer.apply_chat_template(chat, tokenize=False)
        shown = [part for part in prompt if type(part) is tuple]
        pictures = [[picture(*one) for one in shown]] if shown else None
        whole = dict(theirs(text=[text], images=pictures, return_tensors="pt"))
        ids = whole["input_ids"][0].numpy()
        places = np.arange(len(ids))
        weights = (places >= len(ids) - ANSWER_TOKENS).astype(np.float32)
        images = [ours.image(str(one), one[:2], lambda one=one: picture(*one)) for one in shown]
        rows.append(Row(ids, weights, places, np.array([0, len(ids)]), [images], whole))
    return rows
