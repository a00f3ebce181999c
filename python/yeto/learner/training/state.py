# SPDX-License-Identifier: Apache-2.0
"""Where an island's training stands, besides its weights and optimizer."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from yeto._reports import StepReport
from yeto.learner.batches import Step
from yeto.learner.data.feed import Feed
from yeto.learner.evaluation.row_scores import RowScores, scores_from_json, scores_to_json
from yeto.learner.exchange.mode import ExchangeMode
from yeto.learner.options import Options
from yeto.learner.reporting.metrics import Window
from yeto.learner.snapshots.stateful import Stateful, saved_fields
from yeto.learner.trainer import StepResult, Trainer
from yeto.learner.training.non_finite import NonFiniteGuard
from yeto.learner.training.schedule import Schedule
from yeto.learner.versions.agenda import Agenda
from yeto.migrate.kept import upgrade_state


@dataclass
class Counts:
    """What this island has trained, over all its processes."""

    steps: int = 0
    tokens: int = 0
    targets: int = 0
    skipped: int = 0  # steps left out
    rate_was_positive: bool = False


class TrainingState(Stateful):
    """`state` is a snapshot's state.json. Every resume goes through `restore`."""

    def __init__(
        self, options: Options, trainer: Trainer, schedule: Schedule, agenda: Agenda
    ) -> None:
        self._options = options
        self._trainer = trainer
        unit = "micro-batch" if options.exchanges_gradients else "step"
        self.counts = Counts()
        self.schedule = schedule
        self.agenda = agenda
        has_peers = options.syncer is not None and options.exchange_mode is not ExchangeMode.NONE
        self.guard = NonFiniteGuard(options.nan_policy, unit, has_peers)
        self.window = Window()  # The steps that are not logged yet.
        self.loss = 0.0  # A moving mean of the training loss.
        self.start_scores: dict[str, RowScores] = {}  # By metric, before the run's first step.
        self.cursor: str | None = None  # The restored data position, for `use_feed`.
        self.files: dict[str, bytes] = {}  # Further files of every snapshot.
        self._parts: dict[str, Stateful] = {
            "guard": self.guard,
            "schedule": schedule,
            "agenda": agenda,
        }
        self._saved_counts = Counts()
        # These are not saved.
        self.feed: Feed | None = None
        self.run_tokens = 0  # Of all islands.
        self.stops_early = False  # --early-stop has ended this island's steps.

    def state(self) -> dict[str, Any]:
        saved = {
            **asdict(self.counts),
            **self._trainer.step_settings(),
            **{key: part.state() for key, part in self._parts.items()},
            "window": self.window.state(),
            "loss": self.loss,
            "start_scores": scores_to_json(self.start_scores),
            "cursor": self.feed.cursor() if self.feed else None,
        }
        if self._options.exchanges_gradients:
            saved["exchange"] = ExchangeMode.GRADIENTS.value
        return saved

    def restore(self, state: Mapping[str, Any]) -> None:
        """A part that is not in `state` stays as it is."""
        state = upgrade_state(state)
        self.counts = saved_fields(Counts, state)
        self.mark_saved()
        self._trainer.restore_step_settings(state)
        for key, part in self._parts.items():
            if key in state:
                part.restore(state[key])
        if "window" in state:
            self.window = Window.restored(state["window"])
        self.loss = float(state.get("loss", self.loss))
        self.start_scores = scores_from_json(state.get("start_scores", {})) or self.start_scores
        self.cursor = state.get("cursor", self.cursor)

    def use_feed(self, feed: Feed) -> None:
        """Training starts now, with a feed that stands at `cursor`."""
        self.feed = feed
        self.run_tokens = self.counts.tokens

    @property
    def is_saved(self) -> bool:
        return self.counts == self._saved_counts

    def mark_saved(self) -> None:
        self._saved_counts = replace(self.counts)

    def mark_unsaved(self) -> None:
        self._saved_counts = replace(self.counts, steps=-1)

    def count(self, batch: Step, result: StepResult, steps: int) -> None:
        """Adds a batch that was trained in so many optimizer steps of this island."""
        counts = self.counts
        self.loss = 0.9 * self.loss + 0.1 * result.loss if counts.tokens else result.loss
        counts.steps += steps
        counts.tokens += result.tokens
        counts.targets += result.targets
        self.schedule.trained(result.tokens)
        computed = result.computed or (result.tokens, result.tokens)
        self.window.add(result, computed, steps, batch.work.weight)

    def hear(self, report: StepReport) -> None:
        """Takes each report of the boundary."""
        self.agenda.hear(report)
        self.run_tokens = max(report.run_tokens, self.counts.tokens)
        window = self.window
        window.blocked_ms += report.blocked_ms
        window.pushes += len(report.pushed)
        window.push_bytes += sum(size for _, _, size in report.pushed)
        window.applied += len(report.applied)
