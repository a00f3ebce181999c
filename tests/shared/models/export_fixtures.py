# SPDX-License-Identifier: Apache-2.0
"""Exports a fully trained model from its trained tensors and its description."""

import subprocess
import sys

import torch
from safetensors.torch import load_file

from shared.models.family_fixtures import open_published
from shared.models.model_fixtures import load, make_options, stir
from yeto.backends.pretrained import load_tokenizer
from yeto.backends.serving import ServingFiles
from yeto.learner.base import open_base
from yeto.learner.manifest import Provenance
from yeto.learner.snapshots import snapshot
from yeto.learner.versions.publish import publish_description
from yeto.tasks.causal_lm.artifact import Saver


class FullRun:
    def __init__(self, model, root):
        self.root, self.adapted = root, load(model, "--tuning", "full")
        stir(self.adapted)
        for tensor in self.adapted.tensors:  # Saving then rounds nothing.
            tensor.data = tensor.data.bfloat16().float()
        base, options = (
            open_base(str(model), fetch_weights=True),
            make_options(model, "--tuning", "full"),
        )
        saver = Saver(self.adapted, options, base, ServingFiles(base, load_tokenizer(base)))
        saver.save(root / "saved", True, {})
        known = Provenance(
            base, None, base.digest(), "b" * 64, "d" * 64, [], None, 0, 0, None, False
        )
        publish_description(
            root / "description", options, known, saver.contents(), saver.save_config
        )
        values = {
            n: t.detach() for n, t in zip(self.adapted.names, self.adapted.tensors, strict=True)
        }
        blobs = {"description.bin": (root / "description").read_bytes()}
        writer = snapshot.Writer(root / "snapshots", 1, {})
        writer.take(snapshot.State(1, 1, {"params-0.safetensors": values}, {}, blobs))
        writer.wait()

    def export(self, *flags):
        places = f"--checkpoint={self.root}/snapshots/step-000000001", f"--out={self.root}/out"
        line = [sys.executable, "-m", "yeto", "export", *places, *flags]
        return subprocess.run(line, capture_output=True, text=True)

    def check(self, *flags):
        """It equals what an island saves, and in Transformers gives the trained logits."""
        done, out = self.export(*flags), self.root / "out"
        assert done.returncode == 0, done.stderr
        assert not list(out.glob("yeto_export*"))
        ours, saved = (load_file(one / "model.safetensors") for one in (out, self.root / "saved"))
        torch.testing.assert_close(ours, saved, rtol=0, atol=0)
        models, ids = (open_published(out), self.adapted.model.eval()), torch.arange(40, 60)[None]
        with torch.no_grad():
            logits = [model(input_ids=ids, use_cache=False).logits for model in models]
        torch.testing.assert_close(*logits, rtol=1e-4, atol=1e-4)
