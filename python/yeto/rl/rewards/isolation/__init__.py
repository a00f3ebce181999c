# SPDX-License-Identifier: Apache-2.0
"""Where generated code runs: in a confined process of this machine, or in a sandbox service."""
