# SPDX-License-Identifier: Apache-2.0
"""--rl-elastic: devices move between the trainer and the engines of a partitioned island.
See docs/rl/elastic.md."""
