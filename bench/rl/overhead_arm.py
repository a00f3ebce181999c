# SPDX-License-Identifier: Apache-2.0
"""Prints the CPU seconds of rounds through Yeto and of a framework's bare steps, taken in turns.

    python -m bench.rl.overhead_arm FRAMEWORK MODEL

A round is advantages, the step, the host copy, the export with its probe, and the release. The bare
step is the framework's own training call with its own PPO loss, on a batch that is ready. Both use
the same model, LoRA adapter and micro-batches, and every sample has a gradient. Only the bare step
computes whole logits.
"""

import json
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import psutil
import torch

from yeto.learner.options import parse
from yeto.rl.algorithms import load_spec
from yeto.rl.releases import Publisher
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.stores.folder import FolderStore
from yeto.rl.trainers import find_trainer
from yeto.rl.update import Updater

PROMPTS, SAMPLES, PROMPT_TOKENS, RESPONSE_TOKENS, PAIRS, RATE = 4, 4, 32, 96, 3, 1e-6
MICRO_BATCH = 4


def generate(prompts: int, vocabulary: int) -> list[Group]:
    """Random tokens, with rewards of 0 and 1 in turns."""
    generator, length = np.random.default_rng(0), PROMPT_TOKENS + RESPONSE_TOKENS
    mask, spans = np.arange(length) >= PROMPT_TOKENS, [VersionSpan(PROMPT_TOKENS, length, 0)]

    def episode(prompt: np.ndarray, number: int) -> Episode:
        ids = np.append(prompt, generator.integers(0, vocabulary, RESPONSE_TOKENS))
        sample = Sample(ids.astype(np.int32), mask, np.zeros(length, np.float32), spans)
        return Episode([sample], "length", float(number % 2))

    starts = generator.integers(0, vocabulary, (prompts, PROMPT_TOKENS))
    return [Group(at, [episode(one, n) for n in range(SAMPLES)]) for at, one in enumerate(starts)]


def bare_verl(
    trainer: Any, samples: Sequence[Sample], advantages: list[float]
) -> Callable[[], Any]:
    from verl.workers.config import ActorConfig
    from verl.workers.utils.losses import ppo_loss

    from yeto.rl.trainers.verl.worker import make_batch, start_worker

    worker = start_worker(trainer.overrides)  # With verl's own model code.
    batch = make_batch(worker, samples, temperature=1.0, packed=True)
    ids = torch.tensor(np.stack([one.ids for one in samples])).long()
    old = torch.tensor(np.stack([one.logprobs for one in trainer.forward(samples)])).float()
    batch.update({
        "prompts": ids[:, :PROMPT_TOKENS], "responses": ids[:, PROMPT_TOKENS:],
        "attention_mask": torch.ones_like(ids), "response_mask": torch.ones_like(old),
        "old_log_probs": old, "advantages": torch.tensor(advantages)[:, None].expand_as(old),
    })  # fmt: skip
    batch.set_non_tensor("global_batch_size", len(samples))
    actor = ActorConfig(strategy="fsdp2", rollout_n=SAMPLES, use_dynamic_bsz=True)
    worker.set_loss_fn(partial(ppo_loss, config=actor))
    return partial(worker.train_batch, batch)


def bare_miles(
    trainer: Any, samples: Sequence[Sample], advantages: list[float]
) -> Callable[[], Any]:
    from megatron.core.utils import unwrap_model
    from miles.backends.megatron_utils.model import train_one_step
    from miles.backends.training_utils.data import DataIterator

    actor = trainer.ranks._rank._actor
    old = [torch.tensor(one.logprobs).float() for one in trainer.forward(samples)]
    data = {
        "tokens": [torch.tensor(one.ids).long() for one in samples],
        "loss_masks": [torch.ones(RESPONSE_TOKENS).int() for _ in samples],
        "total_lengths": [len(one.ids) for one in samples],
        "response_lengths": [RESPONSE_TOKENS] * len(samples),
        "log_probs": old,
        "advantages": [torch.full((RESPONSE_TOKENS,), one) for one in advantages],
    }

    def step() -> None:
        actor.model[0].train()
        batches, count = [DataIterator(data, MICRO_BATCH)], len(samples) // MICRO_BATCH
        parts = (actor.model, actor.optimizer, actor.opt_param_scheduler)
        head = vars(unwrap_model(actor.model[0]).output_layer)
        with patch.object(actor.args, "loss_type", "policy_loss"), patch.dict(head):
            del head["forward"]  # Miles' own loss takes whole logits.
            train_one_step(actor.args, 0, 0, batches, *parts, count)

    return step


# Each returns a call that makes one step on these samples.
BARE = {"miles": bare_miles, "verl": bare_verl}


def cpu_seconds(call: Callable[[], Any]) -> float:
    """Of this process and those that the framework has started."""

    def now() -> float:
        processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
        return sum(sum(one.cpu_times()[:4]) for one in processes)

    begin = now()
    call()
    return now() - begin


def measure(name: str, model: str, folder: Path) -> list[tuple[float, float]]:
    options = parse([
        "--training-mode=rl", f"--rl-backend={name}", f"--model={model}", "--data=unused",
        f"--out-dir={folder}", "--device=cpu", f"--micro-batch-size={MICRO_BATCH}",
        f"--rollout-batch-size={PROMPTS}", f"--n-samples-per-prompt={SAMPLES}", f"--lr={RATE}",
        "--rl-mismatch-limit=100",
    ])  # fmt: skip
    kind, spec = find_trainer(options), load_spec(options)
    ranks = kind.start_ranks(options, [])
    try:
        trainer = kind(options, ranks, spec)
        trainer.prepare(lambda event: None)
        updater, versions = Updater(options, spec, trainer, ranks), iter(range(1, PAIRS + 2))
        publisher = Publisher(
            FolderStore(folder / "store"), folder, trainer.release_kind, 16, 2, {}
        )

        def whole_round(groups: list[Group]) -> None:
            assert updater.run(groups, 0, RATE).steps == 1
            probe = trainer.export(folder / "export", groups[0].episodes[0].samples[0].ids.tolist())
            publisher.publish(folder / "export", next(versions), probe)
            publisher.collect([])

        groups = generate(PROMPTS, trainer.base.vocabulary or 0)
        whole_round(groups[:1])  # It warms up, and creates the optimizer's state.
        episodes = [episode for group in groups for episode in group.episodes]
        advantages = [1.0 if one.reward else -1.0 for one in episodes]
        bare = BARE[name](trainer, [one.samples[0] for one in episodes], advantages)
        return [
            (cpu_seconds(partial(whole_round, groups)), cpu_seconds(bare)) for _ in range(PAIRS)
        ]
    finally:
        ranks.close(sys.exception() is not None)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="yeto-overhead-") as temporary:
        print(f"\n{json.dumps(measure(sys.argv[1], sys.argv[2], Path(temporary)))}")
