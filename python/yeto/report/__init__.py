# SPDX-License-Identifier: Apache-2.0
"""Charts of runs. `dashboard` makes the pages, and `loss` and `reward` the images. No training
framework is imported."""
