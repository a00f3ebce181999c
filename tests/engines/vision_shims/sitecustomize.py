# SPDX-License-Identifier: Apache-2.0
"""Lets torchvision's CUDA wheel be imported without its compiled operators."""

import sys
from types import ModuleType

sys.modules["torchvision._meta_registrations"] = ModuleType("torchvision._meta_registrations")
