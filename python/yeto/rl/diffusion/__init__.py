# SPDX-License-Identifier: Apache-2.0
"""RL of diffusion models. It is a `Task` of the supervised trainer, so it has no buffer, engine or
release: an island draws images with the weights that it has, and trains them at once."""
