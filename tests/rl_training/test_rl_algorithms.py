# SPDX-License-Identifier: Apache-2.0
"""The formulas by worked values, and the spec."""

import json
import math
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import given, seed
from hypothesis import strategies as st
from shared.rl.presets import preset, spec_of, tokens_of
from shared.rl.rl_trainer_fixtures import EXAMPLES, rl_options

from yeto.errors import YetoError
from yeto.rl.algorithms import AlgorithmSpec, advantages, check_loss_function
from yeto.rl.algorithms.loss import TokenLoss, Tokens, importance_weights, policy_loss

KEPT = ("--upgraded=recipe=2",)  # A run of the second release keeps its algorithm.


def near(expected):
    return pytest.approx(expected, abs=1e-7)


@pytest.mark.parametrize(
    ("name", "size"), [("grpo", 0.8660239), ("dr_grpo", 0.5), ("rloo", 0.6666667)]
)
def test_group_advantages(name, size):
    found = advantages.group_advantages(preset(name), np.array([1.0, 0, 0, 1]))
    assert found == near([size, -size, -size, size])
    assert not advantages.group_advantages(preset(name), np.full(3, 0.1)).any()


def test_reinforce_pp_whitens_token_returns_over_the_batch():
    returns = [advantages.discounted(np.array([0.0, reward]), 1.0) for reward in (1, 0)]
    assert np.concatenate(advantages.whiten(returns)) == near([0.8660254] * 2 + [-0.8660254] * 2)
    assert advantages.discounted(np.array([1.0, 0, 4]), 0.5) == near([2, 2, 4])


def test_gae():
    rewards, values = np.array([0.0, 0, 1]), np.array([0.5, 0.4, 0.6])
    assert advantages.gae(preset("ppo"), rewards, values) == near(1 - values)
    earlier = preset("ppo", "--upgraded=recipe=2")
    assert advantages.gae(earlier, rewards, values) == near([0.451, 0.58, 0.4])
    halved = replace(preset("ppo"), gamma=0.5, gae_lambda=1.0)
    assert advantages.gae(halved, rewards, values) == near([0.25 - 0.5, 0.5 - 0.4, 1 - 0.6])


@pytest.mark.parametrize(
    ("name", "ratio", "advantage", "loss"),
    [
        ("grpo", 1.5, 1, -1.2),
        ("grpo", 0.5, -1, 0.8),
        ("grpo", 1.5, -1, 1.5),
        ("grpo", 3000, -2, 6),
        ("gspo", 4, -1, 4),
        ("dapo", 1.5, 1, -1.28),
        ("cispo", 2, 1, 1.28),
    ],
)
def test_clipped_losses(name, ratio, advantage, loss):
    assert policy_loss(tokens_of(preset(name), [math.log(ratio)], advantage)).item() == near(loss)


def test_gspo_has_one_ratio_for_a_sequence():
    tokens = tokens_of(preset("gspo"), [0.2, -0.1, 0.05], advantage=-1)
    assert policy_loss(tokens).tolist() == near([1.0512711] * 3)


def test_dapo_penalises_overlong_responses_and_replaces_groups():
    dapo = preset("dapo", "--rollout-max-response-len", 100)
    found = [advantages.overlong_penalty(dapo, length) for length in (1, 80, 90, 100, 150)]
    assert found == near([0, 0, -0.5, -1, -1])
    assert dapo.replace_without_variance and not preset("grpo").replace_without_variance


def test_truncated_importance_sampling():
    tokens = tokens_of(preset("grpo"), [0, 0, 0])
    tokens = replace(tokens, rollout_logprobs=tokens.old_logprobs - torch.tensor([0.5, -1, 2]))
    assert importance_weights(tokens).tolist() == near([1.6487213, 0.3678794, 2])


def test_importance_sampling_is_on_at_every_policy_age():
    for flags in ([], ["--rl-rollout-fleet", "local:1xcpu"], ["--rl-max-policy-age", 0]):
        assert spec_of(*flags).uses_importance_weights
        assert spec_of(*flags).sha256 == spec_of().sha256


@pytest.mark.parametrize(("estimator", "kl"), [("k1", 0.1), ("k2", 0.005), ("k3", 0.0048374)])
def test_kl_estimators(estimator, kl):
    for difference in (np.array(0.1), torch.tensor(0.1, dtype=torch.float64)):
        assert float(advantages.kl_estimate(difference, estimator)) == near(kl)


