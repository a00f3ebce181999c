# SPDX-License-Identifier: Apache-2.0
"""The table of what can be trained is well formed, and takes any config.json."""

import json
import re

from hypothesis import given, seed, strategies

from yeto._core import flags as table
from yeto.backends.mlx.config import FAMILIES
from yeto.learner.checks.capabilities import limits_of
from yeto.learner.options import FLAGS

FACTS = """device ranks ranks-min engine evaluates compares-responses value-head lora-targets
teacher-only capability engine-by-rule expert-rank-given peft-experts"""
TRAINERS = {"torch", "mlx", "megatron", "native", "miles", "verl", "unsplit"}
REFUSE_NOTHING = {"plain-lora", "lora-presets", "lora-lists"}


def names_in(rule):
    _, when, needs, what, hint = rule
    text = " ".join([when, needs, *re.findall(r"{(.*?)}", what + hint)])
    return set(re.findall(r"[@a-z][\w.-]*", re.sub(r"(?<!<)[=:][^ |]*", "", text)))


def test_rules_name_only_known_flags_and_facts():
    known = {flag.name.replace("_", "-") for flag in FLAGS} | {f"@{one}" for one in FACTS.split()}
    known |= {"name", "flag", "limit", "trainer"}
    for rule in table.rules():
        assert all(name.startswith("model.") for name in names_in(rule) - known), rule
        of_trainer = {group.partition("-")[0] for group in rule[0].split()} <= TRAINERS
        assert of_trainer or set(rule[0].split()) <= REFUSE_NOTHING or (rule[3] and rule[4]), rule


def test_mlx_has_a_module_for_each_of_its_families():
    assert set(limits_of("mlx", "model.")["model_type"]) == set(FAMILIES)


KEYS = {n[6:] for rule in table.rules() for n in names_in(rule) if n.startswith("model.")}
KEYS |= {"text_config", "rope_parameters", "rope_scaling", "type", "topk_group", "n_group"}
KEY = strategies.sampled_from(sorted(KEYS))
LEAF = strategies.sampled_from([None, True, False, 0, -1, 8, 1e300, "", "llama", "{flag}", "a,b"])
VALUE = strategies.recursive(
    LEAF, lambda v: strategies.lists(v) | strategies.dictionaries(KEY, v), max_leaves=8
)


@seed(0)
@given(VALUE | strategies.dictionaries(KEY, LEAF))
def test_any_config_gets_a_trainer_or_an_explained_refusal(config):
    facts = table.model_facts(json.dumps(config)) | {"@device": "cuda", "@ranks": "8"}
    assert table.choose_trainer({"training_mode": "rl"}, facts)[3] is None
    *_, error = table.choose_trainer({"island_backend": "megatron", "tensor_parallel": "2"}, facts)
    assert error is None or all(error)
