# SPDX-License-Identifier: Apache-2.0
"""The frameworks that train an island. `--island-backend` names one."""
