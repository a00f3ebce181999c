# SPDX-License-Identifier: Apache-2.0
"""The public name for adding an RL engine. The engines themselves are in `yeto.engines`."""
