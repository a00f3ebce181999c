# SPDX-License-Identifier: Apache-2.0
"""An island from its flags to its published adapter, in the order in which it happens."""

import gc
import json
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from yeto.backends.torch.autoscale import MicroBatches
from yeto.backends.torch.distributed import Ranks, follows, start
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.optimizer import Optimizer
from yeto.backends.torch.shard import gather_rows
from yeto.errors import YetoError
from yeto.learner import resume
from yeto.learner.base import BaseFolder, load_config, load_tokenizer, open_base
from yeto.learner.batches import Feed
from yeto.learner.dataset import (
    Dataset,
    check_share,
    open_dataset,
    plan,
    planned_steps,
    step_bins,
)
from yeto.learner.exchange import Alone, Boundary, Exchange, connect
from yeto.learner.judge import Judge, Score
from yeto.learner.loop import End, Loop, Tools
from yeto.learner.manifest import Provenance
from yeto.learner.metrics import NAME, Metrics, Progress, log_interval, read_metrics
from yeto.learner.options import Options
from yeto.learner.recipe import contract, recipe
from yeto.learner.resume import Keeper, exchange_in, restore, seed_generators
from yeto.learner.schedule import Budget, Schedule
from yeto.learner.signals import PREEMPTED, Preempted, StopRequest
from yeto.learner.snapshot import State
from yeto.tasks.causal_lm import liger
from yeto.tasks.causal_lm.artifact import publish, save_description, stored_dtype
from yeto.tasks.causal_lm.batch import Batch, pack, pad
from yeto.tasks.causal_lm.evaluate import Speaker, heldout_loss
from yeto.tasks.causal_lm.loss import TargetLoss, probe_of
from yeto.tasks.causal_lm.model import Adapted, describe, load_adapted, memory_needed

_SEEN = 64  # bins that are looked at for the fullest one


@dataclass(frozen=True)
class Parts:
    """What exists once model and data are loaded."""

    base: BaseFolder
    tokenizer: Any
    data: Dataset
    lengths: dict[str, Any]  # what the length policy left
    survey: dict[str, Any]  # of one epoch: bins, fill
    fullest: list[Any]  # bins, those with most tokens first
    heldout: dict[str, list[Batch]]  # by source
    adapted: Adapted
    packing: bool
    loss: TargetLoss
    base_digest: "Future[str]"

    def collate(self, bins: Sequence[Any]) -> Batch:
        return pack(bins) if self.packing else pad(bins)

    def score(self, between: Callable[[], None] = lambda: None) -> Score:
        """Of the values in the tensors. `between` is called before each pass and may raise."""
        sources: dict[str, tuple[float, int]] = {}
        total = weight = 0.0
        for name, batches in self.heldout.items():
            loss, targets = heldout_loss(self.adapted, self.loss, batches, between)
            own = sum(batch.weight_sum for batch in batches)
            total, weight = total + own * loss, weight + own
            sources[name] = loss, targets
        return Score(total / weight, sum(targets for _, targets in sources.values()), sources)


@dataclass(frozen=True)
class Process:
    """This process within its island."""

    ranks: Ranks
    stop: StopRequest
    metrics: Metrics


def run_island(options: Options, arguments: Sequence[str] = ()) -> int:
    """Trains and publishes. Returns the exit code; errors are raised as YetoError. `arguments` are
    the process's own, with which it starts its other ranks."""
    stop = StopRequest(options.preempt_grace)
    stop.install(ignore=follows())
    if options.syncer is None and not (options.epochs or options.tokens or options.local_steps):
        options = replace(options, epochs=1)  # alone nobody else would end the run
    metrics = _open_metrics(None if follows() else Path(options.out_dir))
    ranks, failed = Ranks(), True
    try:
        ranks = start(options.ranks, arguments, options.seat or 0)
        options = replace(options, ranks=ranks.size)  # torchrun may have said so
        if rate := ranks.bandwidth(options.device):  # early: cards that cannot talk fail here
            sys.stdout.write(f"{ranks.size} ranks sum {rate / 1e6:,.0f} MB/s\n")
        with ThreadPoolExecutor(2, thread_name_prefix="digest") as pool:
            parts = load_parts(options, pool, ranks)
            island = Island(options, parts, Process(ranks, stop, metrics))
            gc.freeze()  # libraries and model stay: looking through them would hold up a step
            island.score_before()
            island.train()
            island.finish_copies()
        failed = False
        return 0
    except Preempted:
        sys.stdout.write("ended by a signal\n")
        return PREEMPTED
    finally:
        gc.unfreeze()
        ranks.close(failed)
        metrics.close()
        stop.close()


