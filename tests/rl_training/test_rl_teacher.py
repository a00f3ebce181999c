# SPDX-License-Identifier: Apache-2.0
"""On-policy distillation, compared with Transformers."""

import asyncio
import json
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from shared.combinations import variant
from shared.models.model_fixtures import VOCABULARY, make_family
from shared.rl.fake_pool import fake, in_event_loop, until  # noqa: F401
from shared.rl.rl_engine_fixtures import (
    engine_options,
    load_reference,
    make_full,
    reference_logprobs,
)
from shared.rl.rl_trainer_fixtures import make_round, make_sample, native, open_plain, plain_pass

from yeto.engines import open_pool
from yeto.engines.hf_model import Model
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.rl.check import check
from yeto.rl.samples import Episode, Group
from yeto.rl.teacher.teacher import TEACHER_KL, Teacher, open_teacher, teacher_settings

EPISODE = Episode([make_sample([1, 2, 3, 4], [0, 1, 1, 0], -2.0)], "stop", 1.0)


def scored(groups, teacher):
    def sample(one):
        values = np.zeros_like(one.logprobs)
        values[one.loss_mask] = plain_pass(teacher, one)[0].detach().numpy()
        return replace(one, teacher_logprobs=values)

    return [
        Group(g.position, [replace(e, samples=[*map(sample, e.samples)]) for e in g.episodes])
        for g in groups
    ]


def trained_samples(model, groups, *flags):
    ours, seen = native(model, *flags, stirred=False), []
    backward = ours.trainer.forward_backward
    ours.trainer.forward_backward = lambda samples: seen.extend(samples) or backward(samples)
    ours.updater._matters = lambda sample: True
    ours.updater.run(groups, 0, 0.0)
    return seen


def test_a_teacher_equal_to_the_student_gives_zero_advantages(llama_folder, tmp_path):
    async def score():
        options = engine_options(llama_folder, f"--teacher={llama_folder}")
        async with open_teacher(options, tmp_path, [0]) as teacher:
            await teacher.wake()
            groups = make_round(open_plain(llama_folder))
            return [Group(g.position, await teacher.score(g.episodes)) for g in groups]

    groups = asyncio.run(asyncio.wait_for(score(), 300))
    assert max(abs(e.components[TEACHER_KL]) for g in groups for e in g.episodes) < 1e-5
    samples = trained_samples(llama_folder, groups, "--teacher", llama_folder)
    assert len(samples) == 10 and max(abs(one.advantages).max() for one in samples) < 1e-5


@pytest.mark.parametrize("algorithm", ["grpo", "reinforce_pp"])
def test_the_teachers_advantage_is_added_after_normalisation(llama_folder, tmp_path, algorithm):
    student, teacher = open_plain(llama_folder), make_full(llama_folder, tmp_path, 1).reference
    groups = scored(make_round(student, noise=0.1), teacher)
    flags = ("--reward-function", "math", "--rl-algorithm", algorithm)
    plain = trained_samples(llama_folder, groups, *flags)
    both = trained_samples(llama_folder, groups, *flags, "--teacher=t", "--teacher-coef=0.5")
    assert len(both) == 10
    for one, other in zip(both, plain, strict=True):
        gap = plain_pass(teacher, one.sample)[0] - plain_pass(student, one.sample)[0]
        assert one.advantages - other.advantages == pytest.approx((gap / 2).tolist(), abs=1e-5)
    with pytest.raises(YetoError, match="no log-probs of the teacher"):
        trained_samples(llama_folder, make_round(student), "--teacher=t")


def test_the_expected_gradient_is_that_of_the_exact_kl(llama_folder, tmp_path):
    student, teacher = open_plain(llama_folder), make_full(llama_folder, tmp_path, 1).reference
    own, theirs = (
        m(torch.tensor([[5, 6]])).logits[0, -1].log_softmax(0) for m in (student, teacher)
    )
    (own.exp() * (own - theirs)).sum().backward()
    groups = []
    for token in range(VOCABULARY):  # One response per prompt, and no reward variance.
        sample = make_sample([5, 6, token], [0, 0, 1], own[token].item())
        sample = replace(sample, teacher_logprobs=np.float32([0, 0, theirs[token].item()]))
        groups.append(Group(token, [Episode([sample], "stop", 0.0)]))
    flags = ("--teacher=t", "--tuning=full")
    samples = trained_samples(llama_folder, groups, *flags)
    trainer = native(llama_folder, *flags, stirred=False).trainer
    trainer.forward_backward(
        [replace(s, weight=own[s.sample.ids[2]].exp().item()) for s in samples]
    )
    found = [np.empty(tensor.shape, np.float32) for tensor in trainer.parameters().tensors]
    trainer.read_gradients(found, 1.0)
    for name, gradient in zip(trainer.parameters().names, found, strict=True):
        expected = student.get_parameter(name).grad.numpy()
        assert np.linalg.norm(gradient - expected) < 1e-3 * np.linalg.norm(expected), name


