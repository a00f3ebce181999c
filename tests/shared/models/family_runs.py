# SPDX-License-Identifier: Apache-2.0
"""Trains a model family with the learner, and scores the result with Transformers."""

import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from shared.models.family_fixtures import PUBLISHED, open_published

YETO = os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))
# Rows of few different tokens, so that three steps lower the loss on other such rows.
ROWS = [[40 + (start + i) % 5 for i in range(14 + 3 * start)] for start in range(6)]
TRAINING, HELDOUT = ROWS[:4], ROWS[4:]
# Where no text goes, and what only selects tokens or experts.
UNTRAINED = re.compile(
    r"visual|vision|audio|projector|mtp\.|eh_proj|indexer|e_score|expert_bias|gate\.bias|tid2eid"
    r"|layer_scalar"
)


@dataclass(frozen=True)
class Run:
    family: str
    base: Path
    tuning: str
    dtype: str
    out: Path

    def flags(self, *more):
        line = ["--model", self.base]
        for flag, rows in (("--data", TRAINING), ("--val-data", HELDOUT)):
            path = self.base.parent / f"{flag[2:]}.jsonl"
            path.write_text("".join(json.dumps({"input_ids": r, "labels": r}) + "\n" for r in rows))
            line += [flag, path]
        line += ["--out-dir", self.out, "--device", "cpu", "--tuning", self.tuning]
        line += ["--dtype", self.dtype, "--local-steps", "3", "--warmup", "0", "--seq-len", "64"]
        line += ["--inner-lr", "0.03" if self.tuning == "lora" else "0.005"]
        line += ["--global-batch-size", "1"]
        return [*map(str, line), *more]

    @property
    def result(self):
        return self.out / ("adapter" if self.tuning == "lora" else "model")

    def check(self):
        model = check_adapter(self) if self.tuning == "lora" else check_model(self)
        reported = json.loads((self.result / "yeto_manifest.json").read_text())["score"]
        found = heldout_loss(model)
        exact = (self.tuning, self.dtype) == ("lora", "fp32")  # a whole model is saved in bf16
        assert found == pytest.approx(reported["eval_loss"], abs=1e-4 if exact else 0.02)
        assert found < heldout_loss(open_published(self.base)) - 0.1


def logits(model, row):
    with torch.no_grad():
        return model(input_ids=torch.tensor([row]), use_cache=False).logits[0]


def heldout_loss(model):
    found = torch.cat([logits(model, row)[:-1] for row in HELDOUT])
    labels = torch.tensor([token for row in HELDOUT for token in row[1:]])
    return float(torch.nn.functional.cross_entropy(found, labels))


def check_adapter(run):
    from peft import PeftModel

    saved = load_file(run.result / "adapter_model.safetensors")
    assert not [name for name in saved if ".lora_B." in name and not saved[name].any()]
    model = PeftModel.from_pretrained(open_published(run.base), run.result).eval()
    loaded = {n.replace(".default", ""): p for n, p in model.named_parameters() if ".lora_" in n}
    assert loaded.keys() == saved.keys()
    assert all(torch.equal(loaded[name], saved[name]) for name in saved)
    blocks = {int(block) for block in re.findall(r"\.layers\.(\d+)\.", " ".join(saved))}
    assert blocks == set(range(model.config.get_text_config().num_hidden_layers))

    merged = run.out / "merged"
    line = [YETO, "merge", "--adapter", run.result, "--out", merged, "--dtype", "fp32"]
    done = subprocess.run(line, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    ours, theirs = (logits(one, HELDOUT[0]) for one in (open_published(merged), model))
    torch.testing.assert_close(ours, theirs, rtol=1e-4, atol=1e-4)
    return model


def check_model(run):
    before, after = (load_file(folder / "model.safetensors") for folder in (run.base, run.result))
    assert {name: (t.shape, t.dtype) for name, t in after.items()} == {
        name: (t.shape, t.dtype) for name, t in before.items()
    }
    for name, tensor in before.items():
        if UNTRAINED.search(name) or name == PUBLISHED[run.family].unloaded:
            assert torch.equal(tensor, after[name]), name
        elif tensor.dim() > 1 and ".experts." not in name:  # an expert may get no token
            assert not torch.equal(tensor, after[name]), name
    configs = [json.loads((one / "config.json").read_text()) for one in (run.base, run.result)]
    assert configs[1] == {"dtype": "bfloat16"} | configs[0]
    return open_published(run.result)
