# SPDX-License-Identifier: Apache-2.0
"""Algorithm presets, and tokens to compute their losses on."""

import torch

from shared.rl.rl_trainer_fixtures import rl_options
from yeto.rl.algorithms import load_spec
from yeto.rl.algorithms.loss import Tokens


def spec_of(*flags):
    return load_spec(rl_options("unused", *flags))


def preset(name, *flags):
    return spec_of("--rl-algorithm", name, *flags)


def tokens_of(spec, log_ratios, advantage=1.0, logprob=-1.0):
    logprobs = torch.full((len(log_ratios),), logprob, dtype=torch.float64, requires_grad=True)
    old = logprobs.detach() - torch.tensor(log_ratios, dtype=torch.float64)
    sample = torch.zeros(len(old), dtype=torch.long)
    return Tokens(logprobs, old, old, None, torch.full_like(old, advantage), sample, spec)
