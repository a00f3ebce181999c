# SPDX-License-Identifier: Apache-2.0
"""`make test-gpu`: real launches on a real GPU. pytest collects nothing here."""
