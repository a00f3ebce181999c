# SPDX-License-Identifier: Apache-2.0
"""The supervised training loop and its learning rate."""
