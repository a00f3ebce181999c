# SPDX-License-Identifier: Apache-2.0
"""The automatic learning rate and batch at real sizes, against the manual's published recipes."""

import json
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
from shared.models.chat_fixtures import make_model, talk, write_rows

from yeto._core.flags import TrainingFacts, automatic_training
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import parse
from yeto.learner.token_data import text_training

DOCS = Path(__file__).parents[2] / "docs"
LLAMA_70B = {
    "hidden_size": 8192,
    "intermediate_size": 28672,
    "num_hidden_layers": 80,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 128,
}


@dataclass(frozen=True)
class Recipe:
    job: str
    tuning: str
    billions: float
    hidden_size: int
    batch: int
    beta: float
    rate: float

    def is_like(self, other):
        is_same_job = (self.job, self.tuning) == (other.job, other.tuning)
        return is_same_job and 0.5 <= self.billions / other.billions <= 2


def table_rows(page, columns):
    lines = (DOCS / page).read_text().splitlines()
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines]
    return [row for row in rows if len(row) == columns and row[0][:3] in ("SFT", "DPO", "KTO")]


RECIPES = [
    Recipe(
        job.lower(), tuning, float(size), int(width), int(batch), float(beta or 0.1), float(rate)
    )
    for job, tuning, _, size, width, batch, beta, rate, _ in table_rows(
        "reference/published_recipes.md", 9
    )
]
SWEEPS = [
    Recipe("sft", "LoRA", float(size), int(width), 8, 0.1, float(rate))
    for _, size, width, rate, _ in table_rows("reference/published_recipes.md", 5)
]


def choose(job, tuning, billions, hidden_size, examples=10**5, batch=None, beta=0.1):
    flags = {"training_mode": job, "tuning": tuning.lower(), "beta": str(beta)}
    flags |= {"batch_examples": str(batch)} if batch else {}
    facts = TrainingFacts(examples, hidden_size=hidden_size, parameters=billions * 1e9)
    return automatic_training(flags, facts)


def test_the_table_covers_each_job_and_tuning_from_1b_to_70b():
    assert len(RECIPES) >= 12
    assert len({(one.job, one.tuning) for one in RECIPES}) == 6
    assert min(one.billions for one in RECIPES) < 2 and max(one.billions for one in RECIPES) > 70


@pytest.mark.parametrize(
    "recipe", RECIPES, ids=lambda one: f"{one.job}-{one.tuning}-{one.billions}"
)
@pytest.mark.parametrize("examples", [None, 1000, 10**6])
def test_the_rate_is_within_a_factor_of_two_of_like_recipes(recipe, examples):
    """At the recipe's own batch, and at the automatic one of a small and a large data set."""
    size = {"examples": examples} if examples else {"batch": recipe.batch}
    model = recipe.billions, recipe.hidden_size
    ours = choose(recipe.job, recipe.tuning, *model, beta=recipe.beta, **size)
    others = filter(recipe.is_like, RECIPES + SWEEPS)
    like = [one.rate * (ours.batch / one.batch) ** 0.25 for one in others]
    assert min(like) / 2 <= ours.lr <= max(like) * 2


def test_a_small_job_gets_the_rate_that_the_measured_sweeps_support():
    assert len(SWEEPS) == 7
    for one in SWEEPS:
        rate = choose("sft", "LoRA", one.billions, one.hidden_size, examples=512, batch=8).lr
        assert rate == 2.9e-4 and one.rate / 3 < rate < one.rate


def test_the_guide_has_the_real_rates():
    rows = table_rows("guide/defaults.md", 4)
    assert len(rows) == 4
    for title, *rates in rows:
        tuning = "full" if "full" in title else "LoRA"
        models = (1, 2048), (8, 4096), (70, 8192)
        ours = [choose(title[:3].lower(), tuning, *model, batch=128).lr for model in models]
        assert ours == [float(rate) for rate in rates]


def test_a_large_mixture_of_experts_gets_a_low_rate_although_it_is_narrow():
    assert choose("sft", "full", 30, 2048).lr < choose("sft", "full", 8, 4096).lr


def test_without_a_parameter_count_the_width_stands_for_the_size():
    assert choose("sft", "full", 0, 8192).lr == choose("sft", "full", 64, 8192).lr


@pytest.mark.parametrize(("examples", "batch"), [(200, 6), (600, 16), (13_500, 27), (10**7, 128)])
def test_kto_gets_the_batch_that_trl_advises_if_the_data_allows(examples, batch):
    assert choose("kto", "LoRA", 8, 4096, examples).batch == batch


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rates")
    small = make_model(folder / "small")
    large = shutil.copytree(small, folder / "large")
    config = json.loads((small / "config.json").read_text())
    (large / "config.json").write_text(json.dumps(config | LLAMA_70B))
    write_rows(folder / "rows.jsonl", [talk(f"Say {i}.", "Very well.") for i in range(400)])
    return folder


def training_of(folder, model, flags):
    paths = "--model", folder / model, "--data", folder / "rows.jsonl", "--cache-dir", folder / "c"
    options = parse([*map(str, paths), "--check", *flags.split()])
    dataset = open_dataset(options)
    return text_training(options, dataset, plan(options, dataset))


@pytest.mark.parametrize(
    "fleet", ["", "--seats 2 --exchange gradients", "--seats 2 --exchange weights"]
)
def test_full_tuning_of_a_large_model_gets_the_low_rate_on_any_fleet(inputs, fleet):
    def rate(flags):
        return training_of(inputs, "large", f"--tuning full {fleet} {flags}").options.inner_lr

    assert rate("") == pytest.approx(1e-6, rel=0.15)
    assert rate("--lr 3e-5") == 3e-5


def test_the_plan_names_the_warmup_that_axolotl_would_take(inputs):
    flags = "--conventions axolotl --epochs 1 --batch-examples 4 --warmup-steps 100 --warmup 3"
    assert "3 steps of warmup" in training_of(inputs, "small", flags).describe()
