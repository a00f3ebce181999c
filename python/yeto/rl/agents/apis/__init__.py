# SPDX-License-Identifier: Apache-2.0
"""The wire formats that agents speak. Each translates to and from the recorder's chat messages."""
