# SPDX-License-Identifier: Apache-2.0
"""Goal: `yeto merge` gives the model that PEFT's merge_and_unload gives, or, where that is wrong
(tied tensors), one with the logits of base and adapter.

Method: the real executable ($YETO_BIN) on tiny random models of several families and on the 135M
model of the demo, with every kind of adapter that can be merged.
"""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from shared import engine_envs
from shared.combinations import VARIANT, pairs, variant
from shared.models.merging import IDS, adapted, logits, open_model, yeto
from shared.models.model_fixtures import load, make_family, make_options, stir
from shared.models.saved_models import provenance
from shared.paths import ROOT

OTHER_FAMILIES = ["qwen2", "qwen3", "gemma2", "gemma3_text", "mixtral", "qwen3_moe"]
# Adapters of experts are in tests/models/test_experts.py.
ATTENTION = {"target_modules": ["q_proj", "k_proj", "v_proj", "o_proj"]}
FORMS: dict[str, dict[str, Any]] = {
    "lora": {},
    "rslora": {"use_rslora": True},
    "dora": {"use_dora": True},
    "patterns": {"rank_pattern": {".*0.*_proj": 2}, "alpha_pattern": {".*1.*_proj": 5}},
}


def steps_apart(a: torch.Tensor, b: torch.Tensor) -> int:
    """The largest distance of bf16 values in units of the last place.

    Both sides add W and the update in float32, in different orders. Where the two nearly cancel,
    the float32 rounding errors of the terms are larger than a bf16 step of the result. Values that
    differ by no more than those errors, two float32 steps of the largest value, count as equal.
    """
    ordered = []
    for tensor in (a, b):
        bits = tensor.view(torch.int16).int()
        ordered.append(torch.where(bits < 0, -(bits & 0x7FFF), bits))
    noise = 2 * torch.finfo(torch.float32).eps * float(b.abs().max())
    return int(((ordered[0] - ordered[1]).abs() * ((a.float() - b.float()).abs() > noise)).max())


def assert_equal_tensors(merged: Any, wanted: Any) -> None:
    found = merged.state_dict()
    assert found.keys() == wanted.state_dict().keys()
    for name, tensor in wanted.state_dict().items():
        assert found[name].dtype == tensor.dtype, name
        if tensor.dtype == torch.bfloat16:
            assert steps_apart(found[name], tensor) <= 1, name
        elif tensor.is_floating_point():
            apart = float((found[name] - tensor).norm() / tensor.norm().clamp(min=1e-30))
            assert apart <= 1e-6, (name, apart)
        else:
            assert torch.equal(found[name], tensor), name


@pytest.fixture(scope="module")
def bases(tmp_path_factory: pytest.TempPathFactory) -> Any:
    made: dict[tuple[str, torch.dtype], Path] = {}

    def get(family: str, dtype: torch.dtype = torch.float32) -> Path:
        if (family, dtype) not in made:
            folder = make_family(tmp_path_factory.mktemp(family), family)
            if dtype != torch.float32:
                open_model(folder).to(dtype).save_pretrained(folder)
            made[family, dtype] = folder
        return made[family, dtype]

    return get


# GPT-2 stores its layers transposed, so it is in the quick suite too.
MERGES = [
    *pairs(["llama", "gpt2"], FORMS, [torch.float32, torch.bfloat16]),
    *(variant(*case) for case in pairs(OTHER_FAMILIES, FORMS, [torch.float32, torch.bfloat16])),
]


