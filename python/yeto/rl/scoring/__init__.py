# SPDX-License-Identifier: Apache-2.0
"""Which episodes are correct, and what one gets that a limit has ended."""
