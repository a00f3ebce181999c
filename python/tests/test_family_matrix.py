# SPDX-License-Identifier: Apache-2.0
"""Every family of the catalogue is trained by the learner, and what it delivers is judged by
Transformers and PEFT on the class that config.json names.

Each family's row of docs/reference/models.md is made from its results. To write the rows again:

    YETO_WRITE_DOCS=1 pytest python/tests/test_family_matrix.py
"""

import csv
import json
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from family_fixtures import PUBLISHED, make_published, open_published
from model_fixtures import load
from safetensors.torch import load_file
from test_ranks import on_ranks

from yeto.backends.torch import distributed
from yeto.learner.base import open_base
from yeto.learner.cli import main
from yeto.tasks.causal_lm.whole_model import WholeModel

pytestmark = pytest.mark.usefixtures("warm_children")  # For the check of `yeto merge`.
ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs/reference/models.md"
YETO = os.environ.get("YETO_BIN") or str(Path(sys.executable).with_name("yeto"))
MATRIX = pytest.mark.slow(reason="make test runs three of the families")
QUICK = ("qwen3_5", "gemma3", "nemotron_h")
VARIANTS = [(tuning, dtype) for tuning in ("lora", "full") for dtype in ("fp32", "bf16")]
SHARDED = [variant for variant in VARIANTS if variant != ("full", "fp32")]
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
        line += ["--grad-accum", "1", "--micro-batch-size", "1"]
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


def catalogue():
    with open(ROOT / "src/yeto/fleet/catalogue/models.csv", encoding="utf-8") as file:
        return [row for row in csv.DictReader(file) if row["kind"] == "causal-lm"]


def short_names(family):
    rows = [row for row in catalogue() if row["family"] == family]
    return ", ".join(row["alias"] + "*" * bool(row["stored"]) for row in rows)


def expect_row(family, cells):
    """Compares the family's row in the page with `cells`, or writes it."""
    row = f"| `{family}` | {' | '.join(cells)} |"
    pattern = re.compile(rf"^\| `{family}` \|.*$", re.MULTILINE)
    if os.environ.get("YETO_WRITE_DOCS"):
        PAGE.write_text(pattern.sub(row, PAGE.read_text(), count=1))
    assert pattern.search(PAGE.read_text())[0] == row, "see the head of this file"


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name in QUICK else MATRIX) for name in PUBLISHED]
)
def test_a_family_is_trained_and_delivered(family, tmp_path):
    base = make_published(tmp_path / "base", family)
    for tuning, dtype in VARIANTS:
        run = Run(family, base, tuning, dtype, tmp_path / f"{tuning}-{dtype}")
        assert main(run.flags(*["--gradient-checkpointing", "on"] * (dtype == "bf16"))) == 0
        run.check()
    adapter = json.loads((tmp_path / "lora-fp32/adapter/adapter_config.json").read_text())
    full = load(base, "--tuning", "full")
    exports = WholeModel(full, open_base(str(base), fetch_weights=True)).write_layout(tmp_path)
    marks = ["yes" if fact else "no" for fact in (full.packs, exports)]
    targets = ", ".join(adapter["target_modules"])
    expect_row(family, [PUBLISHED[family].title, targets, *marks, short_names(family)])


@pytest.fixture(scope="module")
def sharded(request, tmp_path_factory):
    """Runs with FSDP of the selected families, all made by one pair of processes."""
    import torch.distributed.fsdp  # noqa: F401  here, and not again in each rank

    items = [item for item in request.session.items if "sharded" in item.fixturenames]
    runs = []
    for family in [item.callspec.params["family"] for item in items]:
        root = tmp_path_factory.mktemp(family)
        base = make_published(root / "base", family)
        runs += [Run(family, base, *variant, root / "-".join(variant)) for variant in SHARDED]
    lines = [run.flags("--ranks", "2", "--shard", "fsdp") for run in runs]

    def train(group):
        """All runs use this process group, which they neither measure nor close."""
        group.bandwidth = group.close = lambda _: None
        distributed.start = lambda *_: group
        for line in lines:
            assert main(line) == 0, line

    assert on_ranks(2, train) == [0, 0]
    return runs


@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=[] if name == QUICK[0] else MATRIX) for name in PUBLISHED]
)
def test_a_family_is_trained_and_delivered_with_fsdp(family, sharded):
    runs = [run for run in sharded if run.family == family]
    assert len(runs) == len(SHARDED)
    for run in runs:
        run.check()


def test_every_short_name_has_a_proven_family_or_is_marked():
    assert {row["family"] for row in catalogue()} <= {*PUBLISHED, "unproven"}
    rows = re.findall(r"^\| `(\w+)` \|.*\| (?:yes|no) \| (.*) \|$", PAGE.read_text(), re.MULTILINE)
    assert dict(rows) == {family: short_names(family) for family in PUBLISHED}
    expect_row("unproven", [short_names("unproven")])
