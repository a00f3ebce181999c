# SPDX-License-Identifier: Apache-2.0
"""Decodes images, for diffusion models and for language models that see."""
