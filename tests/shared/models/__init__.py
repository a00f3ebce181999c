# SPDX-License-Identifier: Apache-2.0
"""Tiny models and tokenizers, and comparisons with Transformers."""
