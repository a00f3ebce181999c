# SPDX-License-Identifier: Apache-2.0
"""Data and start-up code for fleets whose islands use different backends."""

from pathlib import Path

from shared.models.chat_fixtures import talk

FLEET = (
    "local:1xcpu,local:1xcpu[backend=mlx],local:2xcpu[backend=megatron,ranks=2,tp=2],local:1x910b"
)


def sums(pairs):
    return [talk(f"What is {a} + {b}?", f"The sum of {a} and {b} is {a + b}.") for a, b in pairs]


FREQUENT_SNAPSHOTS = "from yeto.learner.snapshots import checkpointer; checkpointer.APART_S = 0"


def on_start(folder: Path, code: str) -> str:
    """A value for PYTHONPATH with which every Python process runs this code first."""
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(code)
    return str(folder)
