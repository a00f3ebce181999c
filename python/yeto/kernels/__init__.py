# SPDX-License-Identifier: Apache-2.0
"""Fast kernels with their plain references, and the plan that chooses among them."""
