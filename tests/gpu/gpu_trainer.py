# SPDX-License-Identifier: Apache-2.0
"""Runs Yeto's trainers on the simulated GPU, each in a forked process. gpu_traces.py starts it."""

import gc
import json
import os
import pickle
import sys
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from pkgutil import resolve_name
from unittest.mock import Mock, patch

import numpy as np
import simulated_gpu
import torch
from shared.fork_server import serve

SURVEYED_STEPS = 64
phases = {}


@contextmanager
def phase(name):
    with simulated_gpu.counted() as phases[name]:
        yield


def skip_value_checks():
    """Without values, the start-up checks cannot compare anything."""
    from yeto.backends.megatron import checkpoint
    from yeto.backends.torch import autoscale, model, shard
    from yeto.kernels import check, operation
    from yeto.learner import base, lora_init
    from yeto.tasks.causal_lm import loss, packing_check, prefixes
    from yeto.tasks.diffusion import pipeline_folder
    from yeto.tasks.preference import reference
    from yeto.tasks.vision import encoder

    base.tree_digest = pipeline_folder.PipelineFolder.digest_of = lambda *_: "0" * 64
    lora_init.initial_values = lambda _seed, _name, shape: np.zeros(shape, np.float32)
    checkpoint.Checkpoint.read_into = lambda *_: None
    autoscale._TRIES = 1
    shard._byte_sum = lambda _: 0
    model.TrainableModel.compress = lambda _, values: torch.empty(
        values.shape, dtype=torch.bfloat16
    )
    reference._bytes_of = lambda _: bytearray()
    reference.ReferenceSums.write = lambda *_: None  # Every step has new rows.
    encoder.CACHE_BYTES = 0  # And new images.
    operation.Operation.compare = check.Tolerance.compare = lambda *_: check.Comparison("", 0, 1)
    packing_check.PackingCheck.take_reference = packing_check.PackingCheck.packed_problem = Mock(
        return_value=None
    )
    loss.TargetLoss.agrees = prefixes.gives_same_states = lambda *_: True


def start_ranks(options, kind):
    """Rank 0 alone, which for Miles is an actor in this process."""
    from yeto.backends.torch.distributed import Group
    from yeto.learner.ranks import Ranks

    if "Miles" not in kind.__name__:
        return Group([], "cuda") if options.ranks > 1 else Ranks()
    from yeto.rl.trainers.miles.actors import Actors, Rank
    from yeto.rl.trainers.miles.job import Outcome

    class FirstActor(Actors):
        def start(self, job):
            self._rank = Rank()
            self._rank.start(job, (self.count, 0, "127.0.0.1", 1), 0)

        def call(self, *arguments):
            (own,) = super().call(*arguments)
            other = simulated_gpu.nccl.from_other_rank
            return [own, Outcome(other(own.scores))] if isinstance(own, Outcome) else [own]

    return FirstActor(0, options.ranks)


def load_supervised(options):
    from yeto.learner.checks.backend import load_backend

    kind = load_backend(options)
    kind.import_libraries(options)
    with phase("load"):
        trainer = kind(options, start_ranks(options, kind))
    with phase("prepare"):
        trainer.prepare(lambda _: None)
        if trainer.has_reference:
            trainer.set_reference(None)
    gc.freeze()
    return trainer


@cache
def gradient_exchange(trainer):
    """A function that makes the GPU's copies for one push. The syncer answers at once."""
    if (transfers := trainer.gradient_transfers()) is None:
        values = sum(tensor.numel() for tensor in trainer.parameters().tensors)
        return partial(trainer.take_gradient, np.empty(values, np.float32))
    buffer = transfers.pinned_buffers()[0]

    def exchange():
        for copy in (transfers.take_sum, transfers.load_weights):
            copy(buffer.nbytes, None if simulated_gpu.nccl.rank else buffer)

    return exchange


def train(trainer, options, parts):
    """One optimizer step. Only with gradient exchange does it have several `parts`."""
    if not options.exchanges_gradients:
        assert trainer.step(*parts, 1e-4).applied
        return
    exchange = gradient_exchange(trainer)
    for part in parts:
        assert trainer.accumulate(part).applied
    exchange()


def tokens_of(parts):
    return sum(part.work.tokens for part in parts)


def example_sizes(parts):
    """(tokens, targets) of each."""
    for sequence in (one for part in parts for one in part.bins):
        for weights in np.split(sequence.weights, sequence.cu_seqlens[1:-1]):
            yield len(weights), int(np.count_nonzero(weights))


