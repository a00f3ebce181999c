# SPDX-License-Identifier: Apache-2.0
"""`yeto rl` without a subcommand: PPO in one process, with rewards from a CyberGym server. The
native command checks the flags. Those that are not parsed here are the learner's."""

import argparse
import asyncio
import io
import json
import os
import random
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import redirect_stderr
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory

from yeto.errors import YetoError
from yeto.learner.base import open_model
from yeto.learner.cli import exit_code_of
from yeto.learner.log import log
from yeto.learner.manifest import Provenance, RlProvenance
from yeto.learner.options import Options, parse
from yeto.learner.process.signals import Preempted, StopRequest
from yeto.learner.ranks import Ranks
from yeto.learner.reporting.metrics import Metrics
from yeto.learner.versions.publish import publish_trained
from yeto.rl.agents.single_turn import episode_of
from yeto.rl.algorithms import load_spec
from yeto.rl.check import check_flags
from yeto.rl.ports import Generation, Sampling
from yeto.rl.prompts.cybergym_tasks import Task, read_tasks
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rewards.cybergym import CyberGym
from yeto.rl.rounds.update import Updater
from yeto.rl.samples import Episode, Group, Prompt, VersionSpan
from yeto.rl.scoring.round_statistics import explain_no_variance, round_statistics

_PROMPTS, _RESPONSES = "prompts.jsonl", "responses.jsonl"
_BATCH_SIZE, _PREFILL_TOKENS = 64, 4096  # As in the hf engine.
_INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the process exit code; an error's text goes to stderr."""
    parser = argparse.ArgumentParser(prog="yeto rl", allow_abbrev=False)
    parser.add_argument("--tasks", type=_path, action="append")
    for name in ("output", "mask-map"):
        parser.add_argument(f"--{name}", type=_path)
    for name in ("total-steps", "reward-concurrency"):
        parser.add_argument(f"--{name}", type=int)
    for name in ("verify-fix", "dry-run"):
        parser.add_argument(f"--{name}", action="store_true")
    for name in ("server", "rl-prompt-format"):
        parser.add_argument(f"--{name}")
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    try:
        return exit_code_of(lambda: _run(*parser.parse_known_args(argv)))
    except KeyboardInterrupt:  # Training has not begun.
        return _INTERRUPTED


def _path(text: str) -> Path:
    return Path(os.path.expanduser(text))


def _run(flags: argparse.Namespace, learner_flags: list[str]) -> int:
    fixed = ["--training-mode=rl", "--rl-algorithm=ppo", "--rl-backend=native"]
    fixed += ["--rollout-engine=hf", "--warmup=0", f"--rl-rounds={flags.total_steps}"]
    fixed += ["--rl-max-policy-age=0"]  # Its loop generates each round with the current weights.
    fixed += [f"--reward-function=cybergym{'-fix' * flags.verify_fix}:{flags.server}"]
    fixed += [f"--out-dir={flags.output}", f"--data={flags.output.absolute() / _PROMPTS}"]
    with redirect_stderr(io.StringIO()):  # The native command has printed the warnings.
        options = parse([*learner_flags, *fixed])
    spec = load_spec(options)
    check_flags(options, spec)
    if spec.replace_without_variance:
        what = "yeto rl does not support replace_without_variance"
        raise YetoError("E_CONFLICT", what, options.rl_algorithm_spec or "", "use yeto launch")
    server = CyberGym(flags.server, flags.verify_fix, options.reward_timeout)
    tasks = read_tasks(flags.tasks, flags.mask_map)
    _write_prompts(tasks, flags)
    asyncio.run(server.check(asdict(tasks[0])))
    prompts = Prompts(options, open_model(options, fetch_weights=False))
    for line in (f"CyberGym server: {flags.server}", *prompts.describe(), spec.describe()):
        log.info(line)
    if flags.dry_run:
        return 0
    log.info(f"loading model {options.model}; yeto rl is experimental")
    return _Training(options, prompts, server, flags.reward_concurrency).run()


def _write_prompts(tasks: Sequence[Task], flags: argparse.Namespace) -> None:
    """The prompts of a start that was refused, or of a dry run, may be there already."""
    out, chat = flags.output, flags.rl_prompt_format == "chat"
    try:
        out.mkdir(parents=True, exist_ok=True)
        is_input = any((out / _PROMPTS).resolve() == path.resolve() for path in flags.tasks)
        if is_input or set(os.listdir(out)) - {_PROMPTS}:
            hint = "choose a new or empty directory"
            raise YetoError("E_CONFLICT", "--output is not empty", str(out), hint)
        with open(out / _PROMPTS, "w", encoding="utf-8") as file:
            for task in tasks:
                prompt = [{"role": "user", "content": task.prompt}] if chat else task.prompt
                print(json.dumps(asdict(task) | {"prompt": prompt}), file=file)
    except OSError as error:
        raise YetoError("E_IO", f"--output cannot be written: {error}", str(out)) from error


