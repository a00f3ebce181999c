# SPDX-License-Identifier: Apache-2.0
"""Images as input to a causal language model."""