def gradient(tokens):
    return torch.autograd.grad(TokenLoss(tokens.spec)(tokens).sum(), tokens.logprobs)[0].tolist()


@pytest.mark.parametrize(("kept", "slopes"), [((), [0, 1]), (KEPT, [math.e**8, 2 - math.e**12])])
def test_one_token_cannot_dominate_the_step_of_a_new_run(kept, slopes):
    tokens = tokens_of(spec_of("--rl-kl-coef=1", *kept), [8, 0], -1)
    reference = tokens.logprobs.detach() + torch.tensor([0, 12])
    assert gradient(replace(tokens, reference_logprobs=reference)) == near(slopes)


@pytest.mark.parametrize(("kept", "slopes"), [((), [-0.5, -1.5]), (KEPT, [-1, -1])])
def test_gspo_weights_each_token_in_a_new_run(kept, slopes):
    tokens = tokens_of(preset("gspo", "--rl-mismatch=correct", *kept), [0, 0])
    rollout = tokens.old_logprobs - torch.tensor([0.5, 1.5]).log()
    assert gradient(replace(tokens, rollout_logprobs=rollout, is_stale=False)) == near(slopes)


@pytest.mark.parametrize(
    ("flags", "slopes"),
    [
        ([], [-1.1, 0, 0, -0.5]),
        (["--rl-algorithm=dapo"], [-1.1, -1.25, 0, -0.5]),
        (["--rl-algorithm=gspo"], [0, 0, 0, 0]),
        (["--rl-algorithm=cispo"], [-1.1, -1.25, -1.28, -0.5]),
        (['--rl-algorithm-spec={"importance_sampling": "off"}'], [-1, -1, -1, -1]),
        (["--rl-loss-function=yeto.rl.algorithms.loss:policy_loss"], [-1.1, -1.25, -2, -0.5]),
    ],
)
def test_each_preset_has_its_own_gradient_on_stale_tokens(flags, slopes):
    tokens = tokens_of(spec_of(*flags), [0] * 4)
    rollout = tokens.old_logprobs - torch.tensor([1.1, 1.25, 3, 0.5], dtype=torch.float64).log()
    assert gradient(replace(tokens, rollout_logprobs=rollout)) == near(slopes)


def test_float32_rounding_of_the_engine_changes_no_bit():
    tokens = replace(tokens_of(spec_of(), [0, 0]), is_stale=False)
    assert gradient(replace(tokens, rollout_logprobs=tokens.old_logprobs + 1e-5)) == [-1, -1]


def test_the_entropy_bonus_is_exact_in_expectation():
    logits = torch.tensor([0.3, -2, 1.5, 0], dtype=torch.float64, requires_grad=True)
    old = (0.8 * logits.detach()).log_softmax(0)
    spec = AlgorithmSpec(entropy_coef=0.1)
    tokens = Tokens(logits.log_softmax(0), old, old, None, 0 * old, torch.arange(4), spec)
    found = TokenLoss(spec)(tokens).dot(old.exp())
    exact = -0.1 * torch.distributions.Categorical(logits=logits).entropy()
    assert found.item() == near(exact.item())
    assert torch.autograd.grad(found - exact, logits)[0].tolist() == near([0] * 4)


def test_the_hash_is_of_the_meaning(tmp_path):
    (tmp_path / "a.toml").write_text('clip_high = 0.28\naggregation = "token_mean"\nclip_low = 1')
    values = {"gamma": 0.5, "loss": "cispo", "clip_low": 1.0, "aggregation": "token_mean"}
    (tmp_path / "b.json").write_text(json.dumps(values | {"clip_high": 0.28, "kl_coef": -0.0}))
    cispo = preset("cispo")
    assert preset("cispo", "--rl-algorithm-spec", tmp_path / "a.toml").sha256 == cispo.sha256
    assert preset("grpo", "--rl-algorithm-spec", tmp_path / "b.json").sha256 == cispo.sha256
    assert preset("cispo", "--rl-kl-coef", 0.1).sha256 != cispo.sha256
    assert preset("cispo", "--rl-loss-function", "a:b").sha256 != cispo.sha256


