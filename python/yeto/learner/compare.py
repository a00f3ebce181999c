# SPDX-License-Identifier: Apache-2.0
"""`python -m yeto.learner.compare`, which `yeto merge --check` runs."""

import runpy

if __name__ == "__main__":
    runpy.run_module("yeto.tasks.causal_lm.compare", run_name="__main__")
