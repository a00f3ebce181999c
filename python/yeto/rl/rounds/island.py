# SPDX-License-Identifier: Apache-2.0
"""A trainer island of an RL run, from its flags to its published adapter or model."""

import gc
import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from pathlib import Path

from yeto.engines import can_share_base
from yeto.engines.shared_memory import memory_folder
from yeto.errors import YetoError
from yeto.learner.exchange.boundary import SavedSession
from yeto.learner.heartbeat import end_loading
from yeto.learner.log import log
from yeto.learner.manifest import Provenance, RlProvenance
from yeto.learner.model.inheritance import parent_files
from yeto.learner.model.reference import (
    REFERENCE_FILE,
    reference_digest,
    reference_file,
    starting_adapter,
)
from yeto.learner.options import Options
from yeto.learner.process.process import Process, run_process
from yeto.learner.process.signals import Preempted
from yeto.learner.snapshots.checkpointer import (
    checkpointer_for,
    exchange_in,
    load_trainer,
    resume_event,
)
from yeto.learner.snapshots.recipe import contract
from yeto.learner.snapshots.snapshot import State
from yeto.learner.versions.outbox import Outbox
from yeto.learner.versions.publish import describe_trained, publish_trained
from yeto.learner.versions.saved import SavedVersions
from yeto.rl.algorithms import load_spec
from yeto.rl.elastic.link import Moved, SupervisorLink, fewest_ranks
from yeto.rl.export import DESCRIPTION, DESCRIPTION_IN_CUT
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.prompts.rows import PromptRows
from yeto.rl.releases import Publisher
from yeto.rl.releases.handover import Handover
from yeto.rl.releases.manifest import release_keys, version_of
from yeto.rl.rollouts.unfinished import delete_unfinished
from yeto.rl.rollouts.worker import RolloutWorker, WorkerThread
from yeto.rl.rounds.adapter_rounding import warn_of_rounding
from yeto.rl.rounds.best import BestPolicy
from yeto.rl.rounds.ledger import LEDGER_FILE, EpisodeLedger
from yeto.rl.rounds.loop import BUFFER_FILE, Parts, RoundLoop
from yeto.rl.rounds.strict import StrictSync
from yeto.rl.rounds.supply import Supply, buffer_settings
from yeto.rl.rounds.sync import OTHER_ISLANDS, AsyncSync, Sync
from yeto.rl.rounds.update import Updater
from yeto.rl.rounds.versions import RoundVersions
from yeto.rl.stores import trainer_store
from yeto.rl.trainers import find_trainer
from yeto.rl.trainers.choice import check_images
from yeto.rl.transport.attachment import demanding_samples
from yeto.rl.transport.buffer import BufferReader
from yeto.rl.user import user_code


def import_libraries(options: Options) -> None:
    find_trainer(options).import_libraries(options)


def run_island(options: Options, arguments: Sequence[str] = ()) -> int:
    """Trains and publishes. Returns the exit code; errors are raised as YetoError."""

    def train(options: Options, process: Process) -> None:
        log.info(f"loading model {options.model} and the prompts")
        island = TrainerIsland(options, process)
        gc.freeze()
        island.run()

    backend = find_trainer(options)
    return run_process(options, lambda: backend.start_ranks(options, arguments), train)


