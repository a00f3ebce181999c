# SPDX-License-Identifier: Apache-2.0
"""Runs a program against its tests, for the reward `code`.

runs.py and names.py work outside of the sandbox. The other modules are sent into it, so
they import only each other and the standard library, and must also work with the older Python that
a sandbox service may have.
"""