@pytest.mark.parametrize("family", ["llama", variant("gemma2"), variant("mamba")])
def test_hf_scores_a_long_sequence_in_parts(family, tmp_path, monkeypatch):
    monkeypatch.setattr("yeto.engines.hf_model._SCORE_POSITIONS", 8)
    folder, ids = make_family(tmp_path, family), list(range(5, 35))
    expected = reference_logprobs(load_reference(folder), ids).tolist()
    assert Model(folder, "cpu", "float32").score(ids) == pytest.approx(expected, abs=1e-4)


@in_event_loop
async def test_a_request_survives_a_sleep_and_a_crash_of_the_teacher(fake):  # noqa: F811
    flags = ("--device", "cuda", "--rollout-engine=hf", f"--rollout-python={fake.python}")
    settings = teacher_settings(engine_options(fake.base, *flags), fake.base)
    async with open_pool(settings, fake.folder / "scratch", [0]) as pool:
        teacher = Teacher(pool, settings)
        await teacher.wake()
        fake.ask_for("hang-in-score")
        request = asyncio.create_task(teacher.score([EPISODE]))
        await until(lambda: not (fake.folder / "hang-in-score").exists())
        await teacher.sleep()
        fake.ask_for("crash-in-score")
        await teacher.wake()
        (episode,) = await request
        assert (episode.reward, episode.components) == (1, {TEACHER_KL: -2})
        fake.ask_for("nan-in-score")
        (failed,) = await teacher.score([EPISODE])
        assert failed.reward is None and "NaN" in failed.error
    assert len(fake.calls("start")) == 2 and fake.calls("sleep")[0]["keep"]
    assert fake.calls("score")[0]["ids"] == [1, 2, 3] and not fake.calls("load")


@in_event_loop
async def test_a_teacher_at_a_url_is_only_asked_for_scores(fake, monkeypatch):  # noqa: F811
    async with fake.open() as engine:
        await engine.activate(fake.policy(3))
        server = engine._slots[0].server
        monkeypatch.setenv("YETO_ENGINE_KEY", server._headers["Authorization"].split()[1])
        flags = ("--device", "cuda", "--rollout-engine=hf", f"--teacher-url={server._url}")
        settings = teacher_settings(engine_options(fake.base, *flags), fake.base)
        async with open_pool(settings, fake.folder / "teacher", [0]) as pool:
            teacher = Teacher(pool, settings)
            await teacher.wake()
            await teacher.sleep()
            (episode,) = await teacher.score([EPISODE])
    assert episode.samples[0].teacher_logprobs.tolist() == [0, -3, -3, 0]
    assert [one["call"] for one in fake.calls("start", "load", "sleep")] == ["start", "load"]


def swap_tokens(tokenizer):
    table = tokenizer["model"]["vocab"]
    table["a"], table["b"] = table["b"], table["a"]


@pytest.mark.parametrize(
    ("file", "change", "message"),
    [
        ("tokenizer.json", swap_tokens, "in 2 tokens: id .* is 'a' for the student, and 'b'"),
        ("generation_config.json", lambda c: c.update(eos_token_id=77), "not stop the student"),
        ("config.json", lambda c: c.update(max_position_embeddings=24), "at most 23 tokens"),
        (None, "--rollout-temperature=0.7", "and --teacher exclude each other"),
        (None, "--rl-eval-temperature=0", "needs plain sampling"),
        (None, "--rl-algorithm=dapo", "has only a teacher"),
        (None, "--reward-function=math", "compares the responses"),
        (None, "--teacher-url=teacher", "--teacher-url takes an HTTP URL"),
        (None, "--teacher-revision=main", "--teacher is a local folder"),
    ],
)
def test_a_teacher_that_does_not_fit_is_refused(llama_folder, tmp_path, file, change, message):
    teacher = shutil.copytree(llama_folder, tmp_path / "teacher")
    (data := tmp_path / "prompts.jsonl").write_text('{"prompt": "Hi"}\n')
    flags = ["--check", "--training-mode=rl", f"--model={llama_folder}", f"--data={data}"]
    flags += [f"--teacher={teacher}", "--n-samples-per-prompt=1", "--device=cpu"]
    flags += ["--rollout-max-prompt-len=16", "--rollout-max-response-len=8"]
    if file:
        change(content := json.loads((teacher / file).read_text()))
        (teacher / file).write_text(json.dumps(content))
    with pytest.raises(YetoError, match=message):
        check(parse(flags if file else [*flags, change]))
