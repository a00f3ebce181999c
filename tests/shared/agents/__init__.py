# SPDX-License-Identifier: Apache-2.0
"""The real Codex and Claude Code, and scripted models for them to talk to."""