def real_steps(trainer, options, count):
    """Of the feed's first steps, `count` at evenly spaced quantiles of their tokens."""
    steps = []
    with closing(trainer.data.feed((0, options.seats), None)) as feed:
        share, at_once = trainer.data.training.island_batch, trainer.data.training.at_once
        sizes = [min(at_once, share - done) for done in range(0, share, at_once)]
        while len(steps) < SURVEYED_STEPS and all(parts := list(map(feed.take, sizes))):
            steps.append(parts)
    steps.sort(key=tokens_of)
    return [steps[int((number + 0.5) / count * len(steps))] for number in range(count)]


def trace_steps(name, trainer, options, steps):
    with phase(name):
        for parts in steps:
            train(trainer, options, parts)
    phases[name] |= {"steps": len(steps), "island_tokens": sum(map(tokens_of, steps))}


def fullest_pass(trainer):
    """If rows are split, that is the longest example, which the step then splits."""
    if trainer._task.row_group:
        return trainer.data.in_passes(trainer._task.longest, 1)[:1]
    return trainer._fullest_pass()


def trace_fullest_steps(trainer, options):
    from yeto.learner.batches import Step

    left = []
    # The first step makes the optimizer's state. With FSDP, gradients exist only in a second pass.
    for name, passes in (("first step", 1), ("step", 2 if trainer.parameters().slices else 1)):
        own = fullest_pass(trainer) * passes
        groups = options.ranks // trainer.ranks_per_row
        step = Step([sequence for sequence in own for _ in range(groups)])
        # Regrouping would put copies of an example into one pass, which computes them once.
        with patch.object(type(trainer), "_pass_tokens", 0):
            trace_steps(name, trainer, options, [[step]])
        phases[name]["targets"] = Step(own).work.targets
        gc.collect()
        left.append(simulated_gpu.gpu.used)
    assert left[1] <= left[0], f"an equal step leaks {left[1] - left[0]:,} bytes of GPU memory"


def check_waits(step):
    from yeto.learner.fast_paths import FastPath, is_on

    # Without our kernel, which older GPUs lack, experts wait in each layer.
    if simulated_gpu.gpu.kind.capability >= (8, 0) and is_on(FastPath.EXPERTS):
        lines = [line for line, layers in step["sync_layers"].items() if len(set(layers)) > 1]
        assert not lines, f"the host waits for the GPU in several layers: {lines}"


def trace_staged_copy(model):
    """The way of one tensor to the syncer and back, which takes two streams."""
    with phase("staged copy"):
        _, mirrors = model.host_views()
        for use in (mirrors.stage, mirrors.read_staged, mirrors.push):
            use([0])


def trace_supervised(options, request):
    trainer = load_supervised(options)
    trace_fullest_steps(trainer, options)
    check_waits(phases["step"])
    trace_staged_copy(trainer.parameters())
    if request["steps"]:
        steps = real_steps(trainer, options, request["steps"])
        trace_steps("real steps", trainer, options, steps)
        if not options.is_diffusion:
            phases["real steps"]["examples"] = list(example_sizes(steps[0]))
    return trainer


def make_groups(prompts, responses, prompt_tokens, response_tokens):
    from yeto.rl.samples import Episode, Group, Sample, VersionSpan

    random, length = np.random.default_rng(0), prompt_tokens + response_tokens

    def episode(prompt, number):
        ids = np.concatenate([prompt, random.integers(3, 300, response_tokens)]).astype(np.int32)
        mask, versions = np.arange(length) >= prompt_tokens, [VersionSpan(prompt_tokens, length, 0)]
        return Episode([Sample(ids, mask, np.zeros(length, np.float32), versions)], "stop", number)

    texts = random.integers(3, 300, (prompts, prompt_tokens))
    return [Group(at, [episode(one, n) for n in range(responses)]) for at, one in enumerate(texts)]


def answer_for_other_ranks(trainer):
    """They report a log-prob of 0 for each token of the samples that this rank did not get."""
    from yeto.rl.trainers.port import Scores

    zeros = {}

    def from_other_rank(own):
        if type(own) is tuple:
            return tuple(map(from_other_rank, own))
        is_scores = type(own) is dict and all(isinstance(one, Scores) for one in own.values())
        return zeros | own if is_scores else own

    def noting(method):
        def call(samples, *args, **kwargs):
            zeros.clear()
            for number, one in enumerate(samples):
                zeros[number] = Scores(*np.zeros((3, getattr(one, "sample", one).loss_mask.sum())))
            return method(samples, *args, **kwargs)

        return call

    simulated_gpu.nccl.from_other_rank = from_other_rank
    trainer._score = noting(trainer._score)
    trainer.forward_backward = noting(trainer.forward_backward)


