# SPDX-License-Identifier: Apache-2.0
"""Policies of a tiny model, and the checks that every real engine must pass. The reference is
always Transformers with PEFT, loaded from the policy's files.

`python rl_engine_fixtures.py ENGINE PYTHON FOLDER` runs the checks on one server and its restart.
"""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import psutil
import pytest
import torch

from shared.models.model_fixtures import make_family
from yeto import engines
from yeto.engines import open_engines
from yeto.engines.sglang import Sglang
from yeto.environments.interpreter import inspect
from yeto.learner.options import parse
from yeto.rl.ports import Policy, Probe, Sampling
from yeto.rl.releases import Fetcher, Publisher
from yeto.rl.stores import open_store

TOLERANCE = 2e-4
PROMPT = [5, 17, 101, 33, 250, 9, 64, 12, 200, 41, 7, 88, 19, 140, 77, 3, 58, 211, 96, 30]


def engine_options(model, *flags):
    fixed = ["--training-mode", "rl", "--data", "unused", "--out-dir", "unused", "--lora-r", "4"]
    fixed += ["--reward-function", "math"] + ([] if "--device" in flags else ["--device", "cpu"])
    return parse(["--model", str(model), *fixed, *flags])


def make_base(folder):
    """A Llama with tied embeddings, whose generation config would change every sample."""
    shape = dict(hidden_size=128, num_attention_heads=2, num_key_value_heads=1)
    shape |= dict(intermediate_size=64)  # vLLM and SGLang have no kernels for smaller sizes.
    make_family(folder, "llama", tie_word_embeddings=True, max_position_embeddings=1024, **shape)
    unwanted = '{"do_sample": true, "temperature": 0.2, "top_k": 2, "repetition_penalty": 3.0}'
    (folder / "generation_config.json").write_text(unwanted)
    return folder


def load_reference(folder, base=None):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(
        base or folder, dtype=torch.float32, attn_implementation="eager"
    )
    return (PeftModel.from_pretrained(model, folder) if base else model).eval()


@torch.no_grad()
def reference_logprobs(model, ids, sampling=None):
    """Of ids[1:], from one forward pass without a cache."""
    sampling = sampling or Sampling(1, ())
    scores = model(input_ids=torch.tensor([ids[:-1]])).logits[0] / sampling.temperature
    scores, order = scores.sort(descending=True)
    if sampling.top_k:
        scores[:, sampling.top_k :] = -torch.inf
    if sampling.top_p < 1:
        shares = scores.softmax(-1)
        scores[shares.cumsum(-1) - shares >= sampling.top_p] = -torch.inf
    return scores.log_softmax(-1)[order == torch.tensor(ids[1:])[:, None]]


@dataclass(frozen=True)
class Version:
    policy: Policy
    reference: Any


def version_of(folder, version, base=None):
    """The policy in a folder, which is an adapter if it has a base."""
    reference = load_reference(folder, base)
    probe = Probe(PROMPT, reference_logprobs(reference, PROMPT).tolist(), TOLERANCE)
    return Version(Policy(folder, version, base is not None, probe), reference)


def make_full(base, folder, version):
    """Every tensor differs from the base's."""
    model = load_reference(base)
    torch.manual_seed(version)
    for parameter in model.parameters():
        parameter.data += 0.02 * torch.randn_like(parameter)
    model.save_pretrained(folder)
    return version_of(folder, version)


def make_adapter(base, folder, version, **lora):
    from peft import LoraConfig, get_peft_model

    torch.manual_seed(version)
    config = LoraConfig(**{"r": 4, "lora_alpha": 8, "target_modules": "all-linear"} | lora)
    model = get_peft_model(load_reference(base), config)
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data += 0.05 * torch.randn_like(parameter)
    model.save_pretrained(folder, save_embedding_layers=False)
    return version_of(folder, version, base)


def make_delta(base, folder, version):
    """The folder that a reader builds from a bf16 model and a delta on top of it."""
    store = open_store(str(folder / "store"))
    publisher = Publisher(store, folder / "writer", "delta", 16, 2, {})
    fetcher = Fetcher(store, folder / "reader")
    for number in (version - 1, version):
        model = load_reference(base).bfloat16()
        for parameter in model.parameters() if number == version else ():
            parameter.data.view(-1)[::20] *= 1.25
        model.save_pretrained(folder / "export")
        written = version_of(folder / "export", number)
        release = publisher.publish(folder / "export", number, written.policy.probe)
        policy = fetcher.fetch(release.key)
    assert release.kind == "delta"
    return Version(policy, written.reference)


