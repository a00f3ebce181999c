# SPDX-License-Identifier: Apache-2.0
"""An ordinary trace fails on each of the bugs in planted_bugs.py."""

from functools import partial

import pytest
from gpu_models import model_folder
from gpu_traces import trace

pytestmark = pytest.mark.slow(reason="test_gpu_matrix.py has a quick test on the simulated GPU")
ERRORS = {
    "offsets_on_host": "but one is on the CPU",
    "wait_in_each_layer": r"waits for the GPU in several layers: .*planted_bugs.py:\d+",
    "int64_offsets": "cum_seq_q must have dtype int32",
    "float32_keys": "RuntimeError: query, key and value must have one dtype",
    "only_rank_0_reduces": "rank 0 calls allreduce_ .* on cuda .* where rank 1 calls",
    "no_stream_wait": "another stream may still be writing",
    "leak_in_each_pass": r"an equal step leaks [\d,]+ bytes",
}


@pytest.fixture(scope="module")
def trace_sft(tmp_path_factory):
    model = model_folder("qwen3-2-layers", tmp_path_factory.mktemp("gpu"))
    return partial(trace, model, None, [], ranks=2, rows="short")


def test_the_trace_passes_without_a_bug(trace_sft):
    step = trace_sft()["phases"]["real steps"]
    assert step["calls"]["_flash_attention_backward"] and step["calls"]["allreduce_"]


@pytest.mark.parametrize("bug", ERRORS)
def test_a_planted_bug_fails_the_trace(trace_sft, bug):
    with pytest.raises(AssertionError, match=ERRORS[bug]):
        trace_sft(setup=f"planted_bugs:{bug}")
