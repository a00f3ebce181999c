# SPDX-License-Identifier: Apache-2.0
"""--requirements: installs it for each interpreter that runs the user's code, and checks that the
imports of that code are covered. See docs/rl/environments.md."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from yeto.engines.settings import device_of, engine_name
from yeto.environments import PACKAGES, Environment, _baseline, _overlay, _requirements_file
from yeto.environments._search_path import active_overlay, with_overlay
from yeto.environments.build import Lock
from yeto.environments.interpreter import base_python, base_variables
from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.learner.options import Options
from yeto.rl.user import user_code, verifiers_name
from yeto.rl.user.user_imports import Import, imports_of

_FIND_MODULES = "import sys, importlib.util as u; print('', *filter(u.find_spec, sys.argv[1:]))"


@dataclass(frozen=True)
class Target:
    """An environment that runs the user's code."""

    name: str  # "yeto", or a framework.
    python: str | None  # None if it does not exist on this machine.
    extras: Sequence[str] = ()  # Those of Yeto that a new machine installs.
    code: Sequence[str] = ()  # Each as MODULE:NAME.
    overlay: Path | None = None
    test_imports: Mapping[str, str] = field(default_factory=dict)  # Module and row, for `code`.

    def baseline(self) -> _baseline.Baseline:
        if self.name == "yeto":
            return _baseline.of_yeto() if self.python else _baseline.of_new_node(self.extras)
        if self.python:
            return _baseline.of_interpreter(self.name, self.python)
        return _baseline.of_lock(Lock(self.name, PACKAGES[self.name].flag))

    def missing_imports(self) -> list[Import]:
        imports = [one for name in self.code for one in imports_of(name)]
        imports += [Import(module, row, True) for module, row in self.test_imports.items()]
        imports = [one for one in imports if not one.has_stand_in]
        wanted = {one.module for one in imports}
        if self.overlay:
            wanted -= _overlay.modules_in(self.overlay)
        if wanted and self.python:
            command = [self.python, "-P", "-c", _FIND_MODULES, *wanted]
            variables = with_overlay(base_variables(), None)
            wanted -= set(subprocess.check_output(command, env=variables, text=True).split())
        elif wanted:
            wanted -= self.baseline().modules()
        return [one for one in imports if one.module in wanted]


@contextmanager
def packed_code(options: Options) -> Iterator[None]:
    """Checks the copy of the user's code that the islands will load: that of --run-dir, or a new
    one in --out-dir. Without either, the code is loaded from where it is."""
    if not options.out_dir:
        yield
        return
    folder = Path(options.run_dir or options.out_dir) / "code"
    if not options.run_dir:
        os.environ.pop(user_code.VARIABLE, None)  # It is set if this process has started again.
        user_code.pack(options, folder)
        if options.requirements:
            packed = folder / _requirements_file.FOLDER
            _requirements_file.pack(options.requirements, packed, options.reward_env or ())
    os.environ[user_code.VARIABLE] = str(folder)
    try:
        yield
    finally:
        del os.environ[user_code.VARIABLE]
        # Python rewrites these, and a node refuses a file that has changed since the launch.
        for cache in list(folder.rglob("__pycache__")):
            shutil.rmtree(cache)


def prepare_launch(options: Options, trainer: Environment) -> list[Target]:
    """Resolves and installs the requirements for each kind of environment that the islands will
    have, and lets this process import them. It may start this process again."""
    is_new = not options.run_dir  # A resumed run keeps its versions.
    own = _install(options, _generating_target(options), records=is_new)
    here = own if own.python else _install(options, Target("yeto", base_python()))
    activate(here.overlay)
    if trainer.name in PACKAGES:
        verifiers_name.remember(options)
    is_decoupled = options.rl_placement == "decoupled"
    rewards, agents = _code_of(options, trains=False, generates=True)
    _, in_trainer = _code_of(options, trains=True, generates=not is_decoupled)
    targets = [replace(own, code=rewards + (agents if is_decoupled else []))]
    if in_trainer and (target := _training_target(options, trainer)):
        targets.append(_install(options, replace(target, code=in_trainer), records=is_new))
    return targets


def prepare_island(options: Options, trainer: Environment | None) -> list[Target]:
    """Installs the requirements for Yeto's interpreter, and then for the trainer's if that is
    another one. A rollout island has no `trainer`. It may start this process again."""
    generates = trainer is None or options.rl_placement != "decoupled"
    own = Target("yeto", base_python())
    if generates or options.rl_loss_function:
        own = _install(options, own)
        activate(own.overlay)
    python = trainer.python() if trainer and trainer.name in PACKAGES else own.python
    if generates and python != own.python:
        verifiers_name.remember(options)
    in_children, in_process = _code_of(options, trains=trainer is not None, generates=generates)
    if trainer and python != own.python and in_process:
        other = _install(options, Target(trainer.name, python, code=in_process))
        return [replace(own, code=in_children), other]
    return [replace(own, code=in_children + in_process)]


def prepare_rewards(options: Options, run_folder: Path | None = None) -> None:
    """For a command that only starts reward workers. A run has its own copy of the file."""
    if options.requirements:
        with _packed(options, run_folder) as packed:
            overlay = _overlay.install(packed, _baseline.of_yeto())
        os.environ.update(with_overlay(os.environ, overlay))


