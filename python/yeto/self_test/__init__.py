# SPDX-License-Identifier: Apache-2.0
"""`yeto doctor --self-test`: trains tiny models on this machine and compares with a reference."""
