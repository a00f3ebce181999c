# SPDX-License-Identifier: Apache-2.0
"""verl's `TrainingWorker` as a plain object in each rank, and the batches that it takes."""

import os
import sys
import warnings
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import torch
import verl
from hydra import compose, initialize_config_dir
from torch import distributed
from verl.utils.config import omega_conf_to_dataclass
from verl.utils.device import get_device_id
from verl.utils.tensordict_utils import get_tensordict
from verl.workers.config import TrainingWorkerConfig
from verl.workers.engine_workers import TrainingWorker

from yeto.errors import YetoError, first_line
from yeto.learner.process.hang_watch import collective_work
from yeto.rl.samples import Sample

# The one file of verl that configures a worker alone. Its trainer and its data are not used.
_CONFIG = "sft_trainer_engine"
OWN_ENGINE = "yeto"  # The model type under which fsdp.py and megatron.py register their engines.
FILLER = -1  # The number of a row that only makes a batch divisible.


def import_engine(island_backend: str) -> None:
    """verl only warns of each engine that it cannot import."""
    try:
        with warnings.catch_warnings(action="ignore"):
            import_module(f"verl.workers.engine.{island_backend}")
            import_module(f"{__package__}.{island_backend}")
    except ImportError as error:
        what = f"verl's {island_backend} engine cannot be imported: {error}"
        hint = f"run `{sys.executable} -m pip install 'verl[{island_backend}]=={verl.__version__}'`"
        raise YetoError("E_SETUP", what, hint=hint) from error


def parse(overrides: Sequence[str]) -> Any:
    """A `TrainingWorkerConfig`, as verl's own files and classes compose and check it."""
    try:
        folder = Path(verl.__file__).parent / "trainer" / "config"
        with initialize_config_dir(str(folder), version_base=None):
            config = compose(_CONFIG, list(overrides))
        parts = [config.model, config.engine, config.optim, config.checkpoint]
        model, engine, optimizer, checkpoint = map(omega_conf_to_dataclass, parts)
        engine.use_dynamic_bsz = config.data.use_dynamic_bsz
        engine.micro_batch_size_per_gpu = config.data.micro_batch_size_per_gpu
        engine.max_token_len_per_gpu = int(config.data.max_token_len_per_gpu)
    except Exception as error:  # Hydra and verl raise many kinds.
        what = f"verl refuses its configuration: {' '.join(str(error).split())}"
        raise YetoError("E_CONFIG", what, hint="check --rl-backend-arg") from error
    return TrainingWorkerConfig(
        model_type="language_model",
        model_config=model,
        engine_config=engine,
        optimizer_config=optimizer,
        checkpoint_config=checkpoint,
    )


def start_worker(overrides: Sequence[str], trainer: Any = None) -> Any:
    """Loads the model, in the process group that exists. For a `FrameworkTrainer` the engine is
    Yeto's subclass of verl's, except with Ulysses, which needs verl's own model code."""
    config, device = parse(overrides), get_device_id()
    if trainer and getattr(config.engine_config, "ulysses_sequence_parallel_size", 1) == 1:
        config = replace(config, model_type=OWN_ENGINE)
    place = {
        "RANK": distributed.get_rank(),
        "WORLD_SIZE": distributed.get_world_size(),
        "LOCAL_RANK": device if isinstance(device, int) else 0,
        "MASTER_ADDR": "127.0.0.1",  # The worker reads the address, but does not connect to it.
        "MASTER_PORT": 0,
    }
    before = {name: os.environ.get(name) for name in (*place, "LOCAL_WORLD_SIZE")}
    os.environ.update({name: str(value) for name, value in place.items()})
    try:
        with collective_work():  # This creates verl's process groups.
            worker = TrainingWorker(config)
        worker.engine.trainer = trainer
        worker.reset()
    except YetoError:
        raise
    except Exception as error:  # verl and the libraries below it raise many kinds.
        what = f"verl cannot load the model: {type(error).__name__}: {first_line(error)}"
        hint = "check memory and --rl-backend-arg, or use --rl-backend native"
        raise YetoError("E_MODEL", what, config.model_config.path, hint) from error
    finally:  # An engine that this process starts must not take itself for a rank.
        for name, value in before.items():
            os.environ.pop(name, None)
            os.environ.update({} if value is None else {name: value})
    return worker


def make_batch(worker: Any, samples: Sequence[Sample], temperature: float, packed: bool) -> Any:
    """This rank's share of `samples`. Its `numbers` are their indices, and its `loss_mask` marks
    the positions that predict a generated token."""
    engine, config = worker.engine, worker.engine_config
    ranks, rank = engine.get_data_parallel_size(), engine.get_data_parallel_rank()
    lengths = [int(np.flatnonzero(one.loss_mask)[-1]) + 1 for one in samples]
    budget, count = max(config.max_token_len_per_gpu, *lengths), -(-len(samples) // ranks)
    size = None if config.use_dynamic_bsz else config.micro_batch_size_per_gpu
    if size is None and not packed:  # verl's budget does not count padding.
        size = budget // max(lengths)
    if size is not None:
        passes = -(-count // size)
        size = -(-count // passes)
        count = passes * size
    # Dealt out by length, so that all ranks get about as many tokens.
    numbers = sorted(range(len(samples)), key=lambda number: -lengths[number])[rank::ranks]
    ids = [samples[number].ids[: lengths[number]] for number in numbers]
    masks = [np.append(samples[n].loss_mask[1 : lengths[n]], False) for n in numbers]
    fillers = [np.zeros(2)] * (count - len(numbers))

    def nested(rows: Sequence[np.ndarray]) -> torch.Tensor:
        tensors = [torch.tensor(row, dtype=torch.long) for row in rows]
        return torch.nested.as_nested_tensor(tensors, layout=torch.jagged)

    tensors = {
        "input_ids": nested(ids + fillers),
        "position_ids": nested([np.arange(len(row)) for row in ids + fillers]),
        "loss_mask": nested(masks + fillers),
        "numbers": torch.tensor(numbers + [FILLER] * len(fillers)),
    }
    config.use_remove_padding = packed  # Megatron reads it here, and FSDP in the batch.
    settings = {
        "temperature": temperature,
        "use_remove_padding": packed,
        "use_fused_kernels": config.use_fused_kernels,
        "use_dynamic_bsz": size is None,
        "max_token_len_per_gpu": budget,
        "micro_batch_size_per_gpu": size,
    }
    return get_tensordict(tensors, settings)
