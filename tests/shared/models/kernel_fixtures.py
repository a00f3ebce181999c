# SPDX-License-Identifier: Apache-2.0
"""Lets a plan choose GPU kernels on another device."""

from unittest.mock import patch

from yeto.kernels import plan


def available(*paths, packages=None):
    """A patch under which the machine can run these fast paths, with all or only some packages."""

    def obstacle(candidate, _device):
        is_installed = packages is None or candidate.package in packages
        return None if candidate.path in paths and is_installed else plan.NOT_INSTALLED

    return patch.object(plan, "machine_obstacle", obstacle)
