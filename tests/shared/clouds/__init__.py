# SPDX-License-Identifier: Apache-2.0
"""Stand-ins for clouds, and the bridge as a child process."""
