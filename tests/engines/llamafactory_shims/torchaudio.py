# SPDX-License-Identifier: Apache-2.0
"""LLaMA-Factory imports torchaudio at its start, and uses it only for audio."""
