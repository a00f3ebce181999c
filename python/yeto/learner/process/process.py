# SPDX-License-Identifier: Apache-2.0
"""What surrounds the training of an island, supervised or RL: ranks, signals and metrics."""

import gc
import os
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

from yeto.errors import YetoError
from yeto.learner.heartbeat import count_loading, watch_progress
from yeto.learner.log import log
from yeto.learner.model.start_model import remove_start_model
from yeto.learner.options import Options
from yeto.learner.process.crash import record_crash
from yeto.learner.process.kernel_cache import shared_kernels
from yeto.learner.process.signals import PREEMPTED, Preempted, StopRequest
from yeto.learner.ranks import RANK_STORE, Ranks, follows
from yeto.learner.reporting.metrics import Metrics
from yeto.learner.snapshots.checkpointer import saved_flags
from yeto.migrate.kept import kept_options


@dataclass(frozen=True)
class Process:
    """This process within its island."""

    ranks: Ranks
    stop: StopRequest
    metrics: Metrics


def run_process(
    options: Options, start_ranks: Callable[[], Ranks], train: Callable[[Options, Process], None]
) -> int:
    """Sets up signals, metrics and ranks around `train`, and returns the exit code."""
    stop = StopRequest(options.preempt_grace)
    stop.install(ignore=follows())
    metrics = _open_metrics(None if follows() else Path(options.out_dir))
    ranks, failed, watcher = Ranks(), True, ExitStack()
    try:
        if options.syncer is not None and not follows():  # Before Ray copies the environment.
            watcher.enter_context(watch_progress(Path(options.out_dir), metrics.report_progress))
        if options.syncer is not None and _is_first_on_machine():
            watcher.enter_context(count_loading(Path(options.out_dir)))
        watcher.enter_context(shared_kernels())
        ranks = start_ranks()
        if not follows():
            watcher.enter_context(metrics.gpus.sampling(options))
        options = replace(options, ranks=ranks.size)  # torchrun may have said so
        _test_links(options, ranks)
        if not options.run_dir:  # A launched run has these in its record.
            kept = ranks.share(kept_options(saved_flags(options)))
            of_cache = {name: kept.pop(name) for name in kept.keys() - vars(options).keys()}
            options = replace(options, **kept, recipe=options.recipe | of_cache)
        train(options, Process(ranks, stop, metrics))
        failed = False
        return 0
    except Preempted:
        log.info("stopped by a signal")
        return PREEMPTED
    except Exception as error:
        if options.syncer is not None:
            record_crash(error, Path(options.out_dir))
        raise
    finally:
        watcher.close()
        gc.unfreeze()
        ranks.close(failed)
        if os.environ.get("LOCAL_RANK", "0") == "0":
            remove_start_model(options)
        metrics.close()
        stop.close()


def _is_first_on_machine() -> bool:
    return RANK_STORE not in os.environ and os.environ.get("LOCAL_RANK", "0") == "0"


def _test_links(options: Options, ranks: Ranks) -> None:
    """Runs the first collective early, so that GPUs that cannot communicate are found at once."""
    if rate := ranks.bandwidth(options.device):
        log.info(f"all-reduce bandwidth of {ranks.size} ranks: {rate / 1e6:,.0f} MB/s")
    if ranks.hang_watch:
        ranks.hang_watch.note_links_work()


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
