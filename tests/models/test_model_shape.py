# SPDX-License-Identifier: Apache-2.0
"""Yeto's description of a model (src/yeto/model), judged by Transformers' own model."""

import json
import re
import subprocess
import sys

import pytest
from shared.combinations import slow_except
from shared.models.family_fixtures import PUBLISHED, make_published, open_published
from shared.models.full_sizes import FULL_SIZES, cached_values, meta_model, true_counts
from shared.paths import ROOT
from transformers import AutoConfig

from yeto._core import mem
from yeto._model_config import describe
from yeto.engines.settings import ModelFacts
from yeto.learner.base import open_base

TABLE = ROOT / "src/yeto/model/transformers.def"
REGENERATE = "run scripts/model_table.py"


def yeto_counts(config_json, tensors=None):
    shape = mem.model_shape(config_json, tensors or {})
    counts = {"parameters": shape.parameters}
    for preset in ("auto", "all-linear"):
        train = mem.TrainShape()
        train.lora_r, train.moment_bytes, train.value_bytes = 1, 0, 0
        train.attention_only = preset == "auto" and shape.experts > 0
        # A trained value and its gradient have 8 bytes.
        counts[preset] = mem.estimate(shape, train, "", "", "")["terms"]["adapter"] / 8
    return counts


def test_every_proven_family_is_compared_at_full_size():
    assert PUBLISHED.keys() <= FULL_SIZES.keys()


@pytest.mark.parametrize(
    "name", slow_except(FULL_SIZES, "gemma4", "glm4_moe", "llama4/maverick", "nemotron_h/latent")
)
def test_a_config_gives_parameters_and_lora_values(name):
    model = meta_model(FULL_SIZES[name])
    expected = pytest.approx(true_counts(model), rel=0.01)
    without_defaults, saved = json.dumps(FULL_SIZES[name]), model.config.to_json_string(False)
    assert yeto_counts(without_defaults) == expected
    assert yeto_counts(saved) == expected
    kv_values = mem.model_shape(saved).kv_values
    assert mem.model_shape(without_defaults).kv_values == pytest.approx(kv_values, rel=0.01)


@pytest.mark.parametrize("family", slow_except(PUBLISHED, "gemma4", "deepseek_v3", "qwen3_5_moe"))
def test_published_files_give_parameters_lora_values_and_the_cache(family, tmp_path):
    """Biases and norms are several percent of a tiny model, so only its tensors give this."""
    window = {"sliding_window": 64} if PUBLISHED[family].text.get("sliding_window") else {}
    base = open_base(str(make_published(tmp_path, family, **window)), fetch_weights=True)
    model = open_published(tmp_path)
    found = yeto_counts(json.dumps(base.config), base.tensors)
    assert found == pytest.approx(true_counts(model), rel=0.01)
    assert ModelFacts.read(tmp_path).kv_values == pytest.approx(cached_values(model), rel=0.01)


@pytest.mark.parametrize(
    ("config", "kv_values"),
    [
        (FULL_SIZES["gemma3"], 69_632),
        (FULL_SIZES["llava"], 262_144),
        (dict(model_type="gpt2", n_embd=768, n_layer=12, n_head=12, vocab_size=50257), 18_432),
    ],
)  # fmt: skip
def test_engines_know_the_cache_of_a_config_without_defaults(config, kv_values, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(config))
    facts = ModelFacts.read(tmp_path)
    assert facts.kv_values == kv_values
    assert facts.vocabulary == AutoConfig.from_pretrained(tmp_path).get_text_config().vocab_size


@pytest.mark.parametrize("model_type", ["mamba", "jamba", "bloom", "not_in_transformers"])
def test_a_config_that_does_not_describe_the_blocks_gives_no_estimate(model_type):
    config = dict(model_type=model_type, hidden_size=512, num_hidden_layers=8)
    assert mem.model_shape(json.dumps(config)) is None
    assert describe(config).hidden == 512


def test_no_value_of_a_key_crashes_the_reader():
    keys = set(re.findall(r'"(\w+)":', TABLE.read_text()))
    keys |= {"layer_types", "per_layer_config", "compress_rates", "rope_scaling", "text_config"}
    for family in ("gemma4_text", "deepseek_v4", "qwen3_vl"):
        for key in keys:
            for value in (None, -1, 1e300, "x", [None], {"1": 1}):
                config = {"model_type": family, "num_hidden_layers": 2, key: value}
                shape = describe(config | {"vision_config": {key: value}})
                assert not shape.layers or shape.parameters > 0, (family, key, value)


def test_only_the_model_module_reads_sizes():
    sizes = "hidden_size num_hidden_layers num_attention_heads num_key_value_heads head_dim "
    sizes += "intermediate_size vocab_size max_position_embeddings num_experts text_config"
    read = re.compile(rf'"({sizes.replace(" ", "|")})"(?!:|\] = )')  # Those are written.
    allowed = (
        "src/yeto/model/", "python/src/model.cc", "python/yeto/_model_config.py",
        # These write configs, or unwrap settings other than sizes.
        "python/yeto/self_test/", "src/yeto/adapter/", "src/yeto/base/quantization",
        "python/yeto/tasks/causal_lm/whole_model.py", "python/yeto/engines/sglang.py",
        "python/yeto/tasks/diffusion/",  # Those are the configs of Diffusers.
    )  # fmt: skip
    readers = []
    for path in (
        *ROOT.glob("src/**/*.cc"),
        *ROOT.glob("python/**/*.cc"),
        *ROOT.glob("python/**/*.py"),
    ):
        name = path.relative_to(ROOT).as_posix()
        if not name.startswith(allowed) and not name.endswith("_test.cc"):
            # getattr asks a config object of Transformers, and the others name a binding.
            lines = (one for one in path.read_text().splitlines() if read.search(one))
            harmless = re.compile("[gs]etattr|def_rw|nb::arg")
            readers += [(name, one) for one in lines if not harmless.search(one)]
    assert not readers, "ask yeto._model_config.describe or model::describe"


def test_some_rows_of_the_table_are_current(monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")  # The script would set it for good.
    from scripts.model_table import line_of, row_of

    for model_type in ("llama", "gemma4", "gemma4_text", "nemotron_h"):
        assert line_of(model_type, row_of(model_type, True)) in TABLE.read_text(), REGENERATE


@pytest.mark.slow(reason="it builds every model of Transformers")
def test_the_whole_table_is_current():
    code = "from scripts.model_table import table; print(table(), end='')"
    made = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True)
    assert made.splitlines() == TABLE.read_text().splitlines(), REGENERATE
