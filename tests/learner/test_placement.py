# SPDX-License-Identifier: Apache-2.0
"""Loading without a host copy on every rank: the values of from_pretrained, and few bytes."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from shared.combinations import VARIANT
from shared.models.family_fixtures import PUBLISHED, make_published, open_published
from shared.models.model_fixtures import load, make_family, make_options
from shared.training.forked_ranks import on_ranks
from shared.training.meta_counter import Counted
from torch import distributed
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.testing._internal.distributed.fake_pg import FakeStore
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from yeto.backends.torch import nf4
from yeto.backends.torch.shard import Shards
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.tasks.causal_lm.layers import plain_layers
from yeto.tasks.causal_lm.model import load_adapted
from yeto.tasks.causal_lm.placement import Placement

CPU, META = torch.device("cpu"), torch.device("meta")


@contextmanager
def as_rank(rank: int, ranks: int) -> Iterator[None]:
    """One rank of a group whose collectives do nothing. Loading needs none."""
    distributed.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        yield
    finally:
        distributed.destroy_process_group()
        _clear_sharding_prop_cache()  # it remembers this rank's place in the mesh


def load_sharded(loader, folder, dtype, master_weights=False):
    placement = Placement(CPU, sharded=True)
    with placement.loading(master_weights=master_weights):
        model = loader.from_pretrained(folder, dtype=dtype, use_kernels=False)
    Shards(model, CPU, [], None)
    placement.fill(model)
    return model


def make_wrapper(folder: Path) -> Path:
    """A vision-language model with fused experts, stored transposed as the published ones are."""
    text = dict(
        vocab_size=64, hidden_size=32, intermediate_size=48, moe_intermediate_size=12, head_dim=8,
        num_hidden_layers=2, num_attention_heads=4, num_key_value_heads=2, num_experts=4,
        num_experts_per_tok=2,
    )  # fmt: skip
    vision = dict(
        depth=1, hidden_size=16, intermediate_size=16, num_heads=2, out_hidden_size=32,
        num_position_embeddings=4, patch_size=2, deepstack_visual_indexes=[],
    )  # fmt: skip
    torch.manual_seed(0)
    config = AutoConfig.for_model("qwen3_vl_moe", text_config=text, vision_config=vision)
    AutoModelForImageTextToText.from_config(config).save_pretrained(folder)
    rewrite(folder, lambda name, value: value.mT if ".experts." in name else value)
    return folder


def rewrite(folder: Path, change) -> None:
    from safetensors.torch import load_file, save_file

    file = folder / "model.safetensors"
    tensors = {name: change(name, value) for name, value in load_file(file).items()}
    save_file({n: v.contiguous().clone() for n, v in tensors.items() if v is not None}, file)


@pytest.mark.parametrize(
    "family, changes, dtype",
    [
        ("qwen3_moe", {"num_experts": 11}, torch.float32),  # stored one by one; 10 sorts after 9
        ("mixtral", {}, torch.bfloat16),  # the last rank gets none of the 4 experts
        ("gpt_oss", {}, torch.bfloat16),  # stored fused
        ("gemma3_text", {"tie_word_embeddings": True, "num_hidden_layers": 2}, torch.float16),
        ("wrapper", {}, torch.bfloat16),
    ],
)
def test_each_rank_gets_its_rows_of_what_from_pretrained_gives(tmp_path, family, changes, dtype):
    if family == "wrapper":
        loader, folder = AutoModelForImageTextToText, make_wrapper(tmp_path)
    else:
        loader, folder = AutoModelForCausalLM, make_family(tmp_path, family, **changes)
    compare_rows(loader, folder, dtype)


@pytest.mark.slow(reason="every family, in two precisions")
@pytest.mark.parametrize("family", PUBLISHED)
def test_published_families_load_the_same_with_fsdp(tmp_path, family):
    folder = make_published(tmp_path, family)
    for dtype in (torch.bfloat16, torch.float32):
        compare_rows(type(open_published(folder)), folder, dtype, ranks=2)


def compare_rows(loader, folder, dtype, ranks=3):
    plain = loader.from_pretrained(folder, dtype=dtype)
    parts = {name: [] for name, _ in plain.named_parameters()}
    for rank in range(ranks):
        with as_rank(rank, ranks):
            model = load_sharded(loader, folder, dtype)
            assert [name for name, _ in model.named_parameters()] == list(parts), "the same ties"
            for name, parameter in model.named_parameters():
                parts[name].append(parameter.detach().to_local())
        buffers = dict(model.named_buffers())
        torch.testing.assert_close(buffers, dict(plain.named_buffers()), rtol=0, atol=0)
    whole = {name: torch.cat(rows) for name, rows in parts.items()}
    torch.testing.assert_close(whole, dict(plain.named_parameters()), rtol=0, atol=0)


def test_master_weights_keep_what_is_stored_in_float32(tmp_path):
    folder = make_published(tmp_path, "qwen3_next")
    exact = dict(open_published(folder).named_parameters())
    assert any(not torch.equal(one, one.bfloat16().float()) for one in exact.values())
    with as_rank(0, 2):
        model = load_sharded(AutoModelForCausalLM, folder, torch.bfloat16, master_weights=True)
        rows = {name: one.to_local() for name, one in model.named_parameters()}
    expected = {name: one.chunk(2)[0] for name, one in exact.items()}
    torch.testing.assert_close(rows, expected, rtol=0, atol=0)


def test_a_missing_expert_is_an_error_on_every_rank(tmp_path):
    folder = make_family(tmp_path, "qwen3_moe")
    rewrite(folder, lambda name, value: None if "layers.1.mlp.experts.1." in name else value)
    for rank in range(2):
        with as_rank(rank, 2), pytest.raises(RuntimeError, match="mismatched"):
            load_sharded(AutoModelForCausalLM, folder, torch.float32)


class OnHost(Counted):
    """Leaves out the meta tensors that stand in for weights."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        devices = [getattr(arg, "device", None) for arg in args] + [(kwargs or {}).get("device")]
        if META in devices:
            return func(*args, **(kwargs or {}))
        return super().__torch_dispatch__(func, types, args, kwargs)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
