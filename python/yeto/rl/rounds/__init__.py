# SPDX-License-Identifier: Apache-2.0
"""The trainer island, which turns groups into updates of the policy."""
