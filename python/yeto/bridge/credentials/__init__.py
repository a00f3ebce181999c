# SPDX-License-Identifier: Apache-2.0
"""Where each cloud's credentials are, how long they last, and what other machines get of them."""
