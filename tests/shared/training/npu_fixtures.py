# SPDX-License-Identifier: Apache-2.0
"""Runs test code on the stand-in NPU, in forks, because a device cannot be unregistered."""

import os
import sys
import traceback
from functools import wraps

import torch

from shared.paths import ROOT
from shared.training.forked_ranks import codes, forked
from yeto.backends.torch import distributed

SHIMS = ROOT / "tests/engines/npu_shims"


def load_stand_in():
    sys.path.insert(0, str(SHIMS))
    os.environ["PATH"] = f"{SHIMS / 'bin'}{os.pathsep}{os.environ['PATH']}"
    # Autograd made its threads, one for each device, before this device existed.
    torch.autograd.set_multithreading_enabled(False)
    import torch_npu  # noqa: F401


def in_forks(count, call):
    """Makes `call` in so many processes with the stand-in, placed as torchrun would place them."""

    def main(_):
        try:
            if count == 1:
                del os.environ["WORLD_SIZE"]
            load_stand_in()
            call()
        except BaseException:
            traceback.print_exc(file=sys.__stderr__)  # which capsys leaves alone
            return 1
        finally:
            sys.stdout.flush()
            sys.stderr.flush()
        return 0

    assert codes(forked(count, main)) == [0] * count


def on_npu(test):
    """Decorates a test that runs in one process."""

    @wraps(test)
    def forking(**fixtures):
        in_forks(1, lambda: test(**fixtures))

    return forking


def on_two_npus(call):
    """Makes `call(ranks)` on both ranks of an island."""

    def main():
        ranks = distributed.start(2, [], device="npu")
        call(ranks)
        ranks.gather(None)

    in_forks(2, main)