def test_a_rank_allocates_little_more_than_its_share(tmp_path, dtype):
    sizes = {"num_experts": 16, "moe_intermediate_size": 256, "num_hidden_layers": 4}
    folder = make_family(tmp_path, "qwen3_moe", **sizes)
    with OnHost() as plain:
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=dtype)
    size = sum(parameter.nbytes for parameter in model.parameters())
    assert plain.peak > 0.95 * size, "without placement every rank has a copy"
    with as_rank(5, 8), OnHost() as placed:
        load_sharded(AutoModelForCausalLM, folder, dtype)
    assert size / 8 <= placed.peak < 1.6 * size / 8


@pytest.mark.parametrize("quantized", [False, True])
def test_unsharded_weights_move_to_the_device_one_at_a_time(tmp_path, quantized):
    """The meta device plays the GPU."""
    sizes = {"num_experts": 4, "moe_intermediate_size": 512, "num_hidden_layers": 8}
    folder = make_family(tmp_path, "qwen3_moe", **sizes)
    with OnHost() as counted, Placement(META, sharded=False, quantized=quantized).loading():
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float16, use_kernels=False)
    on_host = {name for name, parameter in model.named_parameters() if not parameter.is_meta}
    linear = {f"{n}.weight" for n, m in model.named_modules() if isinstance(m, torch.nn.Linear)}
    assert on_host == (linear - {"lm_head.weight"} if quantized else set())
    assert counted.peak < 2 / 8 * sum(parameter.nbytes for parameter in model.parameters())


@VARIANT
@pytest.mark.parametrize("dtype", ["fp32", "fp16"])
def test_nf4_casts_one_layer_at_a_time_and_gives_the_same_codes(tmp_path, dtype):
    folder = make_published(tmp_path, "llama", num_hidden_layers=24, intermediate_size=256)
    kind = {"fp32": torch.float32, "fp16": torch.float16}[dtype]
    plain = open_published(folder, kind)
    size = sum(parameter.nbytes for parameter in plain.parameters())
    with OnHost() as counted, Placement(CPU, sharded=False, quantized=True).loading():
        model = AutoModelForCausalLM.from_pretrained(folder, dtype=kind)
        nf4.quantize_model(model, plain_layers(model), True, CPU, kind)
    assert counted.peak < size / 2
    nf4.quantize_model(plain, plain_layers(plain), True, CPU)
    torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
    assert model.model.layers[0].mlp.up_proj.weight.dtype == kind


def test_a_model_that_does_not_fit_the_device_is_not_called_damaged(llama_folder, monkeypatch):
    def full(*_, **__):
        raise torch.OutOfMemoryError("Tried to allocate 2 GiB")

    monkeypatch.setattr(AutoModelForCausalLM, "from_pretrained", full)
    with pytest.raises(YetoError, match="out of memory while loading"):
        load(llama_folder)


def test_a_loaded_model_will_not_fetch_kernels_from_the_hub(llama_folder):
    """By default Transformers would, once the model is on a GPU."""
    assert load(llama_folder).base.use_kernels is False


@VARIANT
@pytest.mark.parametrize("family", ["llama", "gpt2"])
def test_dora_starts_from_the_same_values_with_fsdp(tmp_path, family):
    """PEFT takes the magnitudes from weights that no rank has at that time."""
    folder = make_family(tmp_path, family)
    expected = load(folder, "--dora")

    def compare(ranks):
        options = make_options(folder, "--dora", "--shard", "fsdp", "--ranks", "2")
        found = load_adapted(options, open_base(str(folder), fetch_weights=True), ranks)
        assert found.sharded and found.names == expected.names and "magnitude" in found.kinds
        torch.testing.assert_close(found.tensors, expected.tensors, rtol=0, atol=0)

    assert on_ranks(2, compare) == [0, 0]
