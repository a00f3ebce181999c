# SPDX-License-Identifier: Apache-2.0
"""Times each fast path inside a real training step, so that it has the learner's inputs, kernels
and fallbacks. On an NVIDIA GPU the layers are as wide as those of real models."""

import gc
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from yeto.backends.torch._pinned import pinned_like, start_copies
from yeto.backends.torch.devices import device_kind
from yeto.backends.torch.trainer import TorchTrainer
from yeto.decoder import block, linear_attention
from yeto.kernels.plan import plan_of
from yeto.kernels.recurrent import Recurrent
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.self_test._costs import CALL_SECONDS
from yeto.self_test._stopwatch import Times, time_function
from yeto.self_test.cases import BITSANDBYTES, LONG_ROWS, NF4, Case, skipped
from yeto.self_test.compare import captured_warnings
from yeto.self_test.inputs import MODELS, write_models, write_rows
from yeto.tasks.causal_lm.decoder import decoder_of

# Two layers of Qwen3-8B, Qwen3.5-9B and Qwen3-30B-A3B. To save disk space they have a smaller
# vocabulary and a quarter of the experts, each with its usual share of the tokens.
_WIDE = dict(hidden_size=4096, num_attention_heads=32, head_dim=128, initializer_range=0.02)
_GPU_MODELS: dict[str, dict[str, Any]] = {
    "qwen3": dict(
        _WIDE, intermediate_size=12288, num_key_value_heads=8, vocab_size=32768,
        tie_word_embeddings=True,
    ),
    "qwen3_5_text": dict(_WIDE, layer_types=["linear_attention", "full_attention"]),
    "qwen3_moe": dict(
        _WIDE, hidden_size=2048, num_experts=32, num_experts_per_tok=2, moe_intermediate_size=768
    ),
    "llama": {"num_hidden_layers": 16},  # So narrow that only the host takes time.
}  # fmt: skip
_GPU_WORDS = 512, 512  # The fewest and most of a prompt, and of a completion.
_OTHER_WORDS = 8, 8
_FLAGS = "--seq-len=8448 --batch-examples=8 --gradient-checkpointing=off"
_COPIED_BYTES = 1 << 28


@dataclass(frozen=True)
class Timing:
    """`note` says why a time is unknown, or that a slower path was timed. It never quotes a
    library's message, which could have private paths."""

    name: str
    times: Times = Times()
    note: str = ""
    kernels: Sequence[str] = ()
    has_failed: bool = False


class _Training:
    """A loaded trainer that repeats one step."""

    def __init__(self, case: Case, folder: Path) -> None:
        line = [f"--model={folder / case.model}", f"--data={folder / 'rows.jsonl'}"]
        line += [f"--out-dir={folder}", f"--dtype={case.dtype_on(device_kind())}"]
        trainer = TorchTrainer(parse([*line, *_FLAGS.split(), *case.flags.split()]), Ranks())
        trainer.prepare(lambda _: None)
        with closing(trainer.data.feed((0, 1), None)) as feed:
            batch = feed.next()
        assert batch is not None
        self.step = partial(trainer.step, batch, 0.0)
        self.device = trainer.parameters().device
        self.layer = decoder_of(trainer.parameters().base).layers[-1]
        self.loss = trainer.loaded_task.loss
        self.kernels = plan_of(trainer.parameters().base)

    def time_call(self, owner: Any, name: str = "forward") -> Times:
        """Both passes of a step's first call of `owner.name` whose input has a gradient."""
        function = getattr(owner, name)
        found: list[Times] = []

        def timed(*args: Any, **kwargs: Any) -> Any:
            if not found and any(getattr(one, "requires_grad", 0) for one in tree_leaves(args)):
                run = partial(_forward_backward, function, (args, kwargs), [])
                found.append(time_function(run, self.device))
            return function(*args, **kwargs)

        with patch.object(owner, name, timed):
            self.step()
        return found[0] if found else Times()


def _forward_backward(
    function: Callable[..., Any], arguments: Any, gradients: list[torch.Tensor]
) -> None:
    """`gradients` keeps that of the output for the next run."""
    args, kwargs = tree_map_only(
        torch.Tensor, lambda one: one.detach().requires_grad_(one.requires_grad), arguments
    )
    out = tree_leaves(function(*args, **kwargs))[0]
    if not gradients:
        gradients.append(1e-3 * torch.randn_like(out))
    with torch.autocast(out.device.type, enabled=False):  # As in a real backward pass.
        out.backward(gradients[0])


def _whole_step(training: _Training) -> Times:
    return time_function(training.step, training.device)


