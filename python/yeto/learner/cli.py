# SPDX-License-Identifier: Apache-2.0
"""Entry point of the learner: flags, then a check or an island; errors become exit codes."""

import gc
import json
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NamedTuple

from yeto import ascend
from yeto._file_lock import cover_libraries
from yeto.errors import EXIT_CODES, YetoError, install_hint
from yeto.learner.checks import cuda_packages
from yeto.learner.options import Options, parse
from yeto.learner.process.full_disk import protect_log
from yeto.learner.reporting.log_times import add_times
from yeto.terminal import show_controls

# What the wheel does not bring along, with the extra of pyproject.toml that does.
_EXTRA_OF = {
    **dict.fromkeys(
        ("jinja2", "numpy", "peft", "safetensors", "tokenizers", "torch", "transformers"), "train"
    ),
    **dict.fromkeys(("av", "diffusers", "PIL", "tqdm"), "diffusion"),
    **dict.fromkeys(("mlx", "mlx_lm"), "mlx"),
    "megatron": "megatron",
    "aiohttp": "rl",
}


class _Framework(NamedTuple):
    name: str
    extra: str
    modules: tuple[str, ...]


_FRAMEWORKS = {
    "diffusion": _Framework("Diffusers", "diffusion", ("torch", "diffusers")),
    "torch": _Framework("PyTorch", "train", ("torch",)),
    "mlx": _Framework("MLX", "mlx", ("mlx", "mlx_lm")),
    "megatron": _Framework("Megatron-Core", "megatron", ("torch", "megatron")),
}


def main(argv: Sequence[str] | None = None) -> int:
    """Returns the process exit code; the error's text goes to stderr."""
    return exit_code_of(lambda: _run(argv))


def _run(argv: Sequence[str] | None) -> int:
    options = parse(argv)
    cover_libraries()
    os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    if options.check and options.only_data:
        print(_report_text(_check_data(options)))
        return 0
    arguments = sys.argv[1:] if argv is None else argv
    with _importing():  # after parsing, so that --help and usage errors need no NumPy
        if not options.check:
            run = import_module(options.kind.program).prepare(options, arguments)
        elif options.kind.extra or _missing_framework(options):
            print(run_check(options))  # It imports its libraries itself, after its quick checks.
            return 0
        else:
            from yeto.learner.checks.backend import load_backend

            load_backend(options).import_libraries(options)
    if options.check:
        print(run_check(options))
        return 0
    add_times()
    protect_log()
    return int(run())


def exit_code_of(run: Callable[[], int]) -> int:
    """What `run` returns, or the exit code of its error, whose text goes to stderr."""
    try:
        with ascend.explained():
            return run()
    except YetoError as error:
        sys.stdout.flush()
        sys.stderr.write(show_controls(error.text()))
        return error.exit_code
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        extra = _EXTRA_OF.get(package)
        if extra is None:
            raise
        sys.stderr.write(_missing_extra(str(error.name), extra).text())
        return EXIT_CODES["E_SETUP"]
    except RuntimeError as error:
        # The native boundary's errors carry their code; anything else is a bug and keeps its trace.
        exit_code = getattr(error, "exit_code", None)
        if exit_code is None:
            raise
        sys.stdout.flush()
        code = getattr(error, "code", "E_INTERNAL")
        text = show_controls(str(error))
        sys.stderr.write(text if text.startswith("error[") else f"error[{code}]: {text}")
        sys.stderr.write("" if text.endswith("\n") else "\n")
        return int(exit_code)


def run_check(options: Options) -> str:
    """What --check prints: the backend's report as one JSON object."""
    from yeto.learner.automatic import with_saved_values
    from yeto.learner.checks.backend import load_backend
    from yeto.learner.checks.capabilities import trainer_of
    from yeto.learner.snapshots.checkpointer import saved_flags

    if not (options.is_rl or options.is_new_run):
        options = with_saved_values(options, saved_flags(options))
    missing = _missing_framework(options)
    if options.is_rl:
        report = import_module(options.kind.check).check(options)
    elif options.island_backend == "torch" and (missing or options.kind.extra):
        trainer_of(options, {})
        report = import_module(options.kind.check).check(options)
    elif options.island_backend == "megatron" and missing:  # Its trainer imports PyTorch.
        report = import_module("yeto.backends.megatron.check").check(options)
    else:
        report = load_backend(options).check(options)
    if options.best_metric and options.training_mode != "rl":
        import_module("yeto.inference.best_metric").check(options)
    if missing:  # Launch then refuses islands on this machine.
        report["missing_framework"] = missing.name
        report["install_torch"] = install_hint(missing.extra)
    # Miles and verl have environments of their own, and other backends use other packages.
    is_native = not options.is_rl or report["rl"]["backend"] == "native"
    if is_native and options.island_backend == "megatron" and options.device == "cpu":
        import_module("yeto.backends.megatron.check").refuse_cpu()
    if is_native and options.island_backend in ("torch", "fsdp"):
        report["cuda_packages"] = cuda_packages.report(options)
    return _report_text(report)


def _check_data(options: Options) -> dict[str, Any]:
    from yeto.learner.base import open_model
    from yeto.learner.checks.check import check_inputs

    return check_inputs(options, open_model(options, fetch_weights=False))


def _report_text(report: dict[str, Any]) -> str:
    return json.dumps(report, ensure_ascii=False).encode(errors="replace").decode()


def _missing_framework(options: Options) -> _Framework | None:
    """What the islands need and this machine, which may only submit, does not have."""
    backend = "torch" if options.is_rl else options.island_backend
    own = _FRAMEWORKS.get(options.kind.extra) if backend == "torch" else None
    framework = own or _FRAMEWORKS.get(backend)
    return None if framework is None or all(map(find_spec, framework.modules)) else framework


@contextmanager
def _importing() -> Iterator[None]:
    """Libraries make many objects that stay, and the collector would look through them again
    and again while they come."""
    gc.disable()
    try:
        yield
        gc.freeze()
    finally:
        gc.enable()


def _missing_extra(module: str, extra: str) -> YetoError:
    return YetoError(
        "E_SETUP",
        f"the Python module {module} is not installed",
        sys.executable,
        f"run: {install_hint(extra)}; to launch only on other machines, the extra launcher "
        "is enough",
    )