def trace_rl(options, request):
    from yeto.rl.algorithms import load_spec
    from yeto.rl.rounds.update import Updater
    from yeto.rl.trainers import find_trainer
    from yeto.rl.trainers.port import TrainingSample

    kind, spec = find_trainer(options), load_spec(options)
    kind.import_libraries(options)
    ranks = start_ranks(options, kind)
    with phase("load"):
        trainer = kind(options, ranks, spec)
        answer_for_other_ranks(trainer)
        trainer.prepare(lambda _: None)
    gc.freeze()
    groups = make_groups(*request["groups"])
    with phase("offload before"):
        trainer.free_memory()
    with phase("round"):
        updater = Updater(options, spec, trainer, ranks)
        updater.first_monitored = 1
        assert updater.run(groups, 0, 1e-5).steps > 0
    ones = np.ones(request["groups"][-1])
    samples = [one.samples[0] for group in groups for one in group.episodes]
    with phase("step"):  # Beside the optimizer's state, which the round has made.
        trainer.forward_backward([TrainingSample(one, ones, reference=ones) for one in samples])
    with phase("update"):
        trainer.optimizer_step(1, 1e-5)
        trainer.finish_round()
    with phase("offload"):
        trainer.free_memory()
    return trainer


def without_cpu_stand_ins():
    """The frameworks get the GPU instead."""
    sys.modules["miles_cpu"] = Mock()
    for name in ("VERL_PLATFORM", "VERL_USE_EXTERNAL_MODULES"):
        os.environ.pop(name, None)
    for unused in ("utils.dataset.rl_dataset", "utils.dataset.rm_dataset", "workers.rollout.utils"):
        sys.modules[f"verl.{unused}"] = Mock(__spec__=None)


def import_libraries(ranks, gpu):
    without_cpu_stand_ins()
    simulated_gpu.install(80e9, ranks=ranks, kind=gpu)
    skip_value_checks()
    import fla  # noqa: F401
    import liger_kernel.transformers.monkey_patch  # noqa: F401
    import peft  # noqa: F401

    return sys.modules[__name__]


def parse_options(flags):
    from yeto.learner.options import parse

    options = parse(flags)
    if "--exchange=gradients" in flags:  # Without a syncer it would be dropped.
        options = replace(options, exchange="gradients")
    return options


def write_trace(flags, folder, request):
    gc.disable()
    os.chdir(folder)
    os.environ["YETO_HOME"] = folder
    request = json.loads(request)
    simulated_gpu.resize(request["bytes"])
    nccl, broadcasts = simulated_gpu.nccl, Path("broadcasts.pickle")
    nccl.rank = request["rank"]
    if nccl.rank:
        Path("calibration.jsonl").unlink(missing_ok=True)  # Rank 0 has only just written it.
        nccl.broadcasts = pickle.loads(broadcasts.read_bytes())
    if request["host_bytes"]:
        for module in ("_pinned", "_activation_offload"):
            resolve_name(f"yeto.backends.torch.{module}").host_bytes = lambda: request["host_bytes"]
    if request["setup"]:
        resolve_name(request["setup"])()
    options = parse_options(flags)
    trainer = (trace_rl if options.training_mode == "rl" else trace_supervised)(options, request)
    broadcasts.write_bytes(pickle.dumps(nccl.broadcasts))
    chosen = {"trainer": type(trainer).__name__}
    if hasattr(trainer, "_memory"):
        train = trainer._memory.train
        chosen |= {"checkpointing": train.checkpointing, "sharded": train.sharded}
        chosen |= {"micro_batch": trainer.step_metrics(1)["micro_batch"]}
    if sizing := getattr(trainer, "_sizing", None):
        layers = sizing.layers_for(sizing.largest_pass)
        chosen |= {"checkpointing": layers > 0, "recomputed_layers": layers}
        chosen |= {"pass_tokens": sizing.pass_tokens, "largest_pass": sizing.largest_pass}
    free = simulated_gpu.gpu.total - simulated_gpu.gpu.used
    Path("trace.json").write_text(json.dumps({"phases": phases, "chosen": chosen, "free": free}))


if __name__ == "__main__":
    simulated_gpu.run_and_exit(serve, lambda: import_libraries(int(sys.argv[1]), sys.argv[2]))
