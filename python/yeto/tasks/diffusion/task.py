# SPDX-License-Identifier: Apache-2.0
"""The `Task` that trains a LoRA adapter for the denoisers of a Diffusers pipeline."""

import io
import re
import shutil
import tempfile
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from yeto._core import mem
from yeto.backends.torch.devices import device_for_model
from yeto.backends.torch.memory import Memory
from yeto.backends.torch.task import Task
from yeto.errors import YetoError
from yeto.learner.base import BaseFolder
from yeto.learner.evaluation.samples import FOLDER
from yeto.learner.log import log
from yeto.learner.manifest import Contents
from yeto.learner.options import Options
from yeto.learner.private_text import keep_text
from yeto.learner.ranks import Ranks
from yeto.tasks.diffusion import adapter, components, export, sheet
from yeto.tasks.diffusion.captions import ClipSettings
from yeto.tasks.diffusion.check import check, check_objective
from yeto.tasks.diffusion.data import MediaData, Sample
from yeto.tasks.diffusion.encodings import Encoded, encode_all
from yeto.tasks.diffusion.examples import Examples, Prompt
from yeto.tasks.diffusion.family import Size
from yeto.tasks.diffusion.noise_range import trained_denoisers
from yeto.tasks.diffusion.objective import DenoisingLoss, MicroBatch, Noiser, NoiseSchedule
from yeto.tasks.diffusion.pipeline_folder import Choice, PipelineFolder, open_pipeline
from yeto.tasks.diffusion.placement import shape_of
from yeto.tasks.diffusion.request import fill_trigger
from yeto.tasks.diffusion.sampling import Sampler, Shot
from yeto.tasks.diffusion.sizes import denoiser_sizes, of_used_denoisers

_IMAGES_PER_PROMPT = 4


class DenoiserTask(Task):
    """What supervised training and RL share: the model, its adapter's files and sample grids."""

    _options: Options
    _base: PipelineFolder
    _components: components.Components
    _texts: Encoded[Prompt]
    _prompts: list[str]  # Of the sample grids.
    _size: Size  # Of samples.
    _fps: float
    _trigger: str | None = None
    _guidance: float | None = None  # The default of samples, if it is not the pipeline's.

    @classmethod
    def import_libraries(cls, options: Options) -> None:
        if not options.check:
            components.import_libraries()

    @classmethod
    def fetch(cls, options: Options) -> BaseFolder:
        return open_pipeline(Choice.of(options), fetch_weights=True)

    def _load_model(self) -> tuple[Any, NoiseSchedule]:
        """Returns the pipeline, which has only the denoisers, and its noise levels."""
        from yeto.tasks.diffusion.model import load_denoisers  # PEFT is slow to import.

        options, base = self._options, self._base
        self._memory = self._plan_memory()
        self.model = model = load_denoisers(options, self._components, self._memory)
        pipe = self._components.pipeline(dict(model.model))
        schedule = NoiseSchedule(options, base.family, pipe.scheduler)
        log.info(
            f"model {base.id}: {base.family.pipeline}, {base.parameters:,} denoiser parameters, "
            f"{model.trainable:,} trainable in {len(model.names)} tensors, "
            f"{str(model.dtype).removeprefix('torch.')} on {model.device}; {schedule.describe()}"
        )
        return pipe, schedule

    @abstractmethod
    def count_positions(self, sequences: Sequence[Any], batch: Any = None) -> int:
        """The tokens of these samples, with their captions and references."""

    def _plan_memory(self) -> Memory:
        """Decides where the weights go, before they are loaded."""
        options, base, parts = self._options, self._base, self._components
        memory = Memory(options, base.config, parts.device, parts.dtype)
        tokens = memory.train.seq_len = self.count_positions(self.longest[:1])
        with suppress(YetoError):  # A denoiser without transformer blocks has no estimate.
            sizes = denoiser_sizes(base, base.tensors, tokens)
            memory.shape = shape_of(of_used_denoisers(sizes, options, base.family))
        if memory.shape and memory.usable_bytes:
            largest, may_recompute = memory.calibrated(), options.gradient_checkpointing == "auto"
            largest.pass_tokens = memory.given_tokens()
            memory.train.savings = mem.with_fewest_streamed(
                memory.shape, largest, memory.usable_bytes, may_recompute
            )
        return memory

    def describe_memory(self, memory: Memory) -> None:
        planned = self._memory.train
        memory.shape = self._memory.shape
        memory.train.seq_len, memory.train.savings = planned.seq_len, planned.savings

    def contents(self) -> Contents:
        kinds = {re.sub(r".*(blocks|layers|refiner)\.\d+\.", "", n) for n in self.model.targets}
        return Contents(sorted(kinds), len(self.model.names), self.model.trainable, False)

    def save(self, folder: Path, trained: bool, gathered: Mapping[str, torch.Tensor]) -> None:
        self._save_adapter(folder)
        export.add_comfyui_files(folder)
        if (grids := Path(self._options.out_dir) / FOLDER).is_dir():
            # The controller has the grids' adapters already, and adds them to the result.
            shutil.copytree(grids, folder / FOLDER, ignore=shutil.ignore_patterns("*.safetensors"))

    def sample_adapters(self) -> dict[str, bytes]:
        style = "diffusers" if self._base.family_digest else self._base.family.delivered_style
        with tempfile.TemporaryDirectory(dir=self._options.out_dir) as folder:
            self._save_adapter(Path(folder))
            return export.styled_files(Path(folder), self._base.family, style, "fp16")

    def _save_adapter(self, folder: Path) -> None:
        self.save_config(folder)
        values = (tensor.detach().cpu().numpy() for tensor in self.model.tensors)
        adapter.write_weights(folder, dict(zip(self.model.names, values, strict=True)))

    def save_config(self, folder: Path) -> bool:
        options, base, size = self._options, self._base, self._size
        clip = ClipSettings.of(options, base.family)
        trained = trained_denoisers(options, base.family)
        settings = adapter.Settings(
            model=base.public_name,
            model_path=None if base.revision else keep_text(base.place),
            model_revision=base.revision,
            model_files=base.file_references(),
            prediction_type=options.prediction_type,
            zero_terminal_snr=options.zero_terminal_snr,
            pipeline=base.family.pipeline,
            denoisers=trained,
            untrained_denoisers=[one for one in base.family.denoisers if one not in trained],
            own_family=bool(base.family_digest),
            first_frame=options.first_frame,
            width=size.width,
            height=size.height,
            frames=size.frames,
            fps=self._fps,
            trigger_word=self._trigger,
            clip_skip=clip.skip,
            max_token_length=clip.tokens,
            guidance=self._guidance,
        )
        adapter.write_config(folder, options, settings, self.model.targets)
        return True

    def _grid_prompt(self, caption: str) -> Prompt:
        return caption

    def _grid_shot(self) -> Shot:
        options = self._options
        guidance = self._guidance if options.sample_guidance is None else options.sample_guidance
        negative = self._texts[self._grid_prompt("")]
        return Shot(self._size, self._fps, options.sample_steps, guidance, negative, None)

    def sample_grid(self, between: Callable[[], None]) -> bytes:
        """A row for each prompt: images from the same seeds each time, or frames of one clip."""
        shot = self._grid_shot()
        seeds = range(_IMAGES_PER_PROMPT if shot.size.frames == 1 else 1)
        tiles = []
        self.model.model.eval()
        try:
            sampler = Sampler(self._components, dict(self.model.model))
            for number, prompt in enumerate(self._prompts, 1):  # The grids may be published.
                text = self._texts[self._grid_prompt(prompt)]
                made = (sampler.frames(text, shot, seed, between) for seed in seeds)
                tiles.append(sheet.Tile(sheet.some_frames(sum(made, [])), f"prompt {number}"))
            del sampler
        finally:
            self.model.model.train()
            self._components.release_memory()
        content, side = io.BytesIO(), min(512, max(128, shot.size.width, shot.size.height))
        sheet.draw_sheet(tiles, 1, side).save(content, "JPEG", quality=90)
        return content.getvalue()


