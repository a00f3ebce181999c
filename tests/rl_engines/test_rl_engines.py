# SPDX-License-Identifier: Apache-2.0
"""The real engines, compared with Transformers and PEFT."""

import asyncio
import math
import sys
from collections import Counter
from dataclasses import replace

import pytest
from shared import engine_envs
from shared.combinations import slow_except
from shared.models.family_fixtures import PUBLISHED, make_published, open_published
from shared.models.model_fixtures import load, make_family, stir
from shared.paths import SHARED
from shared.rl import rl_engine_fixtures as fixtures
from shared.rl.isolation import run_isolated
from shared.rl.rl_engine_fixtures import PROMPT, TOLERANCE, Version, assert_matches, engine_options

from yeto.engines import open_engines
from yeto.engines.hf_decoder import Decoder, Request
from yeto.engines.hf_model import Model
from yeto.errors import YetoError
from yeto.rl.ports import Generation, Policy, Probe, Sampling
from yeto.rl.samples import VersionSpan

slow = pytest.mark.slow(reason="a wide matrix, or a server that takes long to start")


@slow
@pytest.mark.parametrize("name", ["hf", "vllm", "sglang", "locked_sglang"])
def test_an_engine_serves_every_kind_of_release_and_survives_a_kill(name, tmp_path, monkeypatch):
    if name == "locked_sglang":
        monkeypatch.setenv("YETO_TEST_SGLANG_PATH", str(engine_envs.install(name)))
        name = "sglang"
    python = sys.executable if name == "hf" else engine_envs.engine_python(name)
    run_isolated(fixtures.__file__, name, python, tmp_path)


@slow
@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_5_moe"])
def test_vllm_applies_every_module_of_a_qwen3_5_adapter(family, tmp_path, monkeypatch):
    vision = f"{engine_envs.LISTS / 'vision_shims'}:{engine_envs.install('vision')}"
    monkeypatch.setenv("YETO_TEST_VLLM_PATH", vision)
    script = SHARED / "rl/rl_qwen_adapters.py"
    run_isolated(script, engine_envs.engine_python("vllm"), tmp_path, family)


@slow
def test_vllm_serves_adapters_and_new_weights_of_a_mixture_of_experts(tmp_path):
    script = SHARED / "rl/rl_expert_engine.py"
    run_isolated(script, engine_envs.engine_python("vllm"), tmp_path)


@slow
@pytest.mark.parametrize(
    "flags",
    [
        ("--dora",),
        ("--train-modules", "embed_tokens,lm_head", "--untie"),
    ],
)
def test_an_adapter_that_an_engine_cannot_serve_is_merged(flags, tmp_path):
    base = fixtures.make_base(tmp_path / "base")
    trained = load(base, *flags)
    trained.model.eval()

    async def check():
        scratch = tmp_path / "scratch"
        async with open_engines(engine_options(base, *flags), base, scratch, [0], True) as engine:
            for version in (1, 2):
                stir(trained)
                folder = tmp_path / f"adapter-{version}"
                trained.model.save_pretrained(folder, save_embedding_layers=False)
                logprobs = fixtures.reference_logprobs(trained.model, PROMPT).tolist()
                policy = Policy(folder, version, True, Probe(PROMPT, logprobs, TOLERANCE))
                await fixtures.check_activation(engine, Version(policy, trained.model))
            assert len(list(engine.merge_root.glob("merged-*"))) == 1
        assert not list(engine.merge_root.glob("merged-*"))

    asyncio.run(check())


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return fixtures.make_base(tmp_path_factory.mktemp("base"))


def decode(model, arrivals, batch_size=64, prefill_tokens=4096):
    """`arrivals[n]` are the requests that arrive before step n. Returns the tokens of each step."""
    decoder, steps = Decoder(model, batch_size, prefill_tokens), []
    while (tokens := decoder.step(arrivals.get(len(steps), []))) or len(steps) < max(arrivals):
        steps.append(tokens)
    return steps


