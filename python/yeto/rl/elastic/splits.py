# SPDX-License-Identifier: Apache-2.0
"""The ways to divide an island's devices, and the file that says which one is in use."""

import json
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from yeto.engines.settings import device_of
from yeto.errors import YetoError
from yeto.json_text import parse_json
from yeto.learner.checks.capabilities import require
from yeto.learner.options import Options
from yeto.rl.stores.folder import FolderStore

_FILE = "split.json"
_SCHEMA = "yeto.rl.split/1"


def device_count(options: Options) -> int:
    """Of the whole island. On CPUs, each core is a device with a rank or an engine of its own."""
    return options.ranks + (options.rl_rollout_gpus or 0)


def allowed_splits(options: Options) -> list[int]:
    """The numbers of trainer ranks that leave whole engines, apart from what memory allows."""
    devices = device_count(options)
    layout = options.tensor_parallel * options.pipeline_parallel * options.expert_parallel
    return [
        ranks
        for ranks in range(2 if options.shard == "fsdp" else 1, devices)
        if ranks % layout == 0 and (devices - ranks) % options.rollout_num_gpus_per_engine == 0
    ]


def split_flags(options: Options, ranks: int) -> dict[str, Any]:
    """The options that differ when the trainer has so many ranks."""
    flags = {"ranks": ranks, "rl_rollout_gpus": device_count(options) - ranks}
    return flags | ({"threads": ranks} if device_of(options) == "cpu" else {})


def check_elastic(options: Options) -> list[str]:
    """Refuses what cannot move, and returns lines for the plan."""
    if not options.rl_elastic:
        return []
    require("elastic", options, {"@device": device_of(options), "@ranks": str(options.ranks)})
    if options.threads not in (None, options.ranks):
        what = "--rl-elastic runs one rank on each of the trainer's cores"
        raise YetoError("E_CONFLICT", what, hint="remove --threads")
    choices = ", ".join(map(str, allowed_splits(options)))
    return [f"elastic: the trainer may have {choices} ranks, as far as its memory allows"]


@dataclass(frozen=True)
class SavedSplit:
    """It is replaced in one step when a move has ended, so it never names a half-finished one."""

    launched: list[int]  # The ranks and all devices by the flags.
    ranks: int
    enabled: bool = True

    def save(self, folder: Path) -> None:
        with suppress(YetoError):  # Every split can load every cut.
            FolderStore(folder).put(_FILE, json.dumps({"schema": _SCHEMA, **asdict(self)}).encode())


def load_split(options: Options) -> SavedSplit:
    """The saved split, or that of the flags if there is none for them."""
    first = SavedSplit([options.ranks, device_count(options)], options.ranks)
    path = Path(options.out_dir) / _FILE
    if not path.exists():
        return first
    try:
        fields = parse_json(path.read_text(encoding="utf-8"))
        if (schema := fields.pop("schema")) != _SCHEMA:
            raise ValueError(f"its schema is {schema!r}, and this version reads {_SCHEMA}")
        saved = SavedSplit(**fields)
        if (type(saved.ranks), type(saved.enabled)) != (int, bool):
            raise ValueError("a field has the wrong type")
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        what = f"the saved split of the devices cannot be read: {error}"
        raise YetoError("E_DAMAGED", what, str(path), "delete it to use the flags' split") from None
    fits = saved.launched == first.launched and saved.ranks in allowed_splits(options)
    return saved if fits else first
