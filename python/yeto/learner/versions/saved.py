# SPDX-License-Identifier: Apache-2.0
"""--save-steps and --save-epochs, for every kind of job: RUN/versions/step-N is an artifact."""

import shutil
from collections.abc import Callable
from pathlib import Path

from yeto._core.flags import default_versions_kept
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.reporting.metrics import Metrics
from yeto.learner.versions.position import Position
from yeto.learner.versions.publish import replace_folder


class SavedVersions:
    """A failure to save never ends the run."""

    def __init__(
        self, options: Options, ranks: Ranks, metrics: Metrics, publish: Callable[[Path, int], None]
    ) -> None:
        """`publish` writes the trainer's weights of a step below a folder, or logs why not."""
        self._options = options
        self._ranks = ranks
        self._metrics = metrics
        self._publish = publish
        self._folder = Path(options.run_dir or options.out_dir, "versions")
        self._draft = Path(options.out_dir, "version-draft")
        self._limit = options.save_total_limit or default_versions_kept(options.tuning == "full")

    def is_due(self, before: Position, now: Position) -> bool:
        steps = self._options.save_steps or 0
        if _passes_multiple(before.epochs, now.epochs, self._options.save_epochs or 0):
            return True
        if steps < 1:
            return _passes_multiple(before.progress, now.progress, steps)
        return _passes_multiple(before.step, now.step, steps)

    def save(self, step: int) -> None:
        """All ranks that `publish` needs call it. A step that is trained again keeps its first
        version, which other machines may have copied."""
        if self._ranks.rank == 0:
            shutil.rmtree(self._draft, ignore_errors=True)
        self._publish(self._draft, step)
        if self._ranks.rank != 0:
            return
        try:
            self._keep_draft(step)
        except OSError as error:
            log.warning(f"the version of step {step} was not saved: {error}")
        shutil.rmtree(self._draft, ignore_errors=True)
        self._metrics.emit({"event": "version", "at_step": step})  # Delivery looks for it.

    def _keep_draft(self, step: int) -> None:
        folder = self._folder / f"step-{step:09d}"
        if self._options.run_dir is None or not folder.exists():
            self._folder.mkdir(exist_ok=True)
            kind = "model" if self._options.tuning == "full" else "adapter"
            replace_folder(self._draft / kind, folder)
            log.info(f"the version of step {step} is saved in {folder}")
        for old in sorted(self._folder.glob("step-" + "[0-9]" * 9))[: -self._limit]:
            (old / "yeto_manifest.json").unlink(missing_ok=True)  # Readers go by this file.
            shutil.rmtree(old, ignore_errors=True)


def _passes_multiple(before: float, now: float, every: float) -> bool:
    return every > 0 and int(now / every + 1e-9) > int(before / every + 1e-9)
