# SPDX-License-Identifier: Apache-2.0
"""LoRA training of image and video diffusion models, through Diffusers."""
