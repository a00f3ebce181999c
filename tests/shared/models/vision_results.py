# SPDX-License-Identifier: Apache-2.0
"""Files of rows with images, and the loss that Transformers computes on them."""

import json

import pytest
import torch

from shared.models.vision_fixtures import picture, whole_processor

PICTURES = [picture(20, 8), picture(12, 17, 1)]


def chat(images):
    question = [{"type": "image"}] * images + [{"type": "text", "text": "What?"}]
    return [{"role": "user", "content": question}, {"role": "assistant", "content": "zzz"}]


def write_rows(path, rows):
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


@torch.no_grad()
def heldout_loss(model, folder):
    processor = whole_processor(folder)
    text = processor.tokenizer.apply_chat_template(chat(2), tokenize=False).rstrip()
    inputs = processor(text=[text], images=[PICTURES], return_tensors="pt")
    logits = model(**inputs).logits[0, -5:-1]
    return float(torch.nn.functional.cross_entropy(logits, inputs["input_ids"][0, -4:]))


def reported_loss(result):
    score = json.loads((result / "yeto_manifest.json").read_text())["score"]
    return pytest.approx(score["eval_loss"], abs=2e-5)
