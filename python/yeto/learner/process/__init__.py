# SPDX-License-Identifier: Apache-2.0
"""How an island's process deals with its machine: signals, outages, disks and caches."""
