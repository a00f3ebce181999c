# SPDX-License-Identifier: Apache-2.0
"""A process group gets the selected GPU, and the hang watch sees its creation."""

import time

import pytest
import torch
from shared.training.forked_ranks import codes, forked

from yeto.backends.torch import distributed
from yeto.backends.torch._context_parallel import RowGroup
from yeto.learner.process import hang_watch


@pytest.mark.parametrize(
    ("version", "device", "expected"),
    [
        ("2.16.0+cu132", "cuda", torch.device("cuda", 2)),
        ("2.15.0a0+git1234", "cuda", torch.device("cuda", 2)),
        ("2.14.0+cu126", "cuda", None),
        ("2.16.0+cu132", "cpu", None),
    ],
)
def test_a_group_is_bound_to_the_selected_gpu_where_nccl_would_guess(
    monkeypatch, version, device, expected
):
    given = {}
    monkeypatch.setattr(torch, "__version__", version)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 2)
    monkeypatch.setattr(torch.distributed, "is_initialized", lambda: False)
    monkeypatch.setattr(torch.distributed, "init_process_group", lambda _, **how: given.update(how))
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: 0)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 1)
    distributed.start_alone(device)
    assert given["device_id"] == expected


@pytest.fixture
def short_limit(monkeypatch):
    monkeypatch.setattr(hang_watch, "FIRST_LIMIT_S", 1.0)
    monkeypatch.setattr(hang_watch, "POLL_S", 0.25)


@pytest.mark.parametrize("hanging", ["init_process_group", "new_group", "new_subgroups"])
def test_a_hang_while_a_group_connects_ends_the_ranks(short_limit, tmp_path, capfd, hanging):
    def main(rank):
        setattr(torch.distributed, hanging, lambda *_, **__: time.sleep(60))  # This is the hang.
        ranks = distributed.start(2, [], device="cpu", on_hang=(tmp_path / str(rank)).touch)
        ranks.apart()
        RowGroup(2)
        return 0

    assert codes(forked(2, main)) == [6, 6]
    assert {file.name for file in tmp_path.iterdir()} == {"0", "1"}
    assert "Stack of rank 1:" in capfd.readouterr().err


@pytest.mark.parametrize("late", [0, 1])
def test_a_rank_that_starts_late_is_no_hang(short_limit, late):
    def main(rank):
        time.sleep(4 * (rank == late))  # Longer than the limit for a hang.
        hang_watch.FIRST_LIMIT_S = 2.0  # Leaves time to connect on a busy machine.
        distributed.start(2, [], device="cpu", on_hang=lambda: None).gather(None)
        return 0

    assert codes(forked(2, main)) == [0, 0]
