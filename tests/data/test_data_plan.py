# SPDX-License-Identifier: Apache-2.0
"""Token caches and plans as the learner sees them. What they decide is tested in C++."""

import pkgutil
import threading
from pathlib import Path

import numpy as np
import pytest

import yeto

# The package comes from the source tree here, the native module from where the wheel put it.
yeto.__path__ = pkgutil.extend_path(yeto.__path__, "yeto")
from yeto._core import data  # noqa: E402


def write(path: Path, lengths: list[int]) -> data.TokenCache:
    """Rows whose ids count from 100 times their number; the second half is trained."""
    writer = data.TokenCacheWriter.create(str(path), 10_000)
    for row, length in enumerate(lengths):
        ids = list(range(100 * row, 100 * row + length))
        writer.add(ids, [(length // 2, length, 1.0)], row=row + 1)
    assert writer.publish()
    path.with_name(f".{path.stem}.names").write_text('{"sources":[{"files":["rows.jsonl"]}]}')
    return data.TokenCache(str(path))


def test_a_cache_gives_back_its_rows(tmp_path: Path) -> None:
    cache = write(tmp_path / "a.ytc", [5, 4, 7])
    assert (cache.rows, cache.tokens, cache.targets, cache.longest) == (3, 16, 9, 7)
    ids, spans = cache.row(1)
    assert ids.tolist() == [100, 101, 102, 103]
    assert spans == [(2, 4, 1.0)]
    assert cache.place(2) == "rows.jsonl:3"
    with pytest.raises(IndexError):
        cache.row(3)


def test_what_cannot_be_used_is_refused_with_a_code(tmp_path: Path) -> None:
    with pytest.raises(data.DataError) as caught:
        data.TokenCache(str(tmp_path / "none.ytc"))
    assert (caught.value.code, caught.value.exit_code) == ("E_NOT_FOUND", 66)
    cache = write(tmp_path / "a.ytc", [50, 60])
    with pytest.raises(data.DataError, match="seq-len"):
        data.Plan(cache, seed=0, seq_len=16)
    with pytest.raises(data.DataError, match="rows.jsonl:1: the row has 50 tokens"):
        data.Plan(cache, seed=0, seq_len=16, overlong="error")
    with pytest.raises(data.DataError, match="drop, parts, left, right"):
        data.Plan(cache, seed=0, seq_len=16, overlong="middle")


def test_bins_hold_whole_rows_that_can_be_told_apart(tmp_path: Path) -> None:
    cache = write(tmp_path / "a.ytc", [5, 4, 7])
    plan = data.Plan(cache, seed=1, seq_len=16)
    (packed,) = plan.packed()
    assert (packed.tokens, packed.targets, packed.weight_sum) == (16, 9, 9.0)
    assert np.diff(packed.cu_seqlens).max() == 7
    ends = packed.cu_seqlens.tolist()
    for row, begin, end in zip(packed.rows, ends, ends[1:], strict=False):
        length = end - begin
        assert packed.ids[begin:end].tolist() == cache.row(row)[0].tolist()
        assert packed.position_ids[begin:end].tolist() == list(range(length))
        expected = [0.0] * (length // 2) + [1.0] * (length - length // 2)
        assert packed.weights[begin:end].tolist() == expected
    assert packed.ids.dtype == np.int32
    assert packed.weights.dtype == np.float32


def test_arrays_outlive_their_bin_and_are_made_by_any_thread(tmp_path: Path) -> None:
    plan = data.Plan(write(tmp_path / "a.ytc", [50] * 64), seed=1, seq_len=64)
    bins = plan.packed()
    sums: list[int] = []

    def look(at: list[data.Bin]) -> None:
        sums.append(sum(int(it.ids.sum()) for it in at))

    threads = [threading.Thread(target=look, args=(bins,)) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    ids = bins[0].ids
    expected = ids.copy()
    del bins, plan, threads
    assert (ids == expected).all()
    assert len(sums) == 4
    assert len(set(sums)) == 1


def test_the_lengths_say_what_will_be_trained(tmp_path: Path) -> None:
    plan = data.Plan(write(tmp_path / "a.ytc", [10, 20, 30, 200]), seed=0, seq_len=64)
    assert plan.lengths["above"] == 1
    assert plan.lengths["lost"]["too-long"] == (1, ["rows.jsonl:4"])
    assert (len(plan.packed()), plan.rows, plan.tokens) == (1, 3, 60)
