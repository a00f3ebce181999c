# SPDX-License-Identifier: Apache-2.0
"""Weights & Biases: `source` says what a run is, `rows` what is logged, and `client` sends it.

`methods` serves the controller, and `tape` is the command yeto-wandb-tape.
"""
