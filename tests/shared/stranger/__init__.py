# SPDX-License-Identifier: Apache-2.0
"""An independent client of the sync protocol. It shares no code with Yeto."""
