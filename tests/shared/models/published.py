# SPDX-License-Identifier: Apache-2.0
"""Downloads and trains published models."""

import os
import subprocess
import sys

from shared.runs.islands import RunOf


def download(name):
    """In another process, since other tests put this one into the Hub's offline mode."""
    call = f"snapshot_download({name!r}, allow_patterns=['*.json', '*.txt', 'model.safetensors'])"
    command = [sys.executable, "-c", f"import huggingface_hub as hub; print(hub.{call})"]
    # The client cannot connect with a timeout of weeks, which people set to mean no limit.
    online = os.environ | {"HF_HUB_OFFLINE": "0", "HF_HUB_ETAG_TIMEOUT": "1800"}
    return subprocess.check_output(command, env=online, text=True, timeout=1800).strip()


def train(islands, model, rows, *flags, fleet="local:1xcpu"):
    islands.use_torch()
    run = f"--gpu={fleet}", "--cluster-prefix=run", "--output=out"
    done = islands("launch", *run, f"--model={model}", f"--data={rows}", *flags)
    assert done.returncode == 0, done.stdout + done.stderr
    RunOf(islands, "run", islands.folder / "out").expect_end("SUCCEEDED")
    return done.stdout + done.stderr