def _host_cost(training: _Training) -> Times:
    times = _whole_step(training)
    assert times.measured and times.calls
    assumed = CALL_SECONDS if training.device.type == "cuda" else None
    return Times(times.measured / times.calls, assumed, calls=1)


def _mlp(training: _Training) -> Times:
    if hasattr(training.layer.mlp, "experts"):
        return training.time_call(training.layer.mlp)
    return training.time_call(block, "_mlp")


def _norm(training: _Training) -> Times:
    return training.time_call(training.layer.block_kernels, "norm")


def _layer(training: _Training) -> Times:
    return training.time_call(training.layer)


def _recurrent(kernel: Callable[..., Any], training: _Training) -> Times:
    home = sys.modules[type(training.layer).__module__]
    names = (name for name, one in vars(home).items() if getattr(one, "by_rows", None) is kernel)
    return training.time_call(home, next(names))


def _pinned_copies(training: _Training) -> Times:
    device = training.device
    if device.type != "cuda":
        return Times()
    values = [torch.zeros(_COPIED_BYTES, dtype=torch.uint8, device=device)]
    on_host = pinned_like(values, device)

    def there_and_back() -> None:
        start_copies(on_host, values, device)
        values[0].copy_(on_host[0], non_blocking=True)

    return time_function(there_and_back, device)


Paths = Mapping[str, Callable[[_Training], Times]]
JOBS: dict[Case, Paths] = {
    Case("narrow", "half", "--batch-examples=1"): {"host cost per call": _host_cost},
    Case("dense", "half", model="qwen3"): {
        "whole step": _whole_step,
        "whole layer": _layer,
        "attention": lambda training: training.time_call(block, "attend_rows"),
        "norm": _norm,
        "LoRA": _mlp,
        "loss": lambda training: training.time_call(training.loss, "_selected"),
        "pinned copies": _pinned_copies,
    },
    Case("recurrent", "half", model="qwen3_5_text"): {
        "gated delta rule": partial(_recurrent, linear_attention.delta_rule),
        "causal convolution": partial(_recurrent, linear_attention.convolution),
    },
    Case("experts", "half", model="qwen3_moe"): {"experts": _mlp},
    Case("NF4", "half", NF4, model="qwen3", cuda_package=BITSANDBYTES): {"NF4": _mlp},
    Case("long rows", "half", LONG_ROWS, model="qwen3"): {"tiled, offloaded step": _whole_step},
    Case("compiled", "half", "--torch-compile", model="qwen3", cuda_only=True): {
        "compiled layer": _layer
    },
}


def time_fast_paths(folder: Path, jobs: Mapping[Case, Paths] = JOBS) -> Iterator[Timing]:
    """Writes the models into `folder`, which takes 2 GB for a GPU."""
    kind = device_kind()
    for case, paths in jobs.items():
        if finding := skipped(case, kind):
            yield from (Timing(name, note=finding.found) for name in paths)
            continue
        try:
            _write_job(case.model, folder, kind.name == "cuda")
            yield from _time_job(case, paths, folder)
        except Exception as error:  # The other jobs still run.
            yield from (_failure(name, error) for name in paths)
        gc.collect()
        kind.empty_cache()


def _write_job(model: str, folder: Path, is_gpu: bool) -> None:
    if not (folder / model).exists():
        with torch.device("cuda" if is_gpu else "cpu"):
            write_models(folder, {model: (_GPU_MODELS if is_gpu else MODELS).get(model, {})})
        write_rows(folder, _GPU_WORDS if is_gpu else _OTHER_WORDS)


def _time_job(case: Case, paths: Paths, folder: Path) -> list[Timing]:
    with captured_warnings() as warnings:
        training = _Training(case, folder)
        training.step()
    refused = [
        text.partition("not used")[0] + "not used" for text in warnings if "not used" in text
    ]
    plain = (one for one in training.kernels.choices if not one.taken)
    refused += [one.name for one in plain if isinstance(one.operation, Recurrent)]
    common = Timing("", note="; ".join(refused), kernels=training.kernels.names)
    timings = []
    for name, time_path in paths.items():
        try:
            times = time_path(training)
        except Exception as error:
            timings.append(_failure(name, error))
            continue
        note = common.note if times.measured else "this device does not take that path"
        timings.append(replace(common, name=name, times=times, note=note))
    return timings


def _failure(name: str, error: Exception) -> Timing:
    """A machine that is too small for these models is not broken."""
    traceback.print_exception(error)
    text = str(error).lower()
    for shortage in ("out of memory", "no space left"):
        if shortage in text:
            return Timing(name, note=shortage)
    return Timing(name, note=type(error).__name__, has_failed=True)
