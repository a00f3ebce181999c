# SPDX-License-Identifier: Apache-2.0
"""The base model, its parent adapter and the trained tensors, without a framework."""
