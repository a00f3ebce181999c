# SPDX-License-Identifier: Apache-2.0
"""The cases of test_rl_frameworks.py that only Miles has."""

import argparse
import multiprocessing
import os
import socket
from importlib import import_module
from multiprocessing.connection import wait
from pathlib import Path
from unittest.mock import patch

from shared.rl.rl_trainer_fixtures import rl_options
from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.rl.trainers import choose_backend
from yeto.rl.trainers.miles import command_line, trainer
from yeto.rl.trainers.miles.actors import Actors, start_actors
from yeto.rl.trainers.miles.job import Rank, parse
from yeto.rl.trainers.miles.versions import miles_module

_FORK = multiprocessing.get_context("fork")


def import_miles():
    """From here on several ranks are forks, since each of Ray's would import Miles again."""
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # Ray reads it when it is imported.
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    miles_module("utils.arguments")
    for backend in ("fsdp", "megatron"):
        import_module(f"yeto.rl.trainers.miles.{backend}")
    trainer.start_actors = lambda o: _Forks(count=o.ranks) if o.ranks > 1 else start_actors(o)


class _Forks(Actors):
    def start(self, job):
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = server.getsockname()
        self._pipes = []
        for number in range(self.count):
            ours, theirs = _FORK.Pipe()
            self._pipes.append(ours)
            _FORK.Process(target=self._serve, args=(theirs, job, number, address)).start()
            theirs.close()

    def call(self, *call):
        for pipe in self._pipes:
            pipe.send(call)
        answers = {}
        while waiting := [pipe for pipe in self._pipes if pipe not in answers]:
            answers |= {pipe: pipe.recv() for pipe in wait(waiting)}
        return [answers[pipe] for pipe in self._pipes]

    def read(self, part):
        return self.call("read", part)[0]

    def close(self, failed):
        for child in _FORK.active_children():
            child.kill()
            child.join()

    def _serve(self, pipe, job, number, address):
        for other in self._pipes:
            other.close()
        rank = Rank()
        rank.start(job, (self.count, number, *address), 0)
        while call := pipe.recv():
            answer = rank.call(*call)
            pipe.send(list(answer) if call[0] == "read" else answer)


def miles_on_ray(*arguments):
    trainer.start_actors = start_actors
    import_module("shared.rl.rl_framework_cases").same_update(*arguments)


def miles_releases_without_float32(flags, base, folder):
    """The release is the one that the float32 weights give, which the syncer gets when it reads."""
    cases, folder = import_module("shared.rl.rl_framework_cases"), Path(folder)
    with cases.framework(base, [*flags, "--dtype", "bf16"]) as (miles, updater):
        views, mirrors = miles.parameters().host_views()
        with patch.object(miles, "read", wraps=miles.read) as read:
            assert updater.run(cases.make_round(), 1, cases.LR).steps == 2
            miles.export(folder / "direct", cases.IDS)
        read.assert_called_once_with("release")
        assert sum(t.nbytes for _, t in miles.read("release")) < 0.51 * sum(v.nbytes for v in views)
        mirrors.stage([0])
        for view, (_, weight) in zip(views, miles.read("weights"), strict=True):
            assert (view == weight.numpy()).all()
        miles.export(folder / "host", cases.IDS)
    direct, host = ((folder / one / "model.safetensors").read_bytes() for one in ("direct", "host"))
    assert direct == host


def _command_line(flags, base):
    options = rl_options(base, *flags)
    kind = choose_backend(options).island_backend
    return options, command_line(options, open_model(options, fetch_weights=True), kind)


def miles_parses(flags, base):
    """The command line for GPUs."""
    options, words = _command_line([*flags, "--device", "cuda"], base)
    args = parse(words)
    assert (args.train_backend, args.distributed_backend) == ("megatron", "nccl")
    assert args.tensor_model_parallel_size == options.tensor_parallel
    assert args.pipeline_model_parallel_size == options.pipeline_parallel
    assert args.expert_model_parallel_size == options.expert_parallel
    assert args.data_parallel_size * options.tensor_parallel * options.pipeline_parallel == 8
    assert args.lora_rank == (options.lora_r if options.tuning == "lora" else 0)
    assert args.sequence_parallel and args.recompute_granularity == "full"


def miles_spellings_are_refused(flags, base):
    """Every spelling that Miles' parser has for a setting of Yeto's."""
    parsers, real = [], argparse.ArgumentParser.parse_known_args
    argparse.ArgumentParser.parse_known_args = lambda *a: parsers.append(a[0]) or real(*a)
    _, words = _command_line(flags, base)
    parse(words)
    actions = parsers[-1]._option_string_actions
    given = {word.partition("=")[0] for word in words}
    given -= {"--max-tokens-per-gpu", "--data-pad-size-multiplier", "--distributed-timeout-minutes"}
    given -= {"--moe-router-dtype"}
    ours = {actions[name].dest for name in given}
    spellings = {name for name, action in actions.items() if action.dest in ours}
    for name in list(spellings) if parsers[-1].allow_abbrev else ():
        beginnings = (name[:end] for end in range(3, len(name)))
        spellings |= {b for b in beginnings if sum(one.startswith(b) for one in actions) == 1}
    passed = []
    for name in spellings:
        try:
            _command_line([*flags, f"--rl-backend-arg={name}"], base)
            passed.append(name)
        except YetoError as error:
            assert error.code == "E_CONFLICT"
    assert len(spellings) > 50 and not passed, passed


def miles_takes_an_option(flags, base):
    extras = ("--rl-backend-arg=--adam-eps=0.5", "--rl-backend-arg=--max-tokens-per-gpu 99")
    args = parse(_command_line([*flags, *extras], base)[1])
    assert (args.adam_eps, args.max_tokens_per_gpu) == (0.5, 99)
