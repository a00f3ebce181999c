# SPDX-License-Identifier: Apache-2.0
"""The hf engine of a colocated LoRA run uses the trainer's weights."""

import sys

import pytest
import torch
from shared.models.model_fixtures import stir
from shared.rl import rl_engine_fixtures as fixtures
from shared.rl.fake_pool import in_event_loop
from shared.rl.rl_engine_fixtures import PROMPT, Version, assert_matches, engine_options
from shared.rl.rl_runs import lab, rl  # noqa: F401
from shared.rl.rl_trainer_fixtures import native, open_plain

from yeto.engines import can_share_base, open_engines
from yeto.engines.settings import Settings
from yeto.errors import YetoError
from yeto.rl.ports import Policy, Sampling


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return fixtures.make_base(tmp_path_factory.mktemp("base"))


def release(trainer, folder, version):
    stir(trainer.parameters(), 0.02)
    probe = trainer.export(folder := folder / str(version), PROMPT)
    return Version(Policy(folder, version, True, probe), open_plain(trainer.base.path, folder))


def opened(base, model, tmp_path):
    options = engine_options(base)
    return open_engines(options, base, tmp_path / "scratch", [0], True, shared_model=model)


def addresses(module):
    return {one.data_ptr() for one in module.parameters() if not one.requires_grad}


@pytest.mark.parametrize("merged_up_to", [0, 10**9])
@in_event_loop
async def test_turns_move_no_weights_and_change_none(base, tmp_path, monkeypatch, merged_up_to):
    monkeypatch.setattr("yeto.engines.hf_model._MERGED_PARAMETERS_MAX", merged_up_to)
    monkeypatch.setattr(Settings, "sleeps", True)  # As on a GPU.
    trainer = native(base).trainer
    trained, model, moved = trainer.parameters().base, trainer.share_base(), []
    before = {one: one.clone() for one in trained.parameters() if not one.requires_grad}
    monkeypatch.setattr("yeto.rl.trainers.native.offload", lambda *_: moved.append("trainer"))
    monkeypatch.setattr(model._module, "to", moved.append)
    async with opened(base, model, tmp_path) as engine:
        for number in (1, 2):
            version = release(trainer, tmp_path, number)
            trainer.free_memory()
            await fixtures.check_activation(engine, version)
            await engine.sleep()
            assert addresses(model._module) == addresses(trained)
    assert moved == [model.device]  # A wake moves it to where it is.
    assert all(torch.equal(one, old) for one, old in before.items())


@in_event_loop
async def test_a_failed_engine_restarts_with_the_current_adapter(base, tmp_path, monkeypatch):
    trainer = native(base).trainer
    model, sampling = trainer.share_base(), Sampling(8, (), seed=1)
    compute, failing = model.next_logits, {3}

    def unreliable(ids, mask, *rest):
        if (step := mask.shape[1] - len(PROMPT)) in failing:
            failing.discard(step or None)
            raise torch.OutOfMemoryError("out of memory")
        return compute(ids, mask, *rest)

    monkeypatch.setattr(model, "next_logits", unreliable)
    async with opened(base, model, tmp_path) as engine:
        await engine.activate((version := release(trainer, tmp_path, 1)).policy)
        generation = await engine.generate(PROMPT, sampling)
        assert not failing and len(generation.ids) == 8
        assert_matches(generation, PROMPT, sampling, version)
        failing.add(0)  # This one stays.
        with pytest.raises(YetoError, match="after 3 restarts.*out of memory") as caught:
            await engine.generate(PROMPT, sampling)
    assert "--rollout-concurrency" in caught.value.hint


@pytest.mark.parametrize(
    "flag",
    [
        "--tuning=full",
        "--dora",
        "--rl-release-format=full",
        "--rl-rollout-gpus=1",
        "--rollout-engine=vllm",
        "--rollout-memory-fraction=0.5",
        "--rollout-engine-arg=--prefill-tokens=64",
        f"--rollout-python={sys.executable}",
    ],
)
def test_other_engines_keep_their_process(base, flag):
    assert can_share_base(engine_options(base), base)
    assert not can_share_base(engine_options(base, flag), base)


def test_changed_weights_and_functions_are_not_shared(base, monkeypatch):
    assert native(base, "--base-quantization=nf4").trainer.share_base() is None
    trainer = native(base).trainer
    with monkeypatch.context() as patch:
        patch.setattr("transformers.models.llama.modeling_llama.rotate_half", can_share_base)
        assert trainer.share_base() is None
    trainer.parameters().base.model.norm.double()
    assert trainer.share_base() is None and not trainer._shares_base


def test_a_default_run_trains_without_an_engine_process(rl):  # noqa: F811
    run = rl.tiny("shared", 3, "--val-data", "held_out.jsonl")
    run.expect_end("SUCCEEDED")
    assert "the engine shares the base model with the trainer" in run.logs()
    assert len(run.rounds()) == 3 and not list(run.folder.glob("islands/0/rollout/engine-*.log"))
