# SPDX-License-Identifier: Apache-2.0
"""--torch-compile: a model's repeated blocks share a few graphs, for inputs of any size.

Only training passes are compiled. Evaluation, samples and a tiled MLP would need graphs of their
own.
"""

import inspect
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only

from yeto.backends.torch.cuda import OutOfMemoryErrors
from yeto.backends.torch.devices import kind_of
from yeto.errors import first_line
from yeto.kernels.check import Tolerance, as_rows, jittered, uniform, worst
from yeto.learner.fast_paths import FastPath, claim, is_on
from yeto.learner.heartbeat import report_progress
from yeto.learner.log import log

# For each class of block. Its width, a batch of one and an input without a gradient each need one.
GRAPHS_MAX = 16
_SLACK = 3  # The compiler rounds elsewhere, and replaces some functions.

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
# Gives a block's arguments a form that does not make each batch a new graph.
Convert = Callable[[Arguments], Arguments]

claim(FastPath.COMPILE, __name__)


def compile_blocks(
    blocks: Sequence[torch.nn.Module], dtype: torch.dtype, convert: Convert = lambda given: given
) -> bool:
    """The blocks compute in `dtype`. Each class is compiled at its first training pass, and is
    compared with eager mode on the inputs of that pass. False, with a warning, if none will be."""
    from torch.fx.experimental import _config as shape_config

    if not blocks:
        warn_skipped("the model names no repeated blocks")
        return False
    if not is_on(FastPath.COMPILE):
        warn_skipped("the island has crashed with it")
        return False
    torch._dynamo.config.recompile_limit = GRAPHS_MAX
    shape_config.use_duck_shape = False  # Two sizes of the first batch may be equal by chance.
    # A recomputed block must get the graph that its forward pass had, also if a newer one fits.
    torch._C._dynamo.eval_frame._set_lru_cache(False)
    classes = {kind: _compiled_subclass(kind, dtype, convert) for kind in set(map(type, blocks))}
    for block in blocks:
        block.__class__ = classes[type(block)]
        for module in block.modules():
            vars(module)["_is_compiled"] = True
    return True


def warn_skipped(reason: str) -> None:
    log.warning(f"torch.compile is skipped: {reason}; remove --torch-compile")


def _warn_rejected(reason: str) -> None:
    log.warning(f"torch.compile is not used: {reason}; remove --torch-compile")


def _compiled_subclass(kind: type[torch.nn.Module], dtype: torch.dtype, convert: Convert) -> type:
    """Transformers wraps the `forward` of each subclass in activation checkpointing, which so
    stays outside the graphs."""
    compiled = _CompiledForward(kind, dtype, convert)

    def forward(block: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        return compiled.forward(block, *args, **kwargs)

    return type(kind.__name__, (kind,), {"forward": forward, "__module__": kind.__module__})


class _CompiledForward:
    def __init__(self, kind: type[torch.nn.Module], dtype: torch.dtype, convert: Convert) -> None:
        self._name = kind.__name__
        self._dtype = dtype
        self._convert = convert
        self._eager = inspect.unwrap(
            kind.forward, stop=lambda one: one.__code__.co_name != "forward_with_checkpointing"
        )
        options = {"fallback_random": True}  # Dropout draws the numbers of eager mode.
        self._compiled = torch.compile(self._eager, fullgraph=True, dynamic=True, options=options)
        self._has_passed: bool | None = None

    def forward(self, block: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        is_training = block.training and torch.is_grad_enabled()
        is_training = is_training and not getattr(block, "has_tiled_mlp", False)
        if is_training and self._has_passed is None:
            self._has_passed = self._check(block, (args, kwargs))
        if not (is_training and self._has_passed):
            return self._eager(block, *args, **kwargs)
        errors = torch._dynamo.exc
        try:
            return self._run_compiled(block, *args, **kwargs)
        except (errors.TorchDynamoException, errors.FailOnRecompileLimitHit) as error:
            log.warning(f"new shapes of {self._name} are not compiled: {first_line(error)}")
        self._compiled = torch._dynamo.run(self._eager)  # It keeps the graphs that exist.
        return self._run_compiled(block, *args, **kwargs)

    def _run_compiled(self, block: torch.nn.Module, *args: Any, **kwargs: Any) -> Any:
        args, kwargs = self._convert((args, kwargs))
        return self._compiled(block, *args, **kwargs)

    def _check(self, block: torch.nn.Module, arguments: Arguments) -> bool:
        log.info(f"compiling {self._name}, which can take minutes")
        expected = _results(self._eager, block, arguments)
        plain = _results(self._eager, block, _jittered(arguments, self._dtype))
        try:
            with OutOfMemoryErrors():
                found = _results(self._run_compiled, block, arguments)
        except torch.OutOfMemoryError:
            raise  # The caller retries with a smaller pass.
        except Exception as failure:  # Compilers raise all kinds.
            cause = first_line(getattr(failure, "inner_exception", failure))
            _warn_rejected(f"{self._name} cannot be compiled ({cause})")
            return False
        report_progress()
        tolerance = Tolerance.of(self._dtype, _SLACK)
        results = zip(found, expected, plain, strict=True)
        comparison = worst(tolerance.compare(self._name, *three) for three in results)
        if not comparison.passed:
            _warn_rejected(str(comparison))
            return False
        log.info(f"compiled {self._name}")
        return True


def _results(
    forward: Callable[..., Any], block: torch.nn.Module, arguments: Arguments
) -> list[torch.Tensor]:
    """The rows of each output, and all gradients as one row. The pass that is under way keeps its
    graph and its random numbers."""
    args, kwargs = tree_map_only(
        torch.Tensor, lambda one: one.detach().requires_grad_(one.requires_grad), arguments
    )
    leaves = [one for one in _tensors((args, kwargs, *block.parameters())) if one.requires_grad]
    device = kind_of(next(block.parameters()).device)
    generator = device.rng_state()
    try:
        # These hooks replace those of activation checkpointing.
        with torch.autograd.graph.saved_tensors_hooks(torch.Tensor.detach, lambda saved: saved):
            outputs = _tensors(forward(block, *args, **kwargs))
    finally:
        device.set_rng_state(generator)
    rows, joined = [as_rows(one.detach()) for one in outputs], _joined(outputs)
    if not joined.requires_grad:
        return rows
    weights = uniform(joined.shape, joined.device, seed=2)
    gradients = torch.autograd.grad(joined, leaves, weights, materialize_grads=True)
    return [*rows, _joined(gradients)[None]]


def _jittered(arguments: Arguments, dtype: torch.dtype) -> Arguments:
    """The first tensor is the block's hidden states."""
    states = _tensors(arguments)[0]
    changed = jittered(states.detach(), dtype).requires_grad_(states.requires_grad)
    return tree_map_only(torch.Tensor, lambda one: changed if one is states else one, arguments)


def _tensors(nested: Any) -> list[torch.Tensor]:
    return [one for one in tree_leaves(nested) if isinstance(one, torch.Tensor)]


def _joined(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return torch.cat([one.flatten().float() for one in tensors])
