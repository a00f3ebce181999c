# SPDX-License-Identifier: Apache-2.0
"""`yeto chat` and `yeto eval`, on the engines of RL. See docs/guide/evaluation.md."""
