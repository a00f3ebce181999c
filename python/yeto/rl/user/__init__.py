# SPDX-License-Identifier: Apache-2.0
"""The user's code and the packages that it needs."""
