# SPDX-License-Identifier: Apache-2.0
"""Charts of runs. `dashboard` makes the pages, and `chart` the images. No training
framework is imported."""