@pytest.mark.parametrize(("family", "form", "dtype"), MERGES, ids=str)
def test_every_tensor_is_pefts(
    bases: Any, family: str, form: str, dtype: torch.dtype, tmp_path: Path
) -> None:
    base = bases(family, dtype)
    targets = ATTENTION if family in ("mixtral", "qwen3_moe") else {}
    model = adapted(base, tmp_path / "adapter", **FORMS[form], **targets)
    before = logits(model)
    told = yeto("--adapter", tmp_path / "adapter", "--out", tmp_path / "out", "--max-shard", "40kB")
    assert len(told["files"]) > 1
    assert told["dtype"] == ("fp32" if dtype == torch.float32 else "bf16")
    merged = open_model(tmp_path / "out")
    assert_equal_tensors(merged, model.merge_and_unload())
    if dtype == torch.float32:
        torch.testing.assert_close(logits(merged), before, rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize(
    "config",
    [
        {"target_modules": ["embed_tokens", "q_proj"]},
        {"target_modules": ["embed_tokens", "lm_head"], "use_dora": True},
        {"target_modules": ["q_proj"], "modules_to_save": ["lm_head", "embed_tokens"]},
        {"target_modules": ["q_proj"], "bias": "all"},
    ],
    ids=["embedding", "embedding-dora", "copies", "biases"],
)
def test_embeddings_heads_and_copies(bases: Any, config: dict[str, Any], tmp_path: Path) -> None:
    base = make_family(tmp_path / "base", "qwen2", tie_word_embeddings=False)
    model = adapted(base, tmp_path / "adapter", **config)
    yeto("--adapter", tmp_path / "adapter", "--out", tmp_path / "out")
    assert_equal_tensors(open_model(tmp_path / "out"), model.merge_and_unload())


TIED = {
    "head": {"target_modules": ["q_proj", "lm_head"]},
    "embedding": {"target_modules": ["q_proj", "embed_tokens"]},
    "both": {"target_modules": ["embed_tokens", "lm_head"]},
    "copy": {"target_modules": ["q_proj"], "modules_to_save": ["embed_tokens"]},
    "shared": {"target_modules": ["embed_tokens", "lm_head"], "ensure_weight_tying": True},
    "shared-copy": {
        "target_modules": ["q_proj"],
        "modules_to_save": ["embed_tokens"],
        "ensure_weight_tying": True,
    },
}


@pytest.mark.parametrize("family", ["llama", variant("gemma2")])
@pytest.mark.parametrize("trained", TIED)
def test_a_tied_base_keeps_the_logits(family: str, trained: str, tmp_path: Path) -> None:
    base = make_family(tmp_path / "base", family, tie_word_embeddings=True)
    model = adapted(base, tmp_path / "adapter", **TIED[trained])
    wanted = logits(model)
    given = ["--adapter", tmp_path / "adapter", "--out", tmp_path / "out"]
    told = yeto(*given)
    merged = open_model(tmp_path / "out")
    torch.testing.assert_close(logits(merged), wanted, rtol=1e-3, atol=1e-4)
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    stored = set(load_file(tmp_path / "out" / "model.safetensors"))
    shared = trained.startswith("shared")
    assert told["tied"] == ("shared" if shared else "untie")
    assert ("lm_head.weight" in stored) == (not shared)
    assert config.get("tie_word_embeddings", True) == shared
    shutil.rmtree(tmp_path / "out")
    if not shared:
        assert yeto(*given, "--tied", "refuse", code=64)["code"] == "E_CONFLICT"
        if trained != "both":
            assert "only the" in yeto(*given, "--tied", "both", code=64)["what"]
    if trained == "both":
        # One tensor that has both changes, which is what PEFT makes of it.
        yeto(*given, "--tied", "both")
        assert_equal_tensors(open_model(tmp_path / "out"), model.merge_and_unload())


def test_rows_for_new_tokens_come_along(tmp_path: Path) -> None:
    from peft import LoraConfig, get_peft_model

    base = make_family(tmp_path / "base", "llama", tie_word_embeddings=True)
    model = open_model(base)
    model.resize_token_embeddings(330)
    model = get_peft_model(model, LoraConfig(r=4, target_modules=["q_proj"])).eval()
    stir_all(model)
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=True)
    told = yeto("--adapter", tmp_path / "adapter", "--base", base, "--out", tmp_path / "out")
    merged = open_model(tmp_path / "out")
    assert told["tied"] == "shared" and merged.config.vocab_size == 330
    ids = torch.tensor([[5, 329, 321]])
    torch.testing.assert_close(logits(merged, ids), logits(model, ids), rtol=1e-3, atol=1e-4)


def stir_all(model: Any) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.add_(0.1 * torch.randn_like(parameter))


@VARIANT
def test_an_adapter_that_was_trained_on_nf4_goes_into_either_base(tmp_path: Path) -> None:
    from shared.models.saved_models import publish

    from yeto.learner.base import open_base

    base = make_family(tmp_path / "base", "llama", tie_word_embeddings=False)
    flags = ("--base-quantization", "nf4", "--lora-targets", "attention")
    trained = load(base, *flags)
    stir(trained)
    digest = open_base(str(base), fetch_weights=True).digest()
    given = replace(provenance(base), base_sha256=digest)
    saved = publish(tmp_path, trained, make_options(base, *flags), given)
    trained.model.eval()
    whole = yeto("--adapter", saved, "--out", tmp_path / "whole", "--check", "3")
    packed = yeto("--adapter", saved, "--out", tmp_path / "packed", "--check", "3", "--nf4-base")
    assert (whole["trained_on"], whole["merged_into"]) == ("nf4", "fp32")
    assert any("--nf4-base" in note for note in whole["notes"])
    assert packed["merged_into"] == "nf4" and packed["check"]["prompts"] == 3
    assert packed["check"]["largest"] < 1e-3 < whole["check"]["largest"]
    torch.testing.assert_close(
        logits(open_model(tmp_path / "packed")), logits(trained.model), rtol=1e-3, atol=1e-4
    )
    manifest = json.loads((tmp_path / "packed" / "yeto_manifest.json").read_text())
    assert manifest["merge"]["merged_into"] == "nf4" and manifest["parent"]["mode"] == "merge"


