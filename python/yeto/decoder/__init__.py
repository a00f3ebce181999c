# SPDX-License-Identifier: Apache-2.0
"""The training pass of a language model, on the parameters that Transformers has loaded."""
