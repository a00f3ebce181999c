# SPDX-License-Identifier: Apache-2.0
"""Which examples each step trains."""
