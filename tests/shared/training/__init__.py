# SPDX-License-Identifier: Apache-2.0
"""The learner and its backends, without a controller."""