class _Training:
    """A second copy of the model generates, as it does in the hf engine."""

    def __init__(self, options: Options, prompts: Prompts, server: CyberGym, calls: int) -> None:
        self._options, self._prompts, self._server, self._calls = options, prompts, server, calls
        self._out, self._spec = Path(options.out_dir), load_spec(options)
        # These import PyTorch, which is slow, so they come after all checks.
        from yeto.engines.hf_model import Model
        from yeto.rl.trainers.native import NativeTrainer

        NativeTrainer.import_libraries(options)
        self._trainer = trainer = NativeTrainer(options, Ranks(), self._spec)
        trainer.set_chat(*prompts.chat_settings())
        trainer.prepare(lambda event: None)
        model = trainer.parameters()
        device, dtype = str(model.device), str(model.dtype).removeprefix("torch.")
        self._model = Model(trainer.base.path, device, dtype, options.trust_remote_code)
        self._updater = Updater(options, self._spec, trainer, Ranks())
        self._stop = StopRequest(grace=threading.TIMEOUT_MAX)  # An update may take long.
        self._rounds = self._steps = self._tokens = self._targets = self._flat_rounds = 0
        self._best_reward = 0.0

    def run(self) -> int:
        """Whatever ends the run, the weights are saved if they have changed."""
        self._stop.install(ignore=False)
        metrics, ending = Metrics(self._out), None
        try:
            while not ending:
                ending = self._round(metrics)
            log.info(f"training finished after {self._rounds} rounds: {ending}")
        except Preempted:
            log.info(f"stopped by a signal after {self._rounds} rounds")
        finally:
            metrics.close()
            if self._steps:
                self._save()
            else:
                log.warning("the weights are unchanged, so nothing is saved")
        return 0 if ending else _INTERRUPTED

    def _round(self, metrics: Metrics) -> str | None:
        """Returns why the run ends, if it does."""
        options, begun, size = self._options, time.monotonic(), self._options.rollout_batch_size
        positions = range(self._rounds * size, (self._rounds + 1) * size)
        prompts = [self._prompts.at(position) for position in positions]
        scored = asyncio.run(self._score_all(prompts, self._generate(prompts)))
        groups = list(map(Group, positions, scored))
        self._record(prompts, groups)
        update = self._updater.run(groups, self._rounds, options.inner_lr)
        rl = round_statistics(groups, self._rounds)
        self._rounds += 1
        self._steps += update.steps
        self._tokens += update.tokens
        self._targets += update.targets
        self._flat_rounds = 0 if update.has_variance else self._flat_rounds + 1
        self._best_reward = max(self._best_reward, rl.reward)
        seconds = time.monotonic() - begun
        details = {key: getattr(update, key) for key in ("kl", "clip_fraction", "mismatch")}
        metrics.emit(
            {"step": self._rounds, "tokens": self._tokens, "targets": self._targets}
            | {"loss": update.loss, "lr": options.inner_lr, "grad_norm": update.grad_norm}
            | {"step_s": seconds, "rl": asdict(rl) | details}
        )
        log.info(
            f"round {self._rounds}/{options.rl_rounds} reward {rl.reward:.3f} response length "
            f"{rl.response_len:.1f} without reward {rl.failed_episodes} took {seconds:.1f} s"
            + (" (no reward variance, so no step)" if self._flat_rounds else "")
        )
        if self._rounds == options.rl_rounds:
            return "limit reached"
        if update.steps:
            self._load_policy(prompts[0])
        if (flat := self._flat_rounds) < options.rl_no_variance_rounds:
            return None
        try:
            return explain_no_variance(flat, rl.reward, self._best_reward, self._steps > 0)
        except YetoError as error:
            error.hint = f"read {self._out / _RESPONSES}; try easier tasks or a stronger model"
            raise

    def _generate(self, prompts: Sequence[Prompt]) -> list[list[Episode]]:
        import torch

        from yeto.engines.hf_decoder import Decoder, Request

        options, chat, version = self._options, self._prompts.chat, self._rounds
        truncation = options.rollout_temperature, options.rollout_top_p, options.rollout_top_k
        sampling = Sampling(options.rollout_max_response_len, chat.stop_ids, *truncation)
        seeds = random.Random(f"{options.seed} {version}")
        requests = [
            [
                Request(list(prompt.ids), replace(sampling, seed=seeds.getrandbits(63)))
                for _ in range(options.n_samples_per_prompt)
            ]
            for prompt in prompts
        ]
        logprobs: dict[Request, list[float]] = {one: [] for group in requests for one in group}
        decoder = Decoder(self._model, options.rollout_concurrency or _BATCH_SIZE, _PREFILL_TOKENS)
        new = list(logprobs)
        with torch.no_grad():
            while tokens := decoder.step(new):
                self._stop.check()
                new = []
                for token in tokens:
                    logprobs[token.request].append(token.logprob)

        def episode(prompt: Prompt, request: Request) -> Episode:
            ids = request.ids[len(prompt.ids) :]
            finish = "stop" if ids[-1] in chat.stop_ids else "length"
            made = Generation(ids, logprobs[request], [VersionSpan(0, len(ids), version)], finish)
            return episode_of(prompt, made, sampling, chat)

        return [[episode(p, one) for one in own] for p, own in zip(prompts, requests, strict=True)]

    async def _score_all(
        self, prompts: Sequence[Prompt], groups: Sequence[Sequence[Episode]]
    ) -> list[list[Episode]]:
        """Gives up as soon as too many have failed, or a signal has come."""
        permits, failures = asyncio.Semaphore(self._calls), 0
        total = sum(map(len, groups))

        async def score(prompt: Prompt, episode: Episode) -> Episode:
            nonlocal failures
            try:
                async with permits:
                    parts = await self._server.score(prompt.columns, episode.text)
                return replace(episode, reward=parts.pop("reward"), components=parts)
            except YetoError as error:
                failures += 1
                if failures == total or failures / total > self._options.reward_max_failures:
                    what = (
                        f"{failures} of the {total} responses of a round got no reward, which is "
                        f"too many (--reward-max-failures); the last error: {error.what}"
                    )
                    raise YetoError(error.code, what, hint=error.hint) from None
                return replace(episode, error=error.what)

        pairs = zip(prompts, groups, strict=True)
        every = asyncio.gather(*(score(prompt, one) for prompt, group in pairs for one in group))
        try:
            while not (await asyncio.wait([every], timeout=0.1))[0]:
                self._stop.check()
        except Preempted:
            every.cancel()
            await asyncio.gather(every, return_exceptions=True)
            raise
        scored = iter(every.result())
        return [[next(scored) for _ in group] for group in groups]

    def _record(self, prompts: Sequence[Prompt], groups: Sequence[Group]) -> None:
        rows = [
            {"round": self._rounds + 1, "task_id": prompt.columns["task_id"], "response": one.text}
            | {"reward": one.reward, "error": one.error or None}
            for prompt, group in zip(prompts, groups, strict=True)
            for one in group.episodes
        ]
        if errors := [row["error"] for row in rows if row["error"]]:
            log.warning(f"{len(errors)} of {len(rows)} responses got no reward: {errors[0]}")
        try:
            with open(self._out / _RESPONSES, "a", encoding="utf-8") as file:
                file.writelines(json.dumps(row) + "\n" for row in rows)
        except OSError as error:
            log.warning(f"cannot write {_RESPONSES}: {error}")

    def _load_policy(self, prompt: Prompt) -> None:
        with TemporaryDirectory(prefix=".policy-", dir=self._out) as scratch:
            self._trainer.export(folder := Path(scratch, "weights"), prompt.ids)
            is_full = self._options.tuning == "full"
            (self._model.load if is_full else self._model.set_adapter)(folder)

    def _save(self) -> None:
        options, trainer, digests = self._options, self._trainer, self._prompts.digests()
        rewards = list(options.reward_function or ())
        provenance = Provenance(
            base=trainer.base,
            tokenizer=None,
            base_sha256=trainer.base_digest.result(),
            template_sha256=digests["template_sha256"] or None,
            cache_sha256=digests["data"],
            data=self._prompts.sources(),
            global_step=None,
            run_tokens=self._tokens,
            run_targets=self._targets,
            score=None,
            trained=options.inner_lr > 0,
            rl=RlProvenance("ppo", self._spec.sha256, rewards, None, self._rounds, None),
        )
        folder = publish_trained(self._out, options, provenance, trainer, Ranks())
        log.info(f"{folder.name} saved in {folder}")


if __name__ == "__main__":
    sys.exit(main())
