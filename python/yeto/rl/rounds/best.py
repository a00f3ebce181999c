# SPDX-License-Identifier: Apache-2.0
"""--keep-best for RL: the island's best/ holds the version with the highest held-out reward, or
without regular evaluations the one with the highest mean reward of the last few rounds.

A held-out score arrives when the trainer has moved on, so each version that the worker may be
scoring waits as a candidate. The score is in the manifest, where a restarted trainer finds it.
A trainer on a new machine starts without one, and the controller keeps the better of the two."""

import json
import math
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from statistics import fmean, stdev

from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.evaluation.row_scores import HeldoutScores
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.learner.ranks import Ranks
from yeto.learner.reporting.metrics import Metrics
from yeto.learner.versions.outbox import Outbox
from yeto.learner.versions.publish import replace_folder
from yeto.rl.releases.handover import link_or_copy
from yeto.rl.scoring.limit_reward import LimitScale, rescaled
from yeto.rl.stores.folder import FolderStore
from yeto.rl.transport.evaluation import Result

_MANIFEST = "yeto_manifest.json"
_SMOOTHED_ROUNDS = 5
_CANDIDATES_MAX = {"adapter": 16, "model": 2}  # A score of a later version is passed over.


class BestPolicy:
    """Rank 0 decides. A failure to save never ends the run."""

    def __init__(
        self,
        options: Options,
        ranks: Ranks,
        has_heldout: bool,
        save: Callable[[Path], None],
        metrics: Metrics | None = None,
    ) -> None:
        """All ranks call `save`, which publishes the trainer's weights below a folder."""
        self._ranks, self._save = ranks, save
        self._metrics = metrics
        self.first_result: Callable[[], Result | None] = lambda: None  # Once the store is open.
        self._is_delivered = options.load_best_model_at_end
        self._by_heldout = has_heldout and options.rl_eval_every > 0
        self._key = "heldout_reward" if self._by_heldout else "training_reward"
        self._kind = "model" if options.tuning == "full" else "adapter"
        self._folder = Path(options.out_dir, "best", self._kind)
        self._candidates = Path(options.out_dir, "candidates")
        self._outbox = Outbox(Path(options.out_dir))
        self._kept_score = -math.inf
        self._kept_scale: LimitScale | None = None
        self._scale: LimitScale | None = None  # Of the newest score.
        # A version's own samples are trained up to so many rounds later.
        self._lag = min(options.rl_max_policy_age, _SMOOTHED_ROUNDS - 1)
        # A candidate's version, score and scale.
        self._unconfirmed: tuple[int, float, LimitScale | None] | None = None
        with suppress(OSError, ValueError, KeyError, TypeError):
            kept = parse_json((self._folder / _MANIFEST).read_bytes())["rl"]
            self._kept_score = float(kept[self._key])
            self._kept_scale = kept.get("limit_scale")
        self._drop_candidates()

    @property
    def _score(self) -> float:
        """The one to beat."""
        return rescaled(self._kept_score, self._kept_scale, self._scale)

    def before_update(
        self, version: int, rewards: Sequence[float], leads: bool, scale: LimitScale | None = None
    ) -> None:
        """All ranks call it. `rewards` are the rounds' means, up to the one about to be trained."""
        if self._by_heldout or version == 0:
            return
        self._scale = scale
        collapses = self._collapses(rewards)
        if collapses and self._unconfirmed:
            self._unconfirmed = None
            self._drop_candidates()
        if version % _SMOOTHED_ROUNDS == 0:
            score = fmean(rewards[-_SMOOTHED_ROUNDS:])
            if self._ranks.share(leads and score > self._score and not collapses):
                self._save(self._candidates / str(version))
                self._unconfirmed = version, score, scale
        if self._unconfirmed and version >= self._unconfirmed[0] + self._lag:
            self._settle(*self._unconfirmed)
            self._unconfirmed = None

    def after_update(self, version: int, asked: int | None) -> None:
        """All ranks call it. `asked` is the version of an evaluation that no worker has begun."""
        if asked == version:
            self._drop_candidates()
        may_be_scored = asked is not None and version - asked < _CANDIDATES_MAX[self._kind]
        if self._by_heldout and self._ranks.share(may_be_scored):
            self._save(self._candidates / str(version))

    def evaluated(self, result: Result) -> None:
        if not self._by_heldout:
            return
        self._scale = result.limit_scale
        heldout = result.heldout_scores(self.first_result())
        self._settle(result.version, result.reward, self._scale, heldout)

    def finish(self, folder: Path, result: Result | None, rewards: Sequence[float]) -> None:
        """Considers the final weights, which are published in `folder`."""
        if self._unconfirmed and not self._collapses(rewards):
            self._settle(*self._unconfirmed)
        if self._by_heldout:
            self._scale = result.limit_scale if result else None
            self._keep(folder, result.reward if result else None, self._scale)
        elif rewards and not self._collapses(rewards):
            self._keep(folder, fmean(rewards[-_SMOOTHED_ROUNDS:]), self._scale)
        self._drop_candidates()

    def _collapses(self, rewards: Sequence[float]) -> bool:
        """Whether the last round fell by more than noise. The mean then still looks good."""
        *before, last = rewards[-_SMOOTHED_ROUNDS:]
        return len(before) > 1 and last < min(self._score, fmean(before) - 3 * stdev(before))

    def _settle(
        self,
        version: int,
        score: float | None,
        scale: LimitScale | None,
        heldout: HeldoutScores | None = None,
    ) -> None:
        self._keep(self._candidates / str(version) / self._kind, score, scale, heldout)
        self._drop_candidates()

    def _keep(
        self,
        folder: Path,
        score: float | None,
        scale: LimitScale | None,
        heldout: HeldoutScores | None = None,
    ) -> None:
        if self._ranks.rank != 0 or score is None:
            return
        if score < self._score:
            self._outbox.hurry()  # The newest snapshot is no longer as good as the best.
            return
        fresh = self._candidates / "scored"
        scored = {self._key: score, "limit_scale": scale}
        try:
            manifest = parse_json((folder / _MANIFEST).read_bytes())
            manifest["rl"] |= {"heldout_reward": None} | scored
            if heldout is not None:
                manifest["score"]["heldout"] = asdict(heldout)
            shutil.copytree(folder, fresh, copy_function=link_or_copy)
            FolderStore(fresh).put(_MANIFEST, json.dumps(manifest, indent=2).encode())
            self._folder.parent.mkdir(exist_ok=True)
            replace_folder(fresh, self._folder)
        except (OSError, YetoError) as error:
            log.warning(f"the best version was not saved: {error}")
            return
        self._kept_score = score
        self._kept_scale = scale
        rounds = manifest["rl"]["rounds"]
        log.info(f"version {rounds} is kept as the best, reward {score:.3f}")
        if self._metrics:  # Delivery looks for it.
            self._metrics.emit({"event": "best_version", "rounds": rounds, **scored})
        if self._is_delivered:
            self._outbox.hurry()

    def _drop_candidates(self) -> None:
        if self._ranks.rank == 0:
            shutil.rmtree(self._candidates, ignore_errors=True)
