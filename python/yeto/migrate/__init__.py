# SPDX-License-Identifier: Apache-2.0
"""Upgrades what earlier releases stored, as it is read. With src/yeto/migrate, this is the only
code that knows those releases."""
