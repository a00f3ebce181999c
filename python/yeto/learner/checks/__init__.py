# SPDX-License-Identifier: Apache-2.0
"""What is checked before an island starts."""