def test_stored_hashes_stay_valid():
    earlier = spec_of("--upgraded=recipe=2")
    assert earlier.sha256 == "b049e7e4e90cc9e86951b9513aea0efc3464d2f966cb08b8f485fe93a296527a"


def test_the_example_spec_overrides_the_preset_and_a_flag_overrides_it():
    flags = ["--rl-algorithm-spec", EXAMPLES / "algorithm.toml"]
    assert "clip_high=0.28, aggregation=token_mean, kl_coef=0.01" in spec_of(*flags).describe()
    assert spec_of(*flags, "--rl-kl-coef", 0).kl_coef == 0


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("clip_hihg = 0.3", "did you mean clip_high"),
        ("beta = 0.3", "did you mean kl_coef"),
        ("dual_clip = 1", "a ratio above 1"),
        ("name = 'x'", "unknown key"),
        ("clip_low = 2", "a number from 0 to 1"),
        ("clip_low = nan", "a number from 0 to 1"),
        ("clip_low = true", "a number from 0 to 1"),
        ("overlong_buffer = 1.5", "an integer"),
        ("overlong_buffer = 11", "longer than a response"),
        ("replace_without_variance = 1", "one of false, true"),
        ("loss = 'ppo'", '"clipped", "gspo", "cispo"'),
        ("kl_coef = 1\nkl_estimator = 'k1'", "expected gradient of zero"),
        ("schema = 'yeto.algorithm/2'", "upgrade Yeto"),
        ("clip_low: 0.1", "cannot be read"),
        ('{"gamma": 1, "gamma": 0}', "twice"),
        pytest.param("a = " + "[" * 5000, "cannot be read", id="deep"),
        pytest.param("#" * 70000, "more than 65536 bytes", id="long"),
    ],
)
def test_a_bad_spec_is_refused(tmp_path, text, message):
    (tmp_path / "spec").write_text(text)
    with pytest.raises(YetoError) as caught:
        spec_of("--rl-algorithm-spec", tmp_path / "spec")
    assert message in caught.value.text()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--rl-algorithm", "ppo", "--num-generations", 1, "--rollout-batch-size", 1], "only one"),
        (["--rl-algorithm-spec", "missing.toml"], "missing.toml"),
    ],
)
def test_flags_that_cannot_learn_are_refused(flags, message):
    with pytest.raises(YetoError) as caught:
        spec_of(*flags)
    assert message in caught.value.text()


_VALUES = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.sampled_from(["k1", "off", ""])
    | st.lists(st.none())
)
_OBJECTS = st.dictionaries(st.sampled_from([*vars(AlgorithmSpec()), "schema"]), _VALUES, max_size=2)


@seed(1)
@given(content=st.binary() | _OBJECTS.map(lambda values: json.dumps(values).encode()))
def test_any_file_gives_a_spec_or_an_error(tmp_path_factory, content):
    path = tmp_path_factory.getbasetemp() / "any-spec"
    path.write_bytes(content)
    try:
        assert len(spec_of("--rl-algorithm-spec", path).sha256) == 64
    except YetoError as error:
        assert error.code in ("E_CONFIG", "E_CONFLICT") and error.hint


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("t.logprobs.sum()", r"the shape \[\] for 2 tokens"),
        ("t.advantages", "without a gradient"),
        ("None", "a NoneType"),
        ("t.entropy", "raised AttributeError"),
    ],
)
def test_a_bad_loss_function_is_named(tmp_path, body, message):
    (tmp_path / "bad.py").write_text(f"def loss(t): return {body}\n")
    spec = spec_of("--rl-loss-function", f"{tmp_path}/bad.py:loss")
    with pytest.raises(YetoError, match=message):
        TokenLoss(spec)(tokens_of(spec, [0, 0]))


def test_a_loss_function_with_other_parameters_is_refused_before_launch(tmp_path):
    (tmp_path / "other.py").write_text("def loss(args, batch, logits, mean): pass\n")
    with pytest.raises(YetoError, match="one argument"):
        check_loss_function(rl_options("unused", "--rl-loss-function", f"{tmp_path}/other.py:loss"))


def test_spec_update_and_port_need_no_framework():
    code = "import sys, yeto.rl.rounds.update; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0
