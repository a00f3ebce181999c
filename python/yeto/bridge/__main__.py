# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.bridge NAME`: serves one kind of SDK on stdin and stdout until stdin ends."""

import functools
import gc
import importlib
import sys
from typing import Any

from yeto.bridge.rpc import serve

# Imported only when asked for: each needs SDKs that the others do not.
PARTS = {
    "chat": "yeto.bridge.chat",
    "credentials": "yeto.bridge.credentials.methods",
    "dataset-config": "yeto.bridge.dataset_config",
    "hub": "yeto.bridge.hub",
    "modal": "yeto.bridge.modal",
    "notify": "yeto.bridge.notify",
    "sky": "yeto.bridge.sky.methods",
    "store": "yeto.bridge.stores",
    "tensorboard": "yeto.bridge.tensorboard",
    "wandb": "yeto.bridge.wandb.methods",
}


@functools.cache
def _methods(part: str) -> Any:
    """An SDK creates many permanent objects; scanning them for garbage only delays the start."""
    gc.disable()
    try:
        return importlib.import_module(PARTS[part]).METHODS
    finally:
        gc.freeze()
        gc.enable()


def main(arguments: list[str]) -> int:
    if len(arguments) != 1 or arguments[0] not in PARTS:
        names = ", ".join(sorted(PARTS))
        sys.stderr.write(f"usage: python -m yeto.bridge NAME, one of: {names}\n")
        return 64
    if arguments == ["sky"]:
        from yeto.bridge import sky_process

        sky_process.serve(lambda: _methods("sky"))
    else:
        serve(lambda: _methods(arguments[0]))
    gc.freeze()  # the exit frees everything anyway
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
