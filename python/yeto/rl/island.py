# SPDX-License-Identifier: Apache-2.0
"""A trainer island of an RL run, from its flags to its published adapter or model."""

import gc
import os
from collections.abc import Sequence
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.checkpointer import PARAMS, Checkpointer, trainer_state_in
from yeto.learner.exchange import Alone, Boundary, Exchange, connect
from yeto.learner.island import Process, run_process
from yeto.learner.log import log
from yeto.learner.manifest import Provenance, RlProvenance
from yeto.learner.options import Options
from yeto.learner.publish import publish_description, publish_trained
from yeto.learner.recipe import contract, recipe
from yeto.learner.signals import Preempted
from yeto.learner.snapshot import State
from yeto.rl import user_code
from yeto.rl.algorithms import load_spec
from yeto.rl.buffer import BufferReader
from yeto.rl.elastic.link import Moved, SupervisorLink, fewest_ranks
from yeto.rl.export import DESCRIPTION, DESCRIPTION_IN_CUT
from yeto.rl.loop import BUFFER_FILE, Parts, RoundLoop
from yeto.rl.prompts import Prompts
from yeto.rl.releases import Publisher
from yeto.rl.stores import trainer_store
from yeto.rl.supply import Supply, buffer_settings
from yeto.rl.trainers import find_trainer
from yeto.rl.update import Updater
from yeto.rl.worker import RolloutWorker, WorkerThread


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
        self._options = options
        self._process = process
        self._ranks = ranks = process.ranks
        self._folder = Path(options.run_dir or options.out_dir)
        self._description = self._folder / DESCRIPTION
        self._spec = spec = load_spec(options)
        self._trainer = trainer = find_trainer(options)(options, ranks, spec)
        self._prompts = prompts = Prompts(options, trainer.base)
        self._rounds = options.rl_round_count(len(prompts))
        for line in (*prompts.describe(), spec.describe()):
            log.info(line)
        trainer.set_chat(prompts.chat.stop_ids, not isinstance(prompts.at(0).content, str))
        trainer.prepare(process.metrics.emit)
        self._parameters = parameters = trainer.parameters()
        self._digests = {
            "base": trainer.base_digest.result(),
            "targets": ",".join(trainer.contents().targets),
            "algorithm": spec.sha256,
            **prompts.digests(),
        }
        slices = dict(zip(parameters.names, parameters.slices, strict=False))
        self._checkpointer = Checkpointer(
            options, ranks, recipe(options, self._digests), slices, parameters.framework
        )
        updater = Updater(options, spec, trainer, ranks)
        parts = Parts(trainer, updater, prompts, self._checkpointer, self._rounds)
        self._loop = RoundLoop(options, parts, process)

    def run(self) -> None:
        loop, stop = self._loop, self._process.stop
        cut = self._checkpointer.find()
        boundary = self._join()
        try:
            with stop.during(lambda: boundary.leave("preempted")):
                ready = boundary.wait_ready()
            self._trainer.weights_changed()
            if cut is None and ready["global_step"] > 0:
                what = "the run has been trained, but this island has no cut to continue from"
                hint = "set --rl-checkpoint-store next time; now, start a run with --branch-from"
                raise YetoError("E_CONFIG", what, self._options.out_dir, hint)
            self._process.metrics.attach(boundary)
            # Joining set the weights to the syncer's, but a cut is newer than those.
            if cut is not None:
                if not cut.facts:  # These are weights alone.
                    cut.tensors[PARAMS] = self._parameters.adopt(cut.tensors[PARAMS])
                self._load(cut)
                boundary.step(max(1, cut.tokens - ready["run_tokens"]))
                if cut.facts:
                    loop.restore(cut.facts)
            self._note_restart()
            if self._ranks.rank == 0:
                self._open_store(cut.blobs.get(BUFFER_FILE) if cut else None)
            del cut
            self._train(boundary)
        except Moved:
            boundary.leave("done")
            self._checkpointer.copied(min(stop.left, self._options.preempt_grace) - 1)
        except (Preempted, YetoError) as error:
            preempted = isinstance(error, Preempted)
            # After an error the other ranks may not be there to take part in a cut.
            together = self._ranks.size == 1 or (preempted and self._ranks.share(stop.requested))
            if together and getattr(error, "code", "") != "E_FENCED":
                loop.cut()
            self._checkpointer.finish()
            boundary.leave("preempted" if preempted else "error")
            self._checkpointer.copied(min(stop.left, self._options.preempt_grace) - 1)
            raise
        finally:
            if loop.worker is not None:
                loop.worker.close()
            boundary.close()

    def _train(self, boundary: Boundary) -> None:
        loop, stop = self._loop, self._process.stop
        log.info(
            f"{self._options.rl_placement} run of {self._rounds} rounds, each with "
            f"{self._options.rollout_batch_size} prompts and {self._options.n_samples_per_prompt} "
            f"responses per prompt; learning rate {self._options.inner_lr:g}"
        )
        reason = loop.run(boundary)
        loop.cut()
        counts = loop.counts
        log.info(f"training finished after {counts.steps} rounds: {reason}")
        if counts.steps and not counts.optimizer_steps:
            log.warning("no round had different rewards for a prompt, so the weights are unchanged")
        if loop.worker is not None:
            loop.worker.close()
        self._checkpointer.finish()  # From here on, a restart only repeats the delivery.
        stopped = self._ranks.share(boundary.draining())
        with stop.during(lambda: boundary.leave("preempted")):
            final = boundary.finalize("drain" if stopped else "limit")
        # The final merge may have rounded the weights. The result has the policy's own bits.
        if (cut := self._checkpointer.newest()) is not None and cut.step == counts.steps:
            self._load(cut)
        step = final["global_step"] if self._options.syncer else None
        self._parameters.once(self._ranks, lambda: self._publish(step))
        while not (stop.requested or self._checkpointer.copied(0.5)):
            pass
        loop.release_segments()
        if loop.supply is not None:
            loop.supply.buffer.close()

    def _load(self, cut: State) -> None:
        names, rank = self._parameters.names, self._ranks.rank
        self._trainer.load_state_dict(trainer_state_in(cut, names, rank))

    def _join(self) -> Boundary:
        options, trainer = self._options, self._trainer
        path = self._description
        if self._ranks.rank == 0 and not path.exists():
            provenance = self._provenance(None, final=False)
            publish_description(path, options, provenance, trainer.contents(), trainer.save_config)
        if options.syncer is None:
            return Alone(options.seat or 0)
        terms = contract(options, self._digests) | {"loss": self._spec.sha256}
        return connect(options, self._parameters, terms, self._ranks, Exchange())

    def _note_restart(self) -> None:
        """Says how many rounds an earlier process trained that this one trains again."""
        counts = self._loop.counts
        steps, tokens = self._checkpointer.steps_after(counts.steps, counts.tokens) or (None, None)
        if counts.steps or steps:
            event = {"event": "resume", "from_step": counts.steps, "tokens": counts.tokens}
            self._process.metrics.emit({**event, "lost_steps": steps, "lost_tokens": tokens})
        if steps:
            log.info(f"{steps} rounds are in no cut, and their samples are trained again")

    def _open_store(self, state: bytes | None) -> None:
        options, out = self._options, Path(self._options.out_dir)
        store = trainer_store(options.rl_store, self._folder, options.run_id, options.seat or 0)
        settings = buffer_settings(options, self._spec, self._rounds)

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
        buffer = BufferReader(store.child("buffer"), settings, state)
        self._loop.supply = Supply(store, buffer, new_publisher, self._process.metrics.emit)
        if options.rl_elastic:  # The supervisor runs the worker.
            ranks_min = fewest_ranks(options, self._trainer)
            self._loop.supervisor = SupervisorLink(ranks_min, self._process.metrics.emit)
        elif options.rl_placement != "decoupled":
            worker = RolloutWorker(options, self._trainer.base, self._prompts, store)
            self._loop.worker = WorkerThread(worker, options.rl_placement == "colocated")

    def _publish(self, global_step: int | None) -> None:
        options, provenance = self._options, self._provenance(global_step, final=True)
        out = Path(options.out_dir)
        folder = publish_trained(out, options, provenance, self._trainer, self._ranks)
        log.info(f"{folder.name} saved in {folder}")

    def _provenance(self, global_step: int | None, final: bool) -> Provenance:
        options, counts, supply = self._options, self._loop.counts, self._loop.supply
        code = os.environ.get(user_code.VARIABLE)
        result = supply.final_result if supply else None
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
            template_sha256=self._digests["template_sha256"],
            cache_sha256=self._digests["data"],
            data=self._prompts.sources(),
            global_step=global_step,
            run_tokens=counts.tokens,
            run_targets=counts.targets,
            score=None,
            trained=counts.optimizer_steps > 0 and options.inner_lr > 0,
            rl=rl,
        )
