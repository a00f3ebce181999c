# SPDX-License-Identifier: Apache-2.0
"""Prompts as a trainer's `Data`. An example is a prompt with its group of images, and its
sequences are the passes that train those. Needs no PyTorch."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from hashlib import sha256
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.learner.automatic import choose_training
from yeto.learner.batches import Leases, Step
from yeto.learner.data.feed import Feed
from yeto.learner.data.training import Epoch
from yeto.learner.dataset import check_share
from yeto.learner.evaluation.row_scores import RowPart
from yeto.learner.options import Options
from yeto.rl.prompts.rows import PromptOrder, PromptRows
from yeto.rl.samples import Prompt
from yeto.tasks.diffusion import adapter
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.cache import key_of, seed_of
from yeto.tasks.diffusion.pipeline_folder import PipelineFolder
from yeto.tasks.diffusion.request import fill_trigger
from yeto.tasks.diffusion.sizes import SampleSizes, encoding_costs

LEVELS = 4  # The noise levels at which each image is trained.
_PASS_TOKENS = 1024  # Small images share a pass up to this size.
_FORWARD_SHARE = 1 / 3  # Of the work of a pass with gradients.


@dataclass(frozen=True)
class Rollout:
    """The images of one prompt, scored."""

    latents: Any  # [images, channels, frames, height, width], on the host.
    scores: list[Mapping[str, float]]  # Of each image: "reward" and its parts; empty if it failed.
    error: str = ""  # Of the first that failed.

    @property
    def rewards(self) -> list[float | None]:
        return [one.get("reward") for one in self.scores]


@dataclass
class Group:
    """One visit of a prompt. All its random numbers come from `seed`."""

    prompt: Prompt
    row: int
    seed: int
    images: int
    rollout: Rollout | None = None


@dataclass
class Part:
    """Some images of a group at one of its noise levels, or a whole held-out group."""

    group: Group
    images: range
    level: int
    tokens: int  # With its share of the sampling, as the tokens of as much training.
    weight_sum: float = 1.0
    reference: Any = field(default=None, repr=False)  # What the starting model predicts for it.

    @property
    def targets(self) -> int:
        return self.tokens

    @property
    def rows(self) -> tuple[int]:
        return (self.group.row,)


class PromptData:
    """It is also the `Order` of its feed. Raises YetoError."""

    def __init__(self, options: Options, base: PipelineFolder) -> None:
        self._options, self._base = options, base
        if base.family.takes in ("control", "first-frame"):
            what = f"RL draws from prompts alone, and {base.family.pipeline} needs an image too"
            raise YetoError("E_MODEL", what, hint="use a text-to-image or text-to-video model")
        buckets = Buckets(options, base.family)
        if len(buckets.largest) > 1:
            raise YetoError(
                "E_CONFLICT", "RL draws images of one size", hint="give one --resolution"
            )
        self.size, self.fps = buckets.largest[0], buckets.fps
        self.image_tokens = base.family.tokens(self.size)
        parent = Path(options.resume_from or "")
        has_parent = options.resume_from and (parent / adapter.SETTINGS).is_file()
        self.trigger = adapter.read_settings(parent).trigger_word if has_parent else None
        self._rows = PromptRows(options)
        self.rows_read, self.columns = self._rows.table["rows_read"], self._columns()
        self.train_rows, held, notes = self._rows.split()
        self._removed = ", ".join(f"{count:,} {why}" for count, why in notes if count)
        self._order = PromptOrder(self._rows, self.train_rows, options.seed)
        self._order.refuse_if_empty(self._removed, "hold out fewer rows, or add prompts")
        check_share(options, len(self._order))
        self.heldout_prompts = {
            int(row): replace(self.prompt(row), is_heldout=True) for row in held
        }
        steps = [self._heldout_step(*one) for one in self.heldout_prompts.items()]
        self.heldout = {"prompts": steps} if steps else {}
        self.trial = self.sequences(self.at([0]))
        epoch = Epoch(len(self._order), len(self._order) * Step(self.trial).work.tokens)
        heldout_tokens = sum(one.work.tokens for one in steps)
        self.training = choose_training(options, epoch, heldout_tokens=heldout_tokens)

    def prompt(self, row: int) -> Prompt:
        place, name, fields, *_ = json.loads(self._rows.read(row))
        if not name:
            what = f"the row has no prompt; its columns are {', '.join([*fields][:10])}"
            hint = "name the prompt's column with --data-columns prompt=COLUMN"
            raise YetoError("E_DATA", what, place, hint)
        if not isinstance(fields[name], str) or not fields[name].strip():
            what = f"the prompt in `{name}` is empty, or is not plain text"
            raise YetoError("E_DATA", what, place, "fix or remove this row")
        if "[trigger]" in (text := fill_trigger(fields[name], self.trigger)):
            what = (
                "the prompt has [trigger], but the run starts from no adapter with a trigger word"
            )
            raise YetoError("E_DATA", what, place, "write the word itself")
        return Prompt((), text, {one: fields.get(one) for one in self.columns}, place)

    def captions(self) -> list[str]:
        """Those that the run will use. A short run reads only a part of a large file."""
        training = self.training
        count = min(len(self._order), (training.steps or len(self._order)) * training.batch)
        prompts = [self.prompt(self._order.row_at(position)) for position in range(count)]
        return [str(one.content) for one in (*prompts, *self.heldout_prompts.values())]

    def sample_sizes(self) -> SampleSizes:
        """For the planner. Only the prompts that the run uses are encoded."""
        family, rows = self._base.family, len(self.train_rows)
        tokens = self.image_tokens + family.text_tokens
        work = self.training.epoch.example_tokens * tokens / self.image_tokens
        largest = tokens * max(len(part.images) for part in self.trial)
        used = min(rows, (self.training.steps or rows) * self.training.batch)
        cache_bytes, encoding_s = encoding_costs(
            self._options, family, [], used, self._base.text_parameters()
        )
        return SampleSizes(work, largest, tokens, cache_bytes / rows, encoding_s / rows, "prompts")

    def feed(self, share: tuple[int, int], leases: Leases | None) -> Feed:
        return Feed(self, self.training, share, leases, None)

    def at(self, positions: Sequence[int]) -> list[Group]:
        options, rows = self._options, map(self._order.row_at, positions)
        return [
            Group(self.prompt(row), row, seed_of(options.seed, at), options.n_samples_per_prompt)
            for at, row in zip(positions, rows, strict=True)
        ]

    def sequences(self, examples: Sequence[Any]) -> list[Any]:
        """Each image has the weight 1, over all its levels."""
        options, together = self._options, max(1, _PASS_TOKENS // self.image_tokens)
        forward_passes = options.sample_steps / LEVELS + (options.rl_kl_coef != 0)
        tokens = round(self.image_tokens * (1 + _FORWARD_SHARE * forward_passes))
        every = range(options.n_samples_per_prompt)
        slices = [every[first : first + together] for first in every[::together]]
        return [
            Part(group, images, level, len(images) * tokens, len(images) / LEVELS)
            for group in examples
            for level in range(LEVELS)
            for images in slices
        ]

    def place(self, row: int) -> str:
        return self.prompt(row).place

    def digests(self) -> dict[str, str]:
        table = self._rows.table
        mixture = [[one["weight"], one["repeat"]] for one in table["sources"]]
        return {
            "tokenizer": self._base.tokenizer_digest(),
            "template_sha256": "",
            "data": sha256(table["row_keys"][self.train_rows].tobytes()).hexdigest(),
            "mixture": json.dumps({"sources": mixture}),
        }

    def sources(self) -> list[dict[str, Any]]:
        return self._rows.manifest_sources(["text"] * len(self._rows.ends))

    def describe(self) -> list[str]:
        options, table = self._options, self._rows.table
        return [
            *table["report"].splitlines(),
            f"prompts: {len(self._order):,} per epoch from {self.rows_read:,} rows; "
            f"{self._removed or 'none held out'}",
            f"each prompt gets {options.n_samples_per_prompt} samples of {self.size}, drawn in "
            f"{options.sample_steps} steps",
        ]

    def _columns(self) -> list[str]:
        """Those that reward functions get."""
        table = self._rows.table
        for name, column in table["mappings"]:
            if name not in ("prompt", "ignore") or column not in table["columns"]:
                what = "only prompt=COLUMN and ignore=COLUMN apply, for a column of the data"
                hint = f"the columns are: {', '.join(table['columns'][:30])}"
                raise YetoError("E_DATA", what, f"--data-columns {name}={column}", hint)
        ignored = {column for name, column in table["mappings"] if name == "ignore"}
        return [name for name in table["columns"] if name not in ignored]

    def _heldout_step(self, row: int, prompt: Prompt) -> Step:
        """Its noise depends only on the prompt, so it is the same in all versions and runs."""
        options, count = self._options, self._options.rl_eval_samples
        group = Group(prompt, row, seed_of(prompt.content), count)
        tokens = round(count * self.image_tokens * _FORWARD_SHARE * options.sample_steps)
        drawn = prompt.content, count, str(self.size), options.sample_steps
        content = key_of(*drawn, options.reward_function, options.reward_weights)
        return Step([Part(group, range(count), 0, tokens)], parts=[RowPart(row, content, 1.0)])