def generation_of(request, steps):
    tokens = [token for step in steps for token in step if token.request is request]
    ids, logprobs = [token.id for token in tokens], [token.logprob for token in tokens]
    return Generation(ids, logprobs, [VersionSpan(0, len(ids), 0)], "length")


def check_ragged_batches(folder, reference):
    """Rows of several lengths join, branch and leave. All outgrow a sliding window of 7."""
    cases = [(20, 3, 0), (20, 9, 0), (3, 12, 0), (1, 10, 2), (11, 4, 2), (11, 6, 2), (17, 5, 6)]
    arrivals, requests = {}, []
    for seed, (length, new, step) in enumerate(cases):
        requests.append(Request(PROMPT[:length], Sampling(new, (), 0.9, seed=seed)))
        arrivals.setdefault(step, []).append(requests[-1])
    steps = decode(Model(folder, "cpu", "float32"), arrivals)
    version = Version(Policy(folder, 0, False), reference)
    for request, (length, new, _) in zip(requests, cases, strict=True):
        generation = generation_of(request, steps)
        assert len(generation.ids) == new
        assert_matches(generation, PROMPT[:length], request.sampling, version)


@pytest.mark.parametrize(
    "family", slow_except(["gemma2", "mamba", "mistral", "gpt2", "phi", "mixtral"], "gemma2")
)
def test_hf_batches_sliding_window_and_recurrent_models(family, tmp_path):
    changes = {"attn_logit_softcapping": 0.5} if family == "gemma2" else {}
    folder = make_family(tmp_path, family, **changes)
    check_ragged_batches(folder, fixtures.load_reference(folder))


@slow
@pytest.mark.parametrize("family", PUBLISHED)
def test_hf_batches_the_published_families(family, tmp_path, monkeypatch):
    folder = make_published(tmp_path, family)
    check_ragged_batches(folder, reference := open_published(folder))
    check_conversations(folder, reference, monkeypatch)
    check_common_prefixes(folder, reference, monkeypatch)


def check_common_prefixes(folder, reference, monkeypatch):
    """Three waves of prompts begin with 12 equal tokens, which outgrow a sliding window of 7. The
    second wave takes the places of rows that have left, and finds their keys."""
    monkeypatch.setattr("yeto.engines.hf_decoder._PREFILL_PADDING", 20)
    monkeypatch.setattr("yeto.engines.hf_cache._PREFIX_TOKENS_MIN", 8)
    model, shapes = Model(folder, "cpu", "float32"), []
    compute = model.next_logits
    model.next_logits = lambda ids, *rest: shapes.append(tuple(ids.shape)) or compute(ids, *rest)
    waves = {0: [(8, 9), (1, 2), (3, 2), (5, 2)], 3: [(2, 4), (6, 3)], 5: [(15, 3), (1, 3)]}
    prompts, arrivals = {}, {}
    for step, wave in waves.items():
        for own, new in wave:
            prompt = PROMPT[:12] + [20 + len(prompts)] + PROMPT[: own - 1]
            request = Request(list(prompt), Sampling(new, (), seed=len(prompts)))
            prompts[request] = prompt
            arrivals.setdefault(step, []).append(request)
    steps = decode(model, arrivals, prefill_tokens=32)
    version = Version(Policy(folder, 0, False), reference)
    for request, prompt in prompts.items():
        assert request.generated == request.sampling.max_tokens
        assert_matches(generation_of(request, steps), prompt, request.sampling, version)
    prefills = [shape for shape in shapes if shape[1] > 1]
    if model.allows_padding:
        assert prefills == [(1, 12), (4, 8), (2, 6), (2, 15)]
    else:
        assert sum(map(math.prod, prefills)) == sum(map(len, prompts.values()))


@pytest.mark.parametrize("family", slow_except(["gemma2", "mamba", "gpt2"], "gemma2", "mamba"))
def test_hf_computes_the_common_prefix_of_prompts_once_if_the_model_allows(
    family, tmp_path, monkeypatch
):
    folder = make_family(tmp_path, family)
    check_common_prefixes(folder, fixtures.load_reference(folder), monkeypatch)


