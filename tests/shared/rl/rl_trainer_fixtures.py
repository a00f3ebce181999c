# SPDX-License-Identifier: Apache-2.0
"""Generated rounds for the trainer, and plain Transformers and PEFT to compare it with."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from shared.models.model_fixtures import VOCABULARY, make_options, stir
from shared.paths import ROOT
from yeto.learner.ranks import Ranks
from yeto.rl.algorithms import load_spec
from yeto.rl.rounds.update import Updater
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.trainers import find_trainer

EXAMPLES = ROOT / "examples" / "rl"
RESPONSE_MAX = 10
SGD = ["--optimizer", "sgd", "--betas", "0,0.9", "--clip", "1000000", "--weight-decay", "0"]


def rl_options(model, *flags):
    limit = ["--rollout-max-response-len", str(RESPONSE_MAX)]
    return make_options(model, "--training-mode", "rl", *limit, *map(str, flags))


@dataclass
class Native:
    trainer: Any
    updater: Updater

    def weights(self):
        model = self.trainer.parameters()
        return {n: t.detach().clone() for n, t in zip(model.names, model.tensors, strict=True)}


def native(model, *flags, ranks=None, stirred=True):
    """With `stirred` the policy differs from the base model."""
    options, ranks = rl_options(model, *flags), ranks or Ranks()
    spec = load_spec(options)
    trainer = find_trainer(options)(options, ranks, spec)
    trainer.prepare(lambda event: None)
    if stirred:
        stir(trainer.parameters(), 0.02)
    return Native(trainer, Updater(options, spec, trainer, ranks))


def open_plain(base, folder=None):
    """The exported weights in `folder`, or the base model, without any of our code."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    is_adapter = folder is not None and (folder / "adapter_config.json").exists()
    source = base if is_adapter or folder is None else folder
    model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    if is_adapter:
        model = PeftModel.from_pretrained(model, folder, is_trainable=True)
    return model.eval()


def plain_pass(model, sample, warpers=()):
    """Log-probs of the generated tokens, and the hidden states that predict them."""
    ids, mask = torch.tensor(sample.ids).long(), torch.tensor(sample.loss_mask[1:])
    output = model(input_ids=ids[None], output_hidden_states=True, use_cache=False)
    logits = output.logits[0, :-1][mask]
    for warper in warpers:
        logits = warper(None, logits)
    logprobs = logits.log_softmax(-1).gather(1, ids[1:][mask][:, None])[:, 0]
    return logprobs, output.hidden_states[-1][0, :-1][mask]


def make_sample(ids, mask, logprobs=0.0, version=0):
    mask, values = np.array(mask, bool), np.zeros(len(ids), np.float32)
    values[mask] = logprobs
    spans = [VersionSpan(int(at), int(at) + 1, version) for at in np.flatnonzero(mask)]
    return Sample(np.array(ids, np.int32), mask, values, spans)


def make_round(model=None, noise=0.0, version=0, warpers=()):
    """Three prompts. They have a repeated response, one with a tool result, an episode of two
    samples, one without a reward, and a prompt whose rewards are equal. The engine's log-probs are
    those of `model`, plus `noise`."""
    generator = np.random.default_rng(3)

    def sample(prompt, mask):
        ids = [*prompt, *generator.integers(0, VOCABULARY, len(mask))]
        mask, logprobs = [0] * len(prompt) + mask, -5.0
        if model is not None:
            with torch.no_grad():
                logprobs = plain_pass(model, make_sample(ids, mask), warpers)[0].numpy()
        return make_sample(ids, mask, logprobs + generator.normal(0, noise, sum(mask)), version)

    def episode(reward, *samples):
        return Episode(samples, "stop", reward)

    a, b, c = [5, 6, 7, 8], [5, 6, 9], [40, 41, 42, 43, 44]
    twice = sample(a, [1] * 3)
    first = [episode(1.0, twice), episode(0.25, twice), episode(0.0, sample(a, [1] * 9))]
    first.append(episode(None, sample(a, [1] * 4)))
    second = [episode(0.5, sample(b, [1, 1, 0, 0, 1, 0])), episode(-1.0, sample(b, [1]))]
    second.append(episode(2.0, sample(b, [1] * 2), sample([*b, 3], [1] * 4)))
    third = [episode(0.1, sample(c, [1] * count)) for count in (2, 3, 5)]
    return [Group(at, episodes) for at, episodes in enumerate([first, second, third])]


def distance(found, expected, start):
    """Of two updates from `start`, relative to the length of the expected one."""
    assert found.keys() == expected.keys() == start.keys()
    apart = sum(float((found[name] - expected[name]).square().sum()) for name in start)
    moved = sum(float((expected[name] - start[name]).square().sum()) for name in start)
    return (apart / moved) ** 0.5