class Diffusion(DenoiserTask):
    """Trains on captioned images and clips."""

    data: MediaData

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        return check(options)

    def __init__(self, options: Options, base: BaseFolder, ranks: Ranks) -> None:
        assert isinstance(base, PipelineFolder)
        check_objective(options, base)
        self._options, self._base, family = options, base, base.family
        examples = Examples(options, base)
        self.data = MediaData(options, base, examples)
        self.longest = self.data.largest()
        lines = filter(str.strip, (options.sample_prompt or "").splitlines())
        self._trigger = next(
            filter(None, (e.entry.subset.trigger for e in examples.training)), None
        )
        self._prompts = [fill_trigger(line, self._trigger) for line in lines]
        # Samples get the most common size among those with the most frames.
        sizes = Counter(one.size for one in examples.training)
        self._size = max(sizes, key=lambda size: (size.frames, sizes[size], size))
        self._grid_example = next(one for one in examples.training if one.size == self._size)
        used, prompts = self.data.to_encode()
        prompts += map(self._grid_prompt, [*self._prompts, ""] if self._prompts else [])
        device, dtype = device_for_model(options.device, options.dtype, lambda: base.config)
        self._components = parts = components.Components(base, device, dtype)
        latents, self._texts = encode_all(options, parts, used, prompts, ranks.rank)
        pipe, schedule = self._load_model()
        self._noised = Noiser(options, family, schedule, (latents, self._texts))
        if options.cache_latents and options.cache_text_embeds:
            self.data.load = self._noised
        self._fps = examples.buckets.fps
        self.loss = DenoisingLoss(family, pipe, dtype, options.training_guidance, self._fps)

    def collate(self, sequences: Sequence[Sample]) -> MicroBatch:
        tokens = sum(one.tokens for one in sequences)
        return MicroBatch([one.loaded or self._noised(one) for one in sequences], tokens, tokens)

    def count_positions(self, sequences: Sequence[Sample], batch: Any = None) -> int:
        caption = self._base.family.text_tokens
        return sum(one.example.input_tokens + caption for one in sequences)

    def _grid_prompt(self, caption: str) -> Prompt:
        return self._grid_example.prompt(caption)

    def _grid_shot(self) -> Shot:
        example = self._grid_example
        first_frame = self._base.family.takes == "first-frame"
        image = example.frames()[0] if first_frame else example.control()
        return replace(super()._grid_shot(), image=image, more_images=example.controls()[1:])


TASK = Diffusion
