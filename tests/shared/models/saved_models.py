# SPDX-License-Identifier: Apache-2.0
"""Saves, edits and compares model folders."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from shared.models.family_runs import HELDOUT, logits
from shared.models.model_fixtures import load, make_options, stir
from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles
from yeto.learner.base import open_base
from yeto.learner.manifest import Provenance
from yeto.learner.versions.publish import publish_artifact
from yeto.tasks.causal_lm.artifact import Saver


def provenance(folder: Path, trained: bool = True) -> Provenance:
    base = open_base(str(folder), fetch_weights=True)
    tokenizer = load_tokenizer(base)
    return Provenance(base, tokenizer, "0" * 64, "0" * 64, "0" * 64, [], None, 5, 5, None, trained)


def saver_of(adapted, options, given):
    return Saver(adapted, options, given.base, ServingFiles(given.base, given.tokenizer))


def publish(out, adapted, options, given):
    saver = saver_of(adapted, options, given)
    save = partial(saver.save, gathered={})
    return publish_artifact(out, options, given, saver.contents(), save)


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
