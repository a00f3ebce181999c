# SPDX-License-Identifier: Apache-2.0
"""The kinds of model that the PyTorch backend trains."""
