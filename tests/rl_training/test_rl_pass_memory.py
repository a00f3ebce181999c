# SPDX-License-Identifier: Apache-2.0
"""A prompt that many responses share still takes memory for each of them."""

import numpy as np
from shared.models.model_fixtures import make_options

from yeto.learner.ranks import Ranks
from yeto.rl.algorithms import AlgorithmSpec
from yeto.rl.samples import Sample
from yeto.rl.trainers.native import NativeTrainer
from yeto.rl.trainers.port import TrainingSample


def test_repeated_tokens_count_by_what_they_keep(llama_folder, monkeypatch):
    trainer = NativeTrainer(
        make_options(llama_folder, "--training-mode=rl"), Ranks(), AlgorithmSpec()
    )
    samples = []
    for token in range(10, 26):
        ids = np.array([5] * 100 + [token] * 8, np.int32)
        sample = Sample(ids, ids == token, np.zeros(len(ids), np.float32), ())
        samples.append(TrainingSample(sample, np.zeros(8)))
    task, (bins, _) = trainer._task, trainer._bins(samples)
    batch = task.collate(bins)
    computed, repeated = 100 + 16 * 7, 15 * 100
    assert task.count_positions(bins, batch) == computed + repeated
    monkeypatch.setattr(type(task.kernels), "uses", lambda *_: True)
    assert repeated / 14 < task.count_positions(bins, batch) - computed <= repeated / 5
