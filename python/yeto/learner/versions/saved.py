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
from yeto.learner.trainer import Score
from yeto.learner.versions.interval import Interval
from yeto.learner.versions.outbox import Outbox
from yeto.learner.versions.position import Position
from yeto.learner.versions.publish import replace_folder


class SavedVersions:
    """A failure to save never ends the run."""

    def __init__(
        self,
        options: Options,
        ranks: Ranks,
        metrics: Metrics,
        publish: Callable[[Path, int, Score | None], None],
    ) -> None:
        """`publish` writes the trainer's weights of a step below a folder, or logs why not."""
        self._options = options
        self._ranks = ranks
        self._metrics = metrics
        self._publish = publish
        self._folder = Path(options.run_dir or options.out_dir, "versions")
        self._held = Path(options.run_dir or options.out_dir, "held-versions")
        self._draft = Path(options.out_dir, "version-draft")
        self.draft_folder = self._draft / ("model" if options.tuning == "full" else "adapter")
        self._outbox = Outbox(Path(options.out_dir))
        self.interval = Interval.of_versions(options)
        self._limit = options.save_total_limit or default_versions_kept(options.tuning == "full")

    def stays_here(self, now: Position) -> bool:
        """Whether a version is not worth an upload, since --save-total-limit will discard it. It
        waits in held-versions/, which the node daemon uploads if the run ends before that."""
        return self._outbox.exists() and self.interval.times_left(now) >= self._limit

    def draft(self, step: int, score: Score | None = None) -> None:
        """Writes the trainer's weights. All ranks that `publish` needs call it."""
        if self._ranks.rank == 0:
            shutil.rmtree(self._draft, ignore_errors=True)
        self._publish(self._draft, step, score)

    def keep(self, step: int, now: Position) -> None:
        """Makes the draft a version. A step that is trained again keeps its first version, which
        other machines may have copied."""
        if self._ranks.rank != 0:
            return
        is_held = self.stays_here(now)
        try:
            self._move_draft(step, self._held if is_held else self._folder)
        except OSError as error:
            log.warning(f"the version of step {step} was not saved: {error}")
        shutil.rmtree(self._draft, ignore_errors=True)
        # Delivery looks for it, unless it is held.
        self._metrics.emit({"event": "version", "at_step": step, "held": is_held or None})

    def _move_draft(self, step: int, parent: Path) -> None:
        folder = parent / f"step-{step:09d}"
        if self._options.run_dir is None or folder.name not in self._saved():
            parent.mkdir(exist_ok=True)
            replace_folder(self.draft_folder, folder)
            log.info(f"the version of step {step} is saved in {folder}")
        for _, old in sorted(self._saved().items())[: -self._limit]:
            (old / "yeto_manifest.json").unlink(missing_ok=True)  # Readers go by this file.
            shutil.rmtree(old, ignore_errors=True)

    def _saved(self) -> dict[str, Path]:
        pattern = "step-" + "[0-9]" * 9
        return {one.name: one for one in (*self._held.glob(pattern), *self._folder.glob(pattern))}
