# SPDX-License-Identifier: Apache-2.0
"""Starts SGLang with a key from the environment, since other users can read a command line.

This file runs in SGLang's environment, which does not have Yeto.
"""

import os
import runpy
import sys

if __name__ == "__main__":
    key = os.environ["YETO_ENGINE_KEY"]
    sys.argv += ["--api-key", key, "--admin-api-key", key]
    runpy.run_module("sglang.launch_server", run_name="__main__")
