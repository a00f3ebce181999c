# SPDX-License-Identifier: Apache-2.0
"""The backend behind `yeto sample-diffusion`: an island that samples and has nothing to train.

Its --data is a folder with the request, its parent is the adapter, and its result is the samples.
"""

import json
import shutil
import tempfile
from collections.abc import Iterable, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from yeto.learner.automatic import choose_training
from yeto.learner.batches import Leases, Step
from yeto.learner.data.feed import Feed
from yeto.learner.data.training import Epoch
from yeto.learner.evaluation.samples import FOLDER
from yeto.learner.log import log
from yeto.learner.manifest import Contents, trained_by
from yeto.learner.options import Options
from yeto.learner.parameters import Parameters
from yeto.learner.ranks import Ranks
from yeto.learner.trainer import StepResult, Trainer, TrainerState
from yeto.tasks.diffusion.cache import key_of
from yeto.tasks.diffusion.media import read_image
from yeto.tasks.diffusion.pipeline_folder import Choice
from yeto.tasks.diffusion.request import Request, check_request

# Nodes get only the images and text files of a data folder.
_REQUEST, _IMAGE = "request.txt", "image.png"


def write_request(request: Request, folder: Path) -> list[str]:
    """Checks the request and stores it. Returns the flags of its launch."""
    job = check_request(request, fetch_weights=False)
    if request.image is not None:
        read_image(Path(request.image)).save(folder / _IMAGE)
    (folder / _REQUEST).write_text(json.dumps(asdict(request)), encoding="utf-8")
    flags = {
        "model-kind": "diffusion",
        "island-backend": __name__,
        "model": job.base.id,
        "model-revision": job.base.revision,
        "diffusion-adapter": request.diffusion_adapter,
        "data": str(folder).replace("#", "%23"),
        "branch-from": request.adapter,
        "local-steps": 1,
        "fragments": 1,
        "setup-timeout": 24 * 3600,  # It samples before it joins the run.
        # The planner checks that the machine has enough memory for these.
        "width": job.size.width,
        "height": job.size.height,
        "num-frames": job.size.frames,
        "base-quantization": request.base_quantization,
        "dtype": request.dtype,
    }
    files = [f"--model-file={path}" for path in job.base.checkpoint.paths]
    return [f"--{name}={value}" for name, value in flags.items() if value is not None] + files


def _read_request(options: Options) -> Request:
    """With the paths of this machine."""
    folder = Path(options.recipe["data"][0].replace("%23", "#"))
    stored = Request(**json.loads((folder / _REQUEST).read_text(encoding="utf-8")))
    return replace(
        stored,
        adapter=str(options.resume_from),
        model=options.model,
        model_file=list(Choice.of(options).model_files),
        diffusion_adapter=options.diffusion_adapter,
        image=stored.image and str(folder / _IMAGE),
        device=options.device,
    )


class _NoData:
    """A `Data` without a single step."""

    def __init__(self, options: Options) -> None:
        self.heldout: dict[str, list[Step]] = {}
        self.training = choose_training(options, Epoch(1, 1))

    def feed(self, share: tuple[int, int], leases: Leases | None) -> Feed:
        no_order: Any = None  # It is never asked, because the lease is empty.
        return Feed(no_order, self.training, share, lambda rows, most: (0, 0, 0, 1))

    def digests(self) -> dict[str, str]:
        return {"tokenizer": "", "template_sha256": "", "data": key_of(), "mixture": ""}

    def sources(self) -> list[dict[str, Any]]:
        return []

    def describe(self) -> list[str]:
        return ["the samples are done; this job trains nothing"]


class _NoParameters(Parameters):
    """The syncer needs one value."""

    def adopt(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        return dict(zip(self.names, self.tensors, strict=True))


class SamplingIsland(Trainer):
    supports = {}

    @classmethod
    def check(cls, options: Options) -> dict[str, Any]:
        base = check_request(_read_request(options), False, options.model_revision).base
        return {
            "schema": "yeto.check/1",
            "model_type": base.family.pipeline,
            "model_revision": base.revision,
            "recipe": trained_by(options),
        }

    def __init__(self, options: Options, ranks: Ranks) -> None:
        from yeto.tasks.diffusion.sampling import write_samples

        request = _read_request(options)
        job = check_request(request, True, options.model_revision)
        self.open(job.base)
        self.data = _NoData(options)
        self._parameters = _NoParameters({"unused": np.zeros(1, np.float32)})
        self._samples = tempfile.TemporaryDirectory()
        for path in write_samples(request, job, Path(self._samples.name)):
            log.info(f"generated {path.name}")

    def parameters(self) -> Parameters:
        return self._parameters

    def contents(self) -> Contents:
        return Contents([], 0, 0, False)

    def save(self, folder: Path, trained: bool) -> None:
        shutil.copytree(self._samples.name, folder / FOLDER)

    def save_config(self, folder: Path) -> bool:
        return False

    def state_dict(self) -> TrainerState:
        return TrainerState({}, None)

    def load_state_dict(self, state: TrainerState) -> None:
        pass

    def step(self, batch: Step, lr: float) -> StepResult:
        raise AssertionError("there are no steps")

    def evaluate(self, batches: Iterable[Step]) -> float:
        raise AssertionError("nothing is held out")


TRAINER = SamplingIsland
