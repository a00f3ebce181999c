# SPDX-License-Identifier: Apache-2.0
"""The base class of an RL engine, as docs/reference/python.md names it."""

from yeto.engines.server import Server

__all__ = ["Server"]