@slow
def test_hf_appends_to_its_cache_without_copying_it_for_each_token(base, monkeypatch):
    model, keys = Model(base, "cpu", "float32"), []
    compute = model.next_logits

    def record(ids, mask, cache, shifts):
        logits = compute(ids, mask, cache, shifts)
        keys.append(cache.layers[0].keys)
        return logits

    monkeypatch.setattr(model, "next_logits", record)
    requests = {n: Request(PROMPT[:n], Sampling(95 - n, (), seed=n)) for n in (3, 20)}
    steps = decode(model, {0: list(requests.values())})
    assert len({one.untyped_storage().data_ptr() for one in keys}) == 5  # For 92 steps.
    version = Version(Policy(base, 0, False), fixtures.load_reference(base))
    for length, request in requests.items():
        assert_matches(generation_of(request, steps), PROMPT[:length], request.sampling, version)


def check_conversations(folder, reference, monkeypatch):
    """Two agents fill the batch. Each turn drops its last two tokens, as after a stop string."""
    monkeypatch.setattr("yeto.engines.hf_cache._PREFIX_TOKENS_MIN", 4)
    model, computed = Model(folder, "cpu", "float32"), []
    compute = model.next_logits
    model.next_logits = lambda ids, *rest: computed.append(ids.numel()) or compute(ids, *rest)
    decoder, version = Decoder(model, 2, 4096), Version(Policy(folder, 0, False), reference)
    prompts = [PROMPT[:9], PROMPT[2:7]]
    for turn in range(4):
        if turn == 3:
            decoder.clear()
        computed.clear()
        requests = [
            Request(list(ids), Sampling(4 + n, (), seed=n)) for n, ids in enumerate(prompts)
        ]
        steps = [decoder.step(requests[1:]), decoder.step(requests[:1]), *iter(decoder.step, [])]
        for request, prompt in zip(requests, prompts, strict=True):
            assert_matches(generation_of(request, steps), prompt, request.sampling, version)
        if turn in (1, 2) and model.allows_padding:
            assert sum(computed) <= 7 + 2 * 3
        else:
            assert sum(computed) == 7 + sum(map(len, prompts))
        prompts = [request.ids[:-2] + PROMPT[:3] for request in requests]


@pytest.mark.parametrize("family", ["gemma2", "mamba"])
def test_hf_computes_only_the_new_tokens_of_a_turn_if_the_model_allows(
    family, tmp_path, monkeypatch
):
    folder = make_family(tmp_path, family)
    check_conversations(folder, fixtures.load_reference(folder), monkeypatch)


