# SPDX-License-Identifier: Apache-2.0
"""The teacher of on-policy distillation."""
