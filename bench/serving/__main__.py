# SPDX-License-Identifier: Apache-2.0
"""How much of a result survives merging and serving. tests/serving has the same journey."""

import argparse
import sys
import tempfile
from pathlib import Path

from bench.figures import Figure, print_figure
from scripts import demo_model

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
from shared.serving.journey import ACCURACY_KEPT, DPO_GAIN_KEPT, WAYS, Journey  # noqa: E402

ACCURACY = Figure("serving/accuracy_kept", "x the adapter in PEFT", goal=ACCURACY_KEPT)
GAIN = Figure("serving/dpo_gain_kept", "x the adapter's gain", goal=DPO_GAIN_KEPT)
GAIN_NEAREST = Figure("serving/dpo_gain_kept_nearest", "x the adapter's gain")


def measure(journey: Journey) -> None:
    reference = journey.accuracy(journey.reference)
    print(f"PEFT, adapter: accuracy {reference:.3f}", flush=True)
    accuracies = []
    for program, result in WAYS:
        replies = journey.ask(program, result)
        accuracies.append(journey.accuracy(replies))
        equal = sum(ours == theirs for ours, theirs in zip(replies, journey.reference, strict=True))
        found = f"accuracy {accuracies[-1]:.3f}, {equal} of {len(replies)} replies as in PEFT"
        print(f"{program.__name__}, {result}: {found}", flush=True)
    print_figure(ACCURACY, [min(accuracies) / reference])

    gains = journey.dpo_gains()
    print("gain in margin:", ", ".join(f"{name} {gain:.3f}" for name, gain in gains.items()))
    print_figure(GAIN, [gains["default"] / gains["adapter"]])
    print_figure(GAIN_NEAREST, [gains["nearest"] / gains["adapter"]])


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    with tempfile.TemporaryDirectory(prefix="yeto-serving-") as folder:
        measure(Journey(demo_model.fetch(), Path(folder)))
