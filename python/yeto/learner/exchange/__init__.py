# SPDX-License-Identifier: Apache-2.0
"""What an island exchanges with the syncer. base.py has the interface that the loop uses."""