def prepare_island_rewards(options: Options) -> None:
    """For an island whose only such code is rewards. It loads the run's copy of them."""
    if options.run_dir:
        os.environ[user_code.VARIABLE] = str(Path(options.run_dir, "code").absolute())
    prepare_rewards(options)


def check_reward_packages(options: Options) -> None:
    """As `prepare_launch` and `check_imports`, for islands whose only such code is rewards."""
    own = _install(options, _yeto_target(options, has_torch=True), records=not options.run_dir)
    prepare_rewards(options)
    if options.out_dir and not options.run_dir:
        rewards, _ = _code_of(options, trains=False, generates=True)
        refuses = options.code_host == "rented" or bool(options.requirements)
        check_imports([replace(own, code=rewards)], refuses)


def activate(overlay: Path | None) -> None:
    """Lets this process and its children import from the overlay. If that replaces a module which
    is loaded already, the process starts again."""
    if overlay is None or overlay == active_overlay():
        return
    os.environ.update(with_overlay(os.environ, overlay))
    sys.path.insert(0, str(overlay))
    if _overlay.modules_in(overlay).intersection(sys.modules):
        sys.stdout.flush()
        sys.stderr.flush()
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


def check_imports(targets: Sequence[Target], refuses: bool) -> None:
    """Warns of imports that the targets lack. If it `refuses`, a certain one is an error."""
    hint = "list the packages in a file, and pass it with --requirements FILE"
    for target in targets:
        missing = target.missing_imports()
        lacks = f"which is neither in the islands' {target.name} environment nor in --requirements"
        if refuses and (certain := {one.module: one.place for one in missing if one.is_certain}):
            what = f"your code imports {', '.join(certain)}, {lacks}"
            hint += "; put an optional import under `except ImportError`"
            raise YetoError("E_CONFIG", what, ", ".join(dict.fromkeys(certain.values())), hint)
        for module, place in {one.module: one.place for one in missing}.items():
            log.warning(f"{place} may import {module}, {lacks}")


def describe(targets: Sequence[Target]) -> list[str]:
    """Lines for the plan."""
    lines = []
    for target in targets:
        if target.overlay:
            count = len(_overlay.versions_in(target.overlay))
            packages = f"{count} package{'s' * (count != 1)}"
            lines.append(f"requirements: {packages} beside the environment of {target.name}")
    return list(dict.fromkeys(lines))


def _code_of(options: Options, trains: bool, generates: bool) -> tuple[list[str], list[str]]:
    """What an island loads in child processes of Yeto's interpreter, and in its own process."""
    in_children: list[str] = []
    in_process = [options.rl_loss_function] if trains and options.rl_loss_function else []
    if generates:
        rewards = options.reward_function or ()
        in_children += [name for name in rewards if not user_code.BUILT_IN.match(name)]
        for name in user_code.agent_names(options):
            (in_children if verifiers_name.is_known(name) else in_process).append(name)
    return in_children, in_process


def _generating_target(options: Options) -> Target:
    """Yeto's environment on the islands that generate."""
    rollout = replace(options, device=options.rollout_device or options.device)
    has_torch = options.rl_placement != "decoupled" or engine_name(rollout) == "hf"
    return _yeto_target(rollout, has_torch)


def _yeto_target(options: Options, has_torch: bool) -> Target:
    if not options.code_host:
        return Target("yeto", base_python())
    extras = ["object-store", "rl-rollout"]  # As extras_for in src/yeto/fleet/control/inputs.cc.
    if has_torch:
        extras.append("cuda" if device_of(options) == "cuda" else "train")
    if options.is_diffusion:
        extras.append(options.kind.extra)
    return Target("yeto", None, extras)


def _training_target(options: Options, trainer: Environment) -> Target | None:
    """None for an interpreter that only the islands know."""
    if trainer.name not in PACKAGES:
        return _yeto_target(options, has_torch=True)
    if not options.trainer_remote:
        python = None if trainer.bytes_to_download() else trainer.python()
    elif not trainer.named:
        python = Lock(trainer.name, PACKAGES[trainer.name].flag).installed()
    elif not options.code_host and shutil.which(trainer.named):  # A cluster shares its disk.
        python = trainer.python()
    else:
        return None
    return Target("yeto" if python == base_python() else trainer.name, python)


def _install(options: Options, target: Target, records: bool = False) -> Target:
    if not options.requirements:
        return target
    baseline = target.baseline()
    with _packed(options) as packed:
        overlay = _overlay.install(packed, baseline)
        if records:
            _overlay.record_versions(packed, baseline, overlay)
    return replace(target, overlay=overlay)


@contextmanager
def _packed(options: Options, run_folder: Path | None = None) -> Iterator[Path]:
    """The run's copy of the requirements, or else a temporary one."""
    if run_folder:
        yield run_folder.absolute() / "code" / _requirements_file.FOLDER
    elif os.environ.get(user_code.VARIABLE):
        yield user_code.code_folder() / _requirements_file.FOLDER
    else:
        with tempfile.TemporaryDirectory() as folder:
            _requirements_file.pack(
                str(options.requirements), Path(folder), options.reward_env or ()
            )
            yield Path(folder)