def test_hf_keeps_the_batches_and_prefixes_of_adapters_apart(base, tmp_path, monkeypatch):
    monkeypatch.setattr("yeto.engines.hf_decoder._PREFILL_PADDING", 4)
    monkeypatch.setattr("yeto.engines.hf_cache._PREFIX_TOKENS_MIN", 4)
    model, versions = Model(base, "cpu", "float32"), {None: fixtures.version_of(base, 0)}
    for number, name in enumerate("ab", 1):
        reference = fixtures.make_adapter(base, tmp_path / name, number, r=4 * number).reference
        versions[name] = Version(Policy(base, 0, False), reference)
        model.add_adapter(name, tmp_path / name)
    # Equal prompts arrive together, and then each after another adapter has finished with it.
    names = {0: ["a", None, "b", "a"], 20: ["b"], 30: ["a"], 40: [None]}
    arrivals = {
        step: [Request(PROMPT[: 9 + step // 10], Sampling(6, (), adapter=one)) for one in some]
        for step, some in names.items()
    }
    arrivals[50] = [
        Request([*PROMPT[5:15], n], Sampling(6, (), adapter=one)) for n, one in enumerate("abab")
    ]
    steps = decode(model, arrivals)
    for request in sum(arrivals.values(), []):
        found, version = generation_of(request, steps), versions[request.sampling.adapter]
        assert_matches(found, request.ids[:-6], request.sampling, version)


def test_hf_refuses_a_model_with_a_cache_of_its_own(tmp_path):
    from transformers import RwkvConfig, RwkvForCausalLM

    config = RwkvConfig(vocab_size=32, hidden_size=8, num_hidden_layers=2)
    RwkvForCausalLM(config).save_pretrained(tmp_path)
    with pytest.raises(YetoError, match="does not support the cache of rwkv"):
        Model(tmp_path, "cpu", "float32")


def test_hf_computes_equal_rows_once_and_drops_finished_ones(base, monkeypatch):
    model, shapes = Model(base, "cpu", "float32"), []
    compute = model.next_logits
    record = lambda ids, *rest: shapes.append(tuple(ids.shape)) or compute(ids, *rest)  # noqa: E731
    monkeypatch.setattr(model, "next_logits", record)
    long = [Request(PROMPT[:5], Sampling(4, (), top_k=1)) for _ in range(8)]
    short = [Request(PROMPT[:3], Sampling(2, (), top_k=1)) for _ in range(8)]
    late = Request(PROMPT[:2], Sampling(1, ()))
    steps = decode(model, {0: long + short, 2: [late]})
    assert shapes == [(2, 5), (2, 1), (1, 1), (1, 2), (1, 1)]
    assert [len(step) for step in steps] == [16, 16, 9, 8]


def test_hf_gives_a_seed_the_same_tokens_in_any_batch_and_after_an_interruption(base):
    model, sampling = Model(base, "cpu", "float32"), Sampling(8, (), 2.0, seed=1)
    alone, crowded = Request(PROMPT[:6], sampling), Request(PROMPT[:6], sampling)
    decode(model, {0: [alone]})
    others = [Request(PROMPT[: 3 + n], replace(sampling, seed=n + 2)) for n in range(6)]
    steps = decode(model, {0: others, 1: [crowded]}, batch_size=3, prefill_tokens=8)
    continued = Request(alone.ids[:9], replace(sampling, max_tokens=5))
    decode(model, {0: [continued]})
    assert alone.ids == crowded.ids == continued.ids
    assert max(sum(not token.is_last for token in step) for step in steps) == 3
    assert all(other.generated == 8 for other in others)


def test_hf_draws_tokens_as_often_as_their_log_probs_say(base):
    sampling, count = Sampling(1, (), 1.5, top_k=6), 4000
    requests = [Request(PROMPT[: 4 + n % 2], replace(sampling, seed=n)) for n in range(2 * count)]
    (tokens,) = decode(Model(base, "cpu", "float32"), {0: requests}, batch_size=2 * count)
    drawn = Counter((len(token.request.ids), token.id, token.logprob) for token in tokens)
    assert len(drawn) == 12
    for (_, _, logprob), times in drawn.items():
        assert times / count == pytest.approx(math.exp(logprob), abs=0.03)


@pytest.mark.parametrize(
    ("family", "lora"), [("llama", {"use_rslora": True}), ("gpt2", {"fan_in_fan_out": True})]
)
def test_hf_applies_adapters_as_peft_does(family, lora, tmp_path, monkeypatch):
    folder = make_family(tmp_path / "base", family)
    policy = fixtures.make_adapter(folder, tmp_path / "adapter", 1, **lora).policy
    model = Model(folder, "cpu", "float32")
    before = model.score(PROMPT)
    for merged_up_to in (10**9, 0):
        monkeypatch.setattr("yeto.engines.hf_model._MERGED_PARAMETERS_MAX", merged_up_to)
        model.set_adapter(policy.folder)
        assert model.score(PROMPT) == pytest.approx(policy.probe.logprobs, abs=TOLERANCE)
    model.set_adapter(None)
    assert model.score(PROMPT) == pytest.approx(before)