def test_all_files_of_a_model_are_there(tmp_path: Path) -> None:
    """Template file, added tokens, generation config, a left-over word on quantisation, code."""
    base = make_family(tmp_path / "base", "llama")
    adapted(base, tmp_path / "adapter")
    config = json.loads((base / "config.json").read_text())
    config |= {"quantization_config": {"quant_method": "gptq"}, "torch_dtype": "float32"}
    (base / "config.json").write_text(json.dumps(config))
    for name in ("chat_template.jinja", "added_tokens.json", "modeling_own.py", "LICENSE"):
        (base / name).write_text("{}")
    (base / "README.md").write_text("of the base")
    (base / "additional_chat_templates").mkdir()
    (base / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    shutil.move(base, tmp_path / "moved")
    given = ["--adapter", tmp_path / "adapter", "--out", tmp_path / "out"]
    refused = yeto(*given, code=66)
    assert "--base" in refused["hint"][0] and str(base) in refused["why"]
    yeto(*given, "--base", tmp_path / "moved", "--dtype", "bf16")
    names = {path.name for path in (tmp_path / "out").iterdir()}
    assert names >= {"chat_template.jinja", "added_tokens.json", "modeling_own.py", "LICENSE",
                     "generation_config.json", "tokenizer.json"}  # fmt: skip
    assert (tmp_path / "out/additional_chat_templates/tool_use.jinja").read_text() == "tools"
    assert not names & {"README.md", "merge_progress.txt"}
    config = json.loads((tmp_path / "out" / "config.json").read_text())
    assert "quantization_config" not in config and config["torch_dtype"] == "bfloat16"
    assert open_model(tmp_path / "out").dtype == torch.bfloat16


@pytest.mark.parametrize("where", ["file", "config", "list", "adapter"])
def test_the_bases_template_stays_unless_the_adapter_has_one(where: str, tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    base, folder = make_family(tmp_path / "base", "llama"), tmp_path / "adapter"
    adapted(base, folder)
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(base / name, folder)
    (base / "chat_template.jinja").write_text("wanted" if where == "file" else "another")
    if where in ("config", "list"):
        (base / "chat_template.jinja").unlink()
    if where != "file":
        path = (folder if where == "adapter" else base) / "tokenizer_config.json"
        template = [{"name": "default", "template": "wanted"}] if where == "list" else "wanted"
        path.write_text(json.dumps(json.loads(path.read_text()) | {"chat_template": template}))
    yeto("--adapter", folder, "--out", tmp_path / "out")
    assert AutoTokenizer.from_pretrained(tmp_path / "out").chat_template == "wanted"


CHILD = """
import resource, subprocess, sys
done = subprocess.run(sys.argv[1:], stdout=subprocess.DEVNULL)
print(done.returncode, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)
"""


@pytest.mark.slow(reason="writes 1.4 GB")
def test_memory_does_not_grow_with_the_model(tmp_path: Path) -> None:
    base = make_family(tmp_path / "base", "llama", hidden_size=64, num_attention_heads=4)
    tensors = load_file(base / "model.safetensors")
    for i in range(6):  # beside the model's own; 100 MB each
        tensors[f"model.more.{i}.weight"] = torch.zeros(25_000, 1000)
    tensors["model.more.6.weight"] = torch.ones(1000, 25_000)
    save_file(tensors, base / "model.safetensors", {"format": "pt"})
    folder = tmp_path / "adapter"
    folder.mkdir()
    (folder / "adapter_config.json").write_text('{"peft_type": "LORA", "lora_alpha": 8}')
    factors = {"lora_A": torch.ones(8, 25_000), "lora_B": torch.ones(1000, 8)}
    names = {f"model.more.6.{name}.weight": factor for name, factor in factors.items()}
    save_file(names, folder / "adapter_model.safetensors")
    merge = [os.environ["YETO_BIN"], "merge", "--adapter", folder, "--base", base]
    # A child of a small process: memory of the parent counts until the program is replaced.
    done = subprocess.run(
        [sys.executable, "-S", "-c", CHILD, *map(str, merge), "--out", str(tmp_path / "out")],
        capture_output=True,
        text=True,
        check=True,
    )
    code, kilobytes = map(int, done.stdout.split())
    assert code == 0, done.stderr
    adapter = (folder / "adapter_model.safetensors").stat().st_size
    assert kilobytes * 1024 <= adapter + (256 << 20)
    merged = load_file(tmp_path / "out" / "model.safetensors")["model.more.6.weight"]
    assert torch.equal(merged, torch.full((1000, 25_000), 9.0))


def demo_model() -> Path:
    """Downloads the demo's model if need be. The test process itself is offline."""
    command = [sys.executable, str(ROOT / "scripts" / "demo_model.py")]
    online = os.environ | {"HF_HUB_OFFLINE": "0"}
    return Path(subprocess.check_output(command, env=online, text=True).strip())


@pytest.mark.slow(reason="repeats the llama case with a downloaded model of 135M parameters")
def test_the_demos_model_is_merged_as_by_peft(tmp_path: Path) -> None:
    base = demo_model()
    model = adapted(base, tmp_path / "adapter", torch.float32, r=16, lora_alpha=32)
    prompts = [torch.arange(i, i + 12)[None] * 7 for i in range(8)]
    wanted = [logits(model, ids) for ids in prompts]
    told = yeto("--adapter", tmp_path / "adapter", "--out", tmp_path / "out", "--dtype", "fp32")
    assert told["changed"] == 210
    merged = open_model(tmp_path / "out")
    found = merged.state_dict()
    for name, tensor in model.merge_and_unload().state_dict().items():
        rows = torch.randint(len(tensor), (64,)) if "_proj" in name else torch.arange(len(tensor))
        ours, theirs = found[name][rows], tensor[rows]
        assert float((ours - theirs).norm() / theirs.norm()) <= 1e-6, name
    for ids, before in zip(prompts, wanted, strict=True):
        torch.testing.assert_close(logits(merged, ids), before, rtol=1e-3, atol=1e-3)


VLLM_LOGPROBS = """
import json, os, pathlib, sys
from vllm import LLM, SamplingParams
served = LLM(
    "out", dtype="float32", max_model_len=64, enforce_eager=True, gpu_memory_utilization=0.1,
    kv_cache_memory_bytes=1 << 26, distributed_executor_backend="uni",
)
greedy = SamplingParams(temperature=0, max_tokens=1, logprobs=5)
(answer,) = served.generate({"prompt_token_ids": json.loads(sys.argv[1])}, greedy)
likeliest = [(token, one.logprob) for token, one in answer.outputs[0].logprobs[0].items()]
pathlib.Path("logprobs.json").write_text(json.dumps(likeliest))
os._exit(0)  # How vLLM shuts down is not the subject.
"""
VLLM_VARIABLES = {
    "VLLM_HOST_IP": "127.0.0.1",
    "VLLM_NO_USAGE_STATS": "1",
    "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    "VLLM_ENABLE_V1_MULTIPROCESSING": "0",
    "GLOO_SOCKET_IFNAME": "lo",
    "TRITON_INTERPRET": "0",
    "TORCHDYNAMO_DISABLE": "1",
}


@pytest.mark.slow(reason="starts vLLM")
def test_vllm_answers_with_a_merged_model_as_base_and_adapter_do(tmp_path: Path) -> None:
    base = make_family(tmp_path / "base", "llama", hidden_size=128)  # Heads of 32, as vLLM needs.
    model = adapted(base, tmp_path / "adapter")
    yeto("--adapter", tmp_path / "adapter", "--out", tmp_path / "out")
    python = engine_envs.engine_python("vllm")
    command = [*engine_envs.LOOPBACK_ONLY, python, "-c", VLLM_LOGPROBS, str(IDS[0].tolist())]
    subprocess.run(command, cwd=tmp_path, env=os.environ | VLLM_VARIABLES, check=True, timeout=900)
    found = dict(json.loads((tmp_path / "logprobs.json").read_text()))
    logprobs, tokens = logits(model)[0, -1].log_softmax(0).topk(5)
    wanted = dict(zip(tokens.tolist(), logprobs.tolist(), strict=True))
    assert found == pytest.approx(wanted, abs=1e-4)
