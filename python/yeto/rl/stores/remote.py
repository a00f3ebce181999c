# SPDX-License-Identifier: Apache-2.0
"""An earlier name, for programs that use it."""

from yeto.bridge.stores import ObjectStore

RemoteStore = ObjectStore
