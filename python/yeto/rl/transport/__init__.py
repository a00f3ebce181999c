# SPDX-License-Identifier: Apache-2.0
"""What passes between a trainer and its rollout workers, besides releases."""
