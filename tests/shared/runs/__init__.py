# SPDX-License-Identifier: Apache-2.0
"""The `yeto` executable, launched runs, and the hosts that they use."""
