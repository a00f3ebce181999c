# SPDX-License-Identifier: Apache-2.0
"""`failing_paths.py NAME PLACE FLAGS`: on a simulated H100, the function PLACE fails once the
trainer has passed its checks. The crash must name the fast path, and a restart without it train."""

import os
import sys
from pkgutil import resolve_name

import gpu_trainer
import simulated_gpu

from yeto.learner.fast_paths import FAILED_VARIABLE
from yeto.learner.process.crash import suspect_of


def break_function(place):
    def fail(*_, **__):
        raise RuntimeError("a planted bug")

    owner, _, attribute = place.rpartition(".")
    setattr(resolve_name(owner), attribute, fail)


def train(trainer, options):
    gpu_trainer.train(trainer, options, *gpu_trainer.real_steps(trainer, options, 1))


def crash(name, place, options):
    trainer = gpu_trainer.load_supervised(options)
    break_function(place)
    try:
        train(trainer, options)
    except RuntimeError as error:
        assert str(error) == "a planted bug" and suspect_of(error) == name, suspect_of(error)
    else:
        raise AssertionError(f"{place} was not called")


def restart(name, place, options):
    os.environ[FAILED_VARIABLE] = name
    break_function(place)
    train(gpu_trainer.load_supervised(options), options)


def main(name, place, *flags):
    gpu_trainer.import_libraries(1, "h100")
    options = gpu_trainer.parse_options([*flags, "--out-dir=out", "--device=cuda"])
    for attempt in (crash, restart):
        if os.fork() == 0:
            simulated_gpu.run_and_exit(attempt, name, place, options)
        assert os.wait()[1] == 0, attempt.__name__


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main, *sys.argv[1:])
