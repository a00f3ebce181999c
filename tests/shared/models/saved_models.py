# SPDX-License-Identifier: Apache-2.0
"""Saves, edits and compares model folders."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from shared.models.family_runs import HELDOUT, logits
from shared.models.model_fixtures import load, make_options, stir
from yeto.backends.pretrained import load_tokenizer
from yeto.learner.base import open_base
from yeto.learner.manifest import Provenance
from yeto.legacy.training import publish


def provenance(folder: Path, trained: bool = True) -> Provenance:
    base = open_base(str(folder), fetch_weights=True)
    tokenizer = load_tokenizer(base)
    return Provenance(base, tokenizer, "0" * 64, "0" * 64, "0" * 64, [], None, 5, 5, None, trained)


def delivered(folder, out, *flags):
    """A model whose trained tensors were changed at random, and the folder it was saved in."""
    adapted = load(folder, *flags)
    stir(adapted)
    adapted.model.eval()
    given = provenance(folder)
    given = replace(given, base_sha256=given.base.digest())
    return adapted, publish(out, adapted, make_options(folder, *flags), given)


def expect_same_logits(ours, theirs, tolerance=1e-4):
    found = [logits(model, HELDOUT[0]) for model in (ours, theirs)]
    torch.testing.assert_close(*found, rtol=tolerance, atol=tolerance)


def edit(path: Path, **fields: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | fields))