def load_parts(options: Options, pool: ThreadPoolExecutor, ranks: Ranks) -> Parts:
    """Model and data, checked and described in the log; digests are computed in `pool`."""
    import torch

    if options.threads is not None:
        torch.set_num_threads(max(1, options.threads // options.ranks))
    if options.deterministic:
        from transformers.trainer_utils import enable_full_determinism

        enable_full_determinism(options.seed)
    base = open_base(
        options.model,
        fetch_weights=True,
        code=options.trust_remote_code,
        revision=options.model_revision,
    )
    load_config(base)
    base_digest = pool.submit(base.digest)
    tokenizer = load_tokenizer(base, options.trains_vocabulary)
    data = open_dataset(options, base.path)
    if template := options.recipe.get("chat_template"):  # the result is asked as it was trained
        tokenizer.chat_template = Path(template).read_text(encoding="utf-8")
    adapted = load_adapted(options, base, ranks)
    packing = _packs(options, adapted)
    trained = plan(options, data, packing)
    check_share(options, trained.lengths["samples"])
    loss = TargetLoss(adapted.model, options.loss_chunk, adapted.compute, adapted.run)
    parts = Parts(
        base,
        tokenizer,
        data,
        trained.lengths,
        trained.survey(),
        sorted(trained.next(_SEEN), key=lambda one: one.tokens, reverse=True),
        _heldout(options, data, packing),
        adapted,
        packing,
        loss,
        base_digest,
    )
    about = (describe(adapted, base), *_describe_data(parts), *_describe_plan(options, parts))
    for line in (*data.lines(), *about):
        print(line)
    probe = parts.collate(parts.fullest[-1:]).to(adapted.device)
    if not loss.agrees(probe):
        print("the model's head needs its full logits: targets alone would differ")
    if options.kernel_backend == "liger":
        liger.switch(adapted, loss, probe_of(probe))
    sys.stdout.flush()
    return parts


def _packs(options: Options, adapted: Adapted) -> bool:
    """Whether rows share sequences. Some models would let them look at each other."""
    if options.packing == "off":
        return False
    if adapted.packs:
        return True
    if options.packing == "on":
        raise YetoError(
            "E_MODEL",
            "rows in one sequence would see each other in this model",
            "--packing on",
            "use --packing off",
        )
    print("rows are not packed: in this model they would see each other")
    return False


def _heldout(options: Options, data: Dataset, packing: bool) -> dict[str, list[Batch]]:
    """At most --eval-rows held-out rows, of each source by its share; always the same ones in the
    same batches."""
    if data.heldout_rows == 0:
        return {}
    whole = plan(options, data, packing, validation=True)
    wanted, before = min(options.eval_rows, whole.rows), 0
    out: dict[str, list[Batch]] = {}
    for source, count in enumerate(whole.sources):
        upto = before + count
        most = wanted * upto // whole.rows - wanted * before // whole.rows
        before = upto
        if most == 0:
            continue
        rows = whole
        if count < whole.rows:
            rows = plan(options, data, packing, validation=True, source=source)
        bins: list[Any] = []
        while sum(len(one.rows) for one in bins) < most and (more := rows.next(1)):
            bins += more
        size = 1 if packing else 4
        together = [bins[begin : begin + size] for begin in range(0, len(bins), size)]
        out[data.source_name(source)] = [pack(some) if packing else pad(some) for some in together]
    return out


class Island:
    """One island's run once everything is loaded. Each method is called once, in this order."""

    def __init__(self, options: Options, parts: Parts, process: Process) -> None:
        self._options = options
        self._parts = parts
        self._ranks = process.ranks
        self._stop = process.stop
        self._metrics = process.metrics
        self._contract = self._facts()
        adapted = parts.adapted
        slices = {name: piece for name, (_, piece) in adapted.rows.items()}
        keeper = Keeper(options, process.ranks, recipe(options, self._contract), slices)
        optimizer = Optimizer(adapted, parts.loss, options, process.ranks)
        self._schedule = Schedule(options, self._budget())
        together = adapted.shards is not None
        self._memory = Memory(options, parts.base.config, adapted.device, adapted.dtype)
        self._memory.train.sharded = together
        self._may_lighten = options.gradient_checkpointing == "auto"
        if together and adapted.device.type != "cpu":
            self._lighten()  # a pass of theirs in which memory ends cannot be repeated
        passes = MicroBatches(options.micro_batch_size or 1, parts.collate, together, self._lighten)
        judge = self._judge = self._make_judge() if parts.heldout else None
        tools = Tools(
            adapted, optimizer, passes, self._schedule, keeper, process.ranks, judge, self._memory
        )
        self._keeper = keeper
        self._cursor: str | None = None
        self._exchange = Exchange()
        self._loop = Loop(options, tools, process.stop)
        if options.micro_batch_size is None:
            passes.size = self._find_size(passes, optimizer)
        print(self._memory.estimate_text(passes.size))
        seed_generators(options.seed, options.seat or 0, process.ranks.rank)
        state = keeper.find()
        if state is not None:
            restore(state, adapted, optimizer, process.ranks.rank)
            if state.facts:
                self._loop.restore(state.facts)
                self._cursor = state.facts["cursor"]
                self._exchange = exchange_in(state)
                self._note_resume(state)

    def _find_size(self, passes: MicroBatches, optimizer: Optimizer) -> int:
        """Rows of a forward pass, tried with the longest ones; the same on all ranks."""
        options, adapted = self._options, self._parts.adapted
        if adapted.shards is not None and adapted.device.type != "cpu":
            print("--micro-batch-size 1: ranks that share a model cannot try out where memory ends")
            return 1
        fullest = self._parts.fullest[: options.grad_accum]
        size = passes.find_size(optimizer, fullest, self._memory.fits)
        positions = self._parts.collate(fullest[:size]).ids.numel()
        if self._ranks.rank == 0 and (event := self._memory.calibrate(size, positions)):
            self._metrics.emit(event)
        return int(min(self._ranks.gather(size)))

    def _lighten(self) -> bool:
        """What --gradient-checkpointing auto does when memory is short; False if it has."""
        if not self._may_lighten:
            return False
        self._may_lighten = False
        self._parts.adapted.set_checkpointing(True)
        self._memory.train.checkpointing = True
        print("blocks are computed again in the backward pass, to save memory")
        return True

    def _note_resume(self, state: State) -> None:
        steps, tokens = self._keeper.lost or (None, None)
        event = {"event": "resume", "from_step": state.step, "tokens": state.tokens}
        self._metrics.emit({**event, "lost_steps": steps, "lost_tokens": tokens})

    def score_before(self) -> None:
        """Seat 0 scores the first values before it joins; the seed makes them the run's own."""
        if (self._options.seat or 0) != 0 or self._loop.counts.steps > 0:
            return
        earlier = read_metrics(Path(self._options.out_dir) / NAME)
        done = self._ranks.share({e.get("event") for e in earlier if e.get("when") == "before"})
        self._parts.adapted.once(self._ranks, lambda: self._score("before", done))

    def train(self) -> None:
        """Joins, trains until an end, and publishes the adapter."""
        if self._ranks.share(self._stop.requested):
            raise Preempted
        boundary = self._join()

        def leave() -> None:
            boundary.leave("preempted")

        try:
            with self._stop.during(leave):
                ready = boundary.wait_ready()
            self._metrics.attach(boundary)
            self._schedule.join(ready["run_tokens"], ready["global_step"], ready["total_steps"])
            end = self._steps(boundary, ready)
            with self._stop.during(leave):
                final = boundary.finalize(end.reason)
            self._parts.adapted.once(self._ranks, lambda: self._finish(end, final))
            self._keeper.finish()
        except Preempted:
            self._keep_last()
            leave()
            self._copy_last()
            raise
        except YetoError as error:
            boundary.leave("error")
            self._name_last_good(error)
            raise
        finally:
            boundary.close()

    def _join(self) -> Boundary:
        if self._options.syncer is None:
            return Alone(self._options.seat or 0, self._loop.counts.tokens)
        self._describe()
        terms = contract(self._options, self._contract)
        return connect(self._options, self._parts.adapted, terms, self._ranks, self._exchange)

    def _describe(self) -> None:
        """Tells the syncer's checkpoint what its values are; the first island does."""
        run_dir = self._options.run_dir
        if run_dir is None or self._ranks.rank != 0:
            return
        path = Path(run_dir) / "description.safetensors"
        if path.exists():
            return
        provenance = self._provenance(None, None, None)
        try:
            save_description(path, self._parts.adapted, self._options, provenance)
        except YetoError as error:
            text = "warning: yeto export cannot make anything of this run's checkpoint\n"
            sys.stderr.write(text + error.text())

    def _steps(self, boundary: Boundary, ready: dict[str, Any]) -> End:
        options, parts = self._options, self._parts
        seat = int(ready["seat"])
        share = seat % options.seats, options.seats
        leased = ready["data_leases"]
        size = self._loop.step_bins or step_bins(options, parts.survey)
        leases = boundary.request_rows if leased else None
        rows = plan(options, parts.data, parts.packing, batch=size, share=share, leases=leases)
        feed = Feed(parts.data.cache, rows, size, options.loader_threads, leased=leased)
        if self._cursor is not None:
            feed.go_on(self._cursor, positions=not leased)
        steps = planned_steps(options, parts.survey, size)
        every = log_interval(options.log_every, steps)
        progress = Progress(steps, done=self._loop.counts.steps, every=every)
        try:
            progress.say(
                f"seat {seat} begins at global step {ready['global_step']}, {size} bins a step"
            )
            if leased and options.epochs and options.run_dir is None:  # else launch tells both
                progress.say(
                    "the syncer hands out the rows and ends the passes (its --data-epochs): "
                    "--epochs is an estimate here"
                )
            end = self._loop.run(feed, boundary, self._metrics, progress)
        finally:
            progress.close()
            feed.close()
            if self._judge is not None:
                self._judge.close()
        self._loop.keep()
        print(self._memory.peak_text())
        print(
            f"steps end by {end.reason} after {end.steps} steps, {end.tokens:,} tokens, "
            f"{end.seconds:.1f} s",
            flush=True,
        )
        return end

    def _make_judge(self) -> Judge:
        def keep_best(best: Score) -> None:
            if not self._options.keep_best:
                return
            provenance = self._provenance(None, best.run_tokens, best)
            # The run's values may still be its first ones.
            provenance = replace(provenance, trained=False)
            try:
                self._publish(Path(self._options.out_dir) / "best", provenance)
            except YetoError as error:
                sys.stderr.write(f"warning: the best version is not kept\n{error.text()}")
            except Preempted:
                pass  # on another rank: the first has just said why

        return Judge(self._options, self._parts.adapted, self._heldout, keep_best)

    def _budget(self) -> Budget:
        """What ends the run, for the schedule: epochs are the tokens that they have."""
        options, limits = self._options, []
        if options.tokens is not None:
            limits.append(options.tokens)
        if options.epochs is not None:
            limits.append(options.epochs * self._parts.survey["tokens"])
        return Budget(min(limits, default=None), options.local_steps)

    def _keep_last(self) -> None:
        """A signal has come: one more snapshot if the grace is long enough for it."""
        fits = self._ranks.share(self._keeper.fits(self._stop.left))
        if fits:
            self._loop.keep()
        kept = self._keeper.finish()
        print(f"snapshot {kept.name} is durable" if kept else "no snapshot was taken", flush=True)

    def _copy_last(self) -> None:
        """What does not fit into the grace is dropped: first the copy, then a fresh snapshot."""
        left = self._stop.left - 1  # to say so and end
        if not self._keeper.copied(left if self._keeper.copy_fits(left) else 0):
            print("the copy of the last snapshot does not fit into --preempt-grace", flush=True)

    def finish_copies(self) -> None:
        """The store gets the last snapshot too. A signal ends the wait."""
        self._keeper.finish()
        while not (self._stop.requested or self._keeper.copied(0.5)):
            pass

    def _name_last_good(self, error: YetoError) -> None:
        kept = self._keeper.finish()
        if error.code == "E_NON_FINITE" and kept is not None:
            error.where += f"\n    last good snapshot: {kept}"

    def _finish(self, end: End, final: dict[str, Any]) -> None:
        """The tensors hold the run's final values now: score them and publish the adapter."""
        score = self._score("after", set()) if final["lowest"] else None
        exchanged = self._options.syncer is not None
        step = final["global_step"] if exchanged else None
        provenance = self._provenance(step, end.run_tokens, score)
        if score is not None and self._judge is not None:
            self._judge.consider(replace(score, run_tokens=end.run_tokens))
        folder = self._publish(Path(self._options.out_dir), provenance)
        print(f"{folder.name} saved in {folder}", flush=True)

    def _publish(self, out_dir: Path, provenance: Provenance) -> Path:
        """The first rank writes; all call this where they share the model."""
        adapted, options = self._parts.adapted, self._options
        if adapted.shards is None:
            return publish(out_dir, adapted, options, provenance)
        stored = stored_dtype(provenance.base)
        gathered = gather_rows(adapted.rows, self._ranks, out_dir, stored)
        call = partial(publish, out_dir, adapted, options, provenance, gathered)
        folder: Path = self._ranks.first(call)
        return folder

    def _provenance(
        self, global_step: int | None, run_tokens: int | None, score: Score | None
    ) -> Provenance:
        parts, counts = self._parts, self._loop.counts
        return Provenance(
            base=parts.base,
            tokenizer=parts.tokenizer,
            base_sha256=parts.base_digest.result(),
            template_sha256=parts.data.template_digest,
            cache_sha256=parts.data.cache.digest,
            data=parts.data.sources(),
            global_step=global_step,
            run_tokens=run_tokens,
            run_targets=None if self._options.syncer is not None else counts.targets,
            score=None if score is None else (score.loss, score.targets),
            trained=counts.rate_was_positive,
        )

    def _heldout(self) -> Score:
        return self._parts.score(self._check_stop)

    def _check_stop(self) -> None:
        """Between passes. Ranks that share a model end together."""
        if self._parts.adapted.shards is None:
            self._stop.check()
        elif self._ranks.share(self._stop.requested):
            raise Preempted

    def _score(self, when: str, done: set[Any]) -> Score | None:
        """Held-out loss and the sampled answer, but what `done` names."""
        options, parts = self._options, self._parts
        score = None
        if parts.heldout and "eval" not in done:
            score = self._heldout()
            self._metrics.emit({"event": "eval", "when": when, **score.facts()})
            print(f"held-out loss {when} training {score.loss:.4f} over {score.targets} targets")
        if options.sample_prompt and "sample" not in done:
            prompt = options.sample_prompt
            text = Speaker(parts.base, options.recipe).answer(parts.adapted, prompt)
            event = {"event": "sample", "when": when, "prompt": prompt[:1000], "text": text}
            self._metrics.emit(event)
            print(f"sample {when} training: {text}")
        sys.stdout.flush()
        return score

    def _facts(self) -> dict[str, str]:
        """Digests of what is trained on what."""
        parts = self._parts
        return {
            "base": parts.base_digest.result(),
            "tokenizer": parts.data.tokenizer_digest,
            "template_sha256": parts.data.template_digest,
            "targets": ",".join(parts.adapted.targets),
            "data": parts.data.cache.digest,
            "mixture": json.dumps(parts.data.mixture(self._options.epoch_rows), sort_keys=True),
        }


def _open_metrics(folder: Path | None) -> Metrics:
    try:
        return Metrics(folder)
    except OSError as error:
        raise YetoError(
            "E_IO",
            f"the output folder cannot be written: {error.strerror}",
            str(folder),
            "choose another --out-dir",
        ) from error


def _describe_plan(options: Options, parts: Parts) -> list[str]:
    """What was chosen where the flags say auto, and what the steps will need."""
    adapted, size = parts.adapted, step_bins(options, parts.survey)
    steps = planned_steps(options, parts.survey, size)
    whole, each = memory_needed(adapted, options.optimizer)
    layers = f", adapters on {', '.join(adapted.targets)}" if adapted.targets else ""
    return [
        f"rate {options.inner_lr:g}, weight decay {options.weight_decay:g}{layers}",
        f"steps: {'unknown' if steps is None else f'{steps:,}'} of {size} sequences, a snapshot "
        f"every {max(resume.APART_S, options.snapshot_every):g} s",
        f"memory: {whole / 2**20:,.0f} MiB for weights, gradients and moments, {each} bytes for "
        "each value that is trained; activations come on top",
    ]


def _describe_data(parts: Parts) -> list[str]:
    lengths, survey, summary = parts.lengths, parts.survey, parts.data.summary
    share = 100 * lengths["sample_targets"] / lengths["sample_tokens"]
    warning = " (below 1 %: look at the masks)" if share < 1 else ""
    lost = [f"{rows:,} {rule}" for rule, (rows, _) in lengths["lost"].items() if rows]
    return [
        f"data: {lengths['samples']:,} of {summary['rows_read']:,} rows, "
        f"{lengths['sample_tokens']:,} tokens, {lengths['sample_targets']:,} targets "
        f"({share:.1f} %){warning}, held out {parts.data.heldout_rows:,}, turns located by "
        f"{summary['mask_method']}",
        f"lengths: half below {lengths['p50']}, 90 % below {lengths['p90']}, 99 % below "
        f"{lengths['p99']}, longest {lengths['longest']}; left out {', '.join(lost) or 'none'}",
        f"epoch: {survey['bins']:,} bins, {100 * survey['fill']:.1f} % full, "
        f"{survey['samples_median']} rows in half of them",
        *(f"of an epoch, {line}" for line in summary["mixture"]),
    ]