class TrainerIsland:
    def __init__(self, options: Options, process: Process) -> None:
        options = options.for_algorithm(load_spec(options).importance_sampling)
        self._options = options
        self._process = process
        self._ranks = ranks = process.ranks
        self._folder = Path(options.run_dir or options.out_dir)
        self._description = self._folder / DESCRIPTION
        self._spec = spec = load_spec(options)
        warn_of_rounding(options)
        rows, backend = PromptRows(options), find_trainer(options)
        check_images(options, rows.has_images)
        load = backend.for_images if rows.has_images else backend
        self._trainer = trainer = load(options, ranks, spec)
        self._prompts = prompts = Prompts(options, trainer.base, rows)
        self._store = trainer_store(
            options.rl_store, self._folder, options.run_id, options.seat or 0
        )
        for line in (*prompts.describe(), spec.describe()):
            log.info(line)
        trainer.set_chat(*prompts.chat_settings())
        trainer.prepare(process.metrics.emit)
        self._parameters = parameters = trainer.parameters()
        self._digests = {
            "base": trainer.base_digest.result(),
            "targets": ",".join(trainer.contents().targets),
            "algorithm": spec.sha256,
            **prompts.digests(),
        }
        self._checkpointer = checkpointer_for(options, ranks, self._digests, parameters)
        kind = StrictSync if options.rl_sync_mode == "strict" else AsyncSync
        several = options.seats > 1 and options.syncer is not None
        self._sync = sync = (kind if several else Sync)(options, trainer, process)
        joint = sync if isinstance(sync, StrictSync) else None
        self._updater = Updater(options, spec, trainer, ranks, joint)
        rounds = options.rl_round_count(len(prompts))
        best = versions = None
        if options.keep_best:
            best = BestPolicy(
                options, ranks, bool(prompts.heldout), self._save_version, process.metrics
            )
        if options.save_steps:
            saved = SavedVersions(
                options, ranks, process.metrics, lambda folder, *_: self._save_version(folder)
            )
            versions = RoundVersions(saved, Outbox(Path(options.out_dir)), rounds)
        parts = Parts(
            trainer, self._updater, prompts, self._checkpointer, sync, rounds, best, versions
        )
        self._loop = RoundLoop(options, parts, process)
        self._colocated = options.rl_placement == "colocated"
        self._cleanup = ExitStack()

    def run(self) -> None:
        loop, stop, sync = self._loop, self._process.stop, self._sync
        cut = self._checkpointer.find()
        try:
            if self._spec.kl_coef:
                self._set_reference(cut)
            self._join(cut)
            end_loading()
            self._note_restart()
            self._updater.history.first_version = self._ranks.first(self._next_new_version)
            if sync.several:
                self._updater.first_monitored = self._updater.history.first_version
            if self._ranks.rank == 0:
                self._open_store(cut.blobs if cut else {})
            del cut
            self._train()
        except Moved:
            sync.boundary.leave("done")
            self._checkpointer.copied(min(stop.left, self._options.preempt_grace) - 1)
        except (Preempted, YetoError, OSError) as error:
            self._leave(error)
            raise
        finally:
            self._close_worker()
            with self._cleanup, suppress(YetoError):
                loop.finish_release()
            sync.boundary.close()

    def _leave(self, error: Exception) -> None:
        """Saves a cut of the newest round, if all ranks are there to take part in it."""
        loop, stop, ranks = self._loop, self._process.stop, self._ranks
        preempted = isinstance(error, Preempted)
        together = ranks.size == 1
        if not together and (preempted or loop.failed_while_waiting):
            together = ranks.share(stop.requested or loop.failed_while_waiting)
        if together and ranks.share(getattr(error, "code", "") != "E_FENCED"):
            loop.take_devices()
            loop.cut()
        self._checkpointer.finish()
        self._sync.boundary.leave("preempted" if preempted else "error")
        self._checkpointer.copied(min(stop.left, self._options.preempt_grace) - 1)
        if together:
            ranks.share(None)  # torchrun ends all ranks as soon as one has exited.

    def _train(self) -> None:
        loop, stop, sync = self._loop, self._process.stop, self._sync
        log.info(
            f"{self._options.rl_placement} run of {loop.rounds} rounds, each with "
            f"{self._options.rollout_batch_size} prompts and {self._options.n_samples_per_prompt} "
            f"responses per prompt; learning rate {self._options.inner_lr:g}"
        )
        with self._demand():
            reason = loop.run()
        loop.take_devices(for_good=not (sync.several and self._prompts.heldout))
        loop.cut()
        loop.finish_release()
        counts = loop.counts
        log.info(f"training finished after {counts.steps} rounds: {reason}")
        if sync.several:
            loop.report(OTHER_ISLANDS)
        else:
            self._close_worker()
        self._checkpointer.finish()  # From here on, a restart only repeats the delivery.
        stopped = self._ranks.share(sync.boundary.draining())
        step = sync.finalize(stopped)
        if sync.several:
            with self._demand():
                loop.conclude(stopped)
            loop.take_devices()
            loop.finish_release()
            self._close_worker()
        elif (cut := self._checkpointer.newest()) is not None and cut.step == counts.steps:
            # The final merge may have rounded the policy's own bits.
            load_trainer(self._trainer, cut, self._ranks.rank)
        self._parameters.once(
            self._ranks, lambda: self._publish(step if self._options.syncer else None)
        )
        while not (stop.requested or self._checkpointer.copied(0.5)):
            pass
        loop.release_segments(finished=True)
        if loop.supply is not None:
            loop.supply.buffer.close()
            if not stopped:
                delete_unfinished(self._store)

    def _demand(self) -> AbstractContextManager[None]:
        """Within this, the island's rollout islands stay, and those of other trainers may come."""
        moves = isinstance(self._sync, AsyncSync) and self._options.rl_placement == "decoupled"
        return demanding_samples(self._store) if moves and self._ranks.rank == 0 else nullcontext()

    def _close_worker(self) -> None:
        if self._loop.worker is not None:
            self._loop.worker.close()

    def _set_reference(self, cut: State | None) -> None:
        adapter = self._updater.reference = starting_adapter(self._options, self._parameters, cut)
        name = "the base model" if adapter is None else "the adapter that the run started from"
        log.info(f"the reference of the KL penalty is {name}")
        if adapter is not None and self._ranks.rank == 0:
            self._loop.cut_files[REFERENCE_FILE] = reference_file(self._parameters, adapter)

    def _join(self, cut: State | None) -> None:
        """The only trainer continues from its cut. One of several takes the optimizer's state and
        the buffer from there, and the weights from the syncer."""
        options, trainer, sync, loop = self._options, self._trainer, self._sync, self._loop
        path = self._description
        if self._ranks.rank == 0 and not path.exists():
            provenance = self._provenance(None, final=False)
            describe_trained(path, options, provenance, trainer)
        saved, facts = SavedSession(), cut.facts if cut else {}
        if cut is not None and sync.several:
            load_trainer(self._trainer, cut, self._ranks.rank)
            saved = exchange_in(cut)
        terms = contract(options, self._digests) | {"loss": self._spec.sha256}
        if self._updater.reference is not None:
            terms["kl-reference"] = reference_digest(self._updater.reference)
        if inherited := self._parameters.inherited:
            terms |= inherited.contract()
        if self._ranks.rank == 0:
            loop.cut_files |= parent_files(options, trainer.base, inherited)
        sync.connect(terms, saved, facts.get("steps", 0))
        ready = sync.wait_ready()
        loop.joined_at = ready.global_step
        if cut is None and ready.global_step > 0 and not sync.several:
            what = "the run has been trained, but this island has no snapshot to continue from"
            hint = "start a new run from its result with --branch-from"
            raise YetoError("E_CONFIG", what, options.out_dir, hint)
        self._process.metrics.attach(sync.boundary)
        if cut is not None and not sync.several:
            load_trainer(self._trainer, cut, self._ranks.rank)
            sync.boundary.step(max(1, cut.tokens - ready.run_tokens))
        if facts:
            loop.restore(facts)

    def _next_new_version(self) -> int:
        """The first that no earlier process has published."""
        with suppress(YetoError):
            keys = release_keys(self._store.child("releases").keys())
            # A colocated engine may have served one more than was stored.
            unstored = self._colocated and bool(self._store.child("buffer").keys())
            return max(map(version_of, keys), default=-1) + 1 + unstored
        return 0

    def _note_restart(self) -> None:
        """Says how many rounds an earlier process trained that this one trains again."""
        counts = self._loop.counts
        lost = self._checkpointer.steps_after(counts.steps, counts.tokens)
        steps = lost[0] if lost else None
        if counts.steps or steps:
            self._process.metrics.emit(resume_event(counts.steps, counts.tokens, lost))
        if steps and not isinstance(self._sync, StrictSync):
            log.info(f"{steps} rounds are in no snapshot, and their samples are trained again")

    def _open_store(self, cut_files: Mapping[str, bytes]) -> None:
        options, store = self._options, self._store
        out = self._open_export_root()
        is_adapter = self._trainer.release_kind == "adapter"
        handover = Handover(out, is_adapter) if self._colocated else None
        settings = buffer_settings(options, self._spec, self._loop.rounds)

        def new_publisher() -> Publisher:
            if self._description.exists():  # Releases are exported without the run's folder.
                store.put(DESCRIPTION, self._description)
            return Publisher(
                store.child("releases"),
                out,
                self._trainer.release_kind,
                options.rl_full_release_every,
                options.rl_keep_releases,
                self._digests,
            )

        if self._description.exists():  # So are cuts.
            self._loop.cut_files[DESCRIPTION_IN_CUT] = self._description.read_bytes()
        buffer = BufferReader(store.child("buffer"), settings, cut_files.get(BUFFER_FILE))
        ledger = EpisodeLedger(
            options, self._spec, self._prompts, buffer, cut_files.get(LEDGER_FILE)
        )
        emit = self._process.metrics.emit
        supply = Supply(store, buffer, new_publisher, emit, handover)
        supply.evaluations.restore(cut_files)
        self._loop.use_store(supply, ledger, out)
        if options.rl_elastic:  # The supervisor runs the worker.
            self._loop.supervisor = SupervisorLink(fewest_ranks(options, self._trainer), emit)
        elif options.rl_placement != "decoupled":
            worker = RolloutWorker(options, self._trainer.base, self._prompts, store)
            worker.handover = handover
            if can_share_base(options, self._trainer.base.path):
                worker.shared_model = self._trainer.share_base()
            self._loop.worker = WorkerThread(worker, self._colocated)

    def _open_export_root(self) -> Path:
        options, trainer = self._options, self._trainer
        if not self._colocated or options.rollout_url:  # Another user's server may not see it.
            return Path(options.out_dir)
        size = trained = 4.0 * self._parameters.trainable
        if trainer.release_kind != "adapter":
            size = trainer.base.parameters or 0
            size *= 2 if trainer.release_kind == "delta" else 4
        # The last version and the new one, with its deltas or the shards gathered in float32.
        size = 2 * size + max(size, trained if self._parameters.slices else 0)
        return self._cleanup.enter_context(memory_folder(Path(options.out_dir), size))

    def _publish(self, global_step: int | None) -> None:
        options, provenance = self._options, self._provenance(global_step, final=True)
        out = Path(options.out_dir)
        folder = publish_trained(out, options, provenance, self._trainer, self._ranks)
        log.info(f"{folder.name} saved in {folder}")
        loop = self._loop
        if loop.best is not None and loop.supply is not None:
            loop.best.finish(folder, loop.supply.final_result, loop.counts.rewards)

    def _save_version(self, out: Path) -> None:
        def save() -> None:
            provenance = self._provenance(None, final=True)
            try:
                with suppress(Preempted):  # On another rank: the first says why.
                    publish_trained(out, self._options, provenance, self._trainer, self._ranks)
            except YetoError as error:
                log.warning(f"a version was not saved: {error.what}")

        self._parameters.once(self._ranks, save)

    def _provenance(self, global_step: int | None, final: bool) -> Provenance:
        options, counts, supply = self._options, self._loop.counts, self._loop.supply
        code = os.environ.get(user_code.VARIABLE)
        result = supply.final_result if supply else None
        start = supply.evaluations.first() if supply and result else None
        rl = RlProvenance(
            algorithm=options.rl_algorithm,
            spec_sha256=self._spec.sha256,
            rewards=[*(options.reward_function or ()), *filter(None, [options.rl_env])],
            code_sha256=user_code.digest(Path(code)) if code else None,
            rounds=counts.steps if final else None,
            heldout_reward=result.reward if result else None,
        )
        return Provenance(
            base=self._trainer.base,
            tokenizer=None,
            base_sha256=self._digests["base"],
            template_sha256=self._digests["template_sha256"] or None,
            cache_sha256=self._digests["data"],
            data=self._prompts.sources(),
            global_step=global_step,
            run_tokens=counts.tokens,
            run_targets=None if self._sync.several else counts.targets,
            score=None,
            trained=(counts.optimizer_steps > 0 or self._sync.joined_late) and options.inner_lr > 0,
            rl=rl,
            heldout=result.heldout_scores(start) if result else None,
        )