def assert_matches(generation, prompt, sampling, *versions):
    """Each span has the log-probs that its version gives to the whole sequence."""
    references = {one.policy.version: one.reference for one in versions}
    assert [span.version for span in generation.versions] == list(references)
    edges = [0, *(span.end for span in generation.versions)]
    assert [span.begin for span in generation.versions] == edges[:-1]
    assert edges[-1] == len(generation.ids) == len(generation.logprobs)
    for begin, end, version in generation.versions:
        expected = reference_logprobs(references[version], [*prompt, *generation.ids], sampling)
        expected = expected[len(prompt) - 1 :][begin:end]
        gap = (torch.tensor(generation.logprobs[begin:end]) - expected).abs().max()
        assert gap < TOLERANCE, f"version {version} is off by {gap} with {sampling}"


async def check_activation(engine, version):
    await engine.activate(version.policy)
    plain = Sampling(6, (), seed=1)
    warm = replace(plain, temperature=0.7)
    cases = [(PROMPT, plain), (PROMPT, warm), (PROMPT[:1], replace(warm, top_k=5))]
    cases += [(PROMPT[:7], replace(warm, top_p=0.6))]
    cases += [(PROMPT * 8, plain)]  # It fills a block of the prefix cache, under every version.
    if engine._settings.options.rollout_engine != "sglang":  # It is refused there.
        cases += [(PROMPT, replace(plain, top_k=8, top_p=0.7))]
    generations = await asyncio.gather(*(engine.generate(*case) for case in cases))
    for generation, case in zip(generations, cases, strict=True):
        assert (len(generation.ids), generation.finish) == (6, "length")
        assert_matches(generation, *case, version)
    prompts = [list(PROMPT[start:]) for start in range(8)]  # Enough that some share a batch.
    for ids, scores in zip(prompts, await asyncio.gather(*map(engine.score, prompts)), strict=True):
        expected = reference_logprobs(version.reference, ids)
        torch.testing.assert_close(scores, expected.tolist(), atol=TOLERANCE, rtol=0)


async def check_evaluation(engine, version):
    """It may sample in ways that the server was not started for."""
    plain = Sampling(6, (), seed=1, trains=False)
    for change in ({"top_p": 0.3}, {"top_k": 1}, {"top_k": 3}, {"top_k": 1_000_000}):
        sampling = replace(plain, **change)
        new = await engine.generate(PROMPT, sampling)
        expected = reference_logprobs(version.reference, [*PROMPT, *new.ids], sampling)
        assert len(new.ids) == 6 and expected[-6:].isfinite().all(), change


async def check_scores(engine, version):
    """As a teacher is asked: at once, and with prefixes that are in the cache."""
    sequences = [PROMPT * 8 + PROMPT[::-1] * count for count in (0, 1, 20, 20)]
    scores = await asyncio.gather(*map(engine.score, sequences))
    for ids, found in zip(sequences, scores, strict=True):
        expected = reference_logprobs(version.reference, ids).tolist()
        assert found == pytest.approx(expected, abs=TOLERANCE)


async def check_seeds_and_stop_tokens(engine, seeded):
    sampling = Sampling(12, (), temperature=2.0, seed=3, top_k=0 if seeded else 1)
    first = await engine.generate(PROMPT, sampling)
    other = await engine.generate(PROMPT, replace(sampling, seed=4))
    stopped = await engine.generate(PROMPT, replace(sampling, stop_ids=[first.ids[5]]))
    assert (other.ids != first.ids) == seeded
    assert (stopped.ids, stopped.finish) == (first.ids[: first.ids.index(first.ids[5]) + 1], "stop")


async def check_adjustments(engine):
    async def greedy(**adjustments):
        sampling = Sampling(24, (), top_k=1, trains=False, adjustments=adjustments)
        return list((await engine.generate(PROMPT, sampling)).ids)

    plain = await greedy()
    assert await greedy(logit_bias={"7": 100}, min_p=0.1) == [7] * 24 != plain
    for name in "frequency_penalty", "presence_penalty", "repetition_penalty":
        assert len(set(await greedy(**{name: 2}))) > len(set(plain)), name


async def start_long_request(engine, sampling):
    """Returns once the server has sent some of its tokens."""
    (slot,) = engine._slots
    wanted, sampling = slot.events + 3, replace(sampling, stream_interval=4)
    request = asyncio.create_task(engine.generate(PROMPT, sampling))
    while slot.events < wanted and not request.done():
        await asyncio.sleep(0.001)  # Polls; the pool has no event for a received token.
    return request


async def check_update_during_a_request(engine, old, new):
    sampling = Sampling(200, (), temperature=0.7, seed=5)
    await engine.activate(old.policy)
    request = await start_long_request(engine, sampling)
    await engine.activate(new.policy)
    generation = await request
    assert len(generation.ids) == 200
    assert_matches(generation, PROMPT, sampling, old, new)


async def check_held_tokens_survive_an_update(engine, old, new):
    """SGLang and vLLM send only the first token of this response by themselves."""
    sampling, (slot,) = Sampling(200, (), seed=7, stream_interval=1000), engine._slots
    await engine.activate(old.policy)
    request = asyncio.create_task(engine.generate(PROMPT, sampling))
    while not (slot.answered or request.done()):
        await asyncio.sleep(0.001)  # Polls; the pool has no event for a received token.
    events = slot.events
    assert_matches(await engine.generate(PROMPT, Sampling(20, ())), PROMPT, Sampling(20, ()), old)
    assert slot.events - events <= 2 or engine._settings.options.rollout_engine == "hf"
    await engine.activate(new.policy)
    generation = await request
    assert generation.versions[0].end >= 20
    assert_matches(generation, PROMPT, sampling, old, new)


def servers():
    """The engines that this process has started."""
    children = psutil.Process().children()
    return [child for child in children if "--host=127.0.0.1" in child.cmdline()]


async def check_killed_server(engine, current):
    sampling = Sampling(200, (), seed=6)
    request = await start_long_request(engine, sampling)
    (server,) = servers()
    os.kill(server.pid, signal.SIGKILL)
    generation = await request
    assert len(generation.ids) == 200 and servers()[0].pid != server.pid
    assert_matches(generation, PROMPT, sampling, current)


def check_key_is_hidden(scratch):
    (server,) = servers()
    key = server.environ().get("YETO_ENGINE_KEY", "")
    assert len(key) >= 32
    for process in (server, *server.children(recursive=True)):
        assert key not in " ".join(process.cmdline())
    assert key not in (scratch / "engine-0.log").read_text()


async def check_everything(folder, *flags, before_kill, seeded=True):
    """The server is killed at the end of the checks, after a call of `before_kill`."""
    base = make_base(folder / "base")
    adapters = [make_adapter(base, folder / f"adapter-{n}", n) for n in (1, 2)]
    models = [make_full(base, folder / f"full-{n}", n) for n in (3, 4)]
    delta = make_delta(base, folder / "delta", 6)
    options = engine_options(base, *flags)
    async with open_engines(options, base, folder / "scratch", [0], True) as engine:
        for version in (*adapters, models[0], delta, adapters[0]):
            await check_activation(engine, version)
        await check_evaluation(engine, adapters[0])
        await check_seeds_and_stop_tokens(engine, seeded)
        await check_adjustments(engine)
        await check_update_during_a_request(engine, *adapters)
        await check_held_tokens_survive_an_update(engine, *adapters)
        await check_update_during_a_request(engine, *models)
        await engine.sleep()
        await engine._slots[0].server.sleep()  # The pool makes these two calls only on GPUs.
        await engine._slots[0].server.wake()
        await check_activation(engine, adapters[1])
        check_key_is_hidden(folder / "scratch")
        if "vllm" in flags:
            with pytest.raises(OSError, match="401"):
                urlopen(engine._slots[0].server._url + "/collective_rpc", b"{}")
        assert engine.note == "" and engine._slots[0].activations == 12  # It was never restarted.
        before_kill()
        await check_activation(engine, adapters[0])
        await check_killed_server(engine, adapters[0])
    assert not servers()


def main(name, python, folder):
    flags = ["--rollout-engine", name, "--rollout-python", python]
    engines.LIMITS = replace(engines.LIMITS, restarts=1)
    with pytest.MonkeyPatch.context() as patch:
        if name == "sglang":
            # With its shims it serves adapters as on GPUs. The last one is merged.
            patch.setattr(Sglang, "supports_lora", classmethod(lambda _cls, _settings: True))
            flags += ["--rollout-engine-arg=--lora-backend=torch_native", "--rollout-top-p=0.6"]
        # On CPU, SGLang 0.5.23 ignores seeds.
        seeded = name != "sglang" or inspect(python, name).version_of([name]) != "0.5.23"
        asyncio.run(check_everything(Path(folder), *flags, before_kill=patch.undo, seeded=seeded))


if __name__ == "__main__":
    main(*sys.argv[1:])
