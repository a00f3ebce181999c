# SPDX-License-Identifier: Apache-2.0
"""Exchanges and snapshots on the simulated GPU: their values, and who waits for their copies."""

from dataclasses import replace
from pathlib import Path

import simulated_gpu
import torch
from simulated_gpu import counted, timeline

from yeto.backends.torch import _gradient_transfers
from yeto.backends.torch.model import TrainableModel
from yeto.backends.torch.optimizer import Optimizer
from yeto.learner.batches import Work
from yeto.learner.exchange import boundary
from yeto.learner.exchange.background import BackgroundExchange
from yeto.learner.options import parse
from yeto.learner.ranks import Ranks
from yeto.learner.snapshots import snapshot

TENSORS = 50


def model_of_ones():
    tensors = [torch.nn.Parameter(torch.ones(4, 8, device="cuda")) for _ in range(TENSORS)]
    names, device = list(map(str, range(TENSORS))), tensors[0].device
    return TrainableModel(
        torch.nn.Module(), names, tensors, [], [], device, torch.float, None, False
    )


def queue_a_long_kernel():
    """Returns when it ends. Copies that follow it cannot be read before that."""
    timeline.default_stream.launch(1.0)
    return timeline.default_stream.time


def check_snapshot():
    model, writer = model_of_ones(), snapshot.Writer(Path("snapshots"), 1, {})
    writer._staging = model.make_staging()
    tensors = {"weight": model.tensors[0].detach(), "on the host": torch.tensor(7)}
    tensors |= {"step": torch.tensor(3.0, device="cuda"), "empty": torch.ones(0, 4, device="cuda")}
    for step in (1, 2):
        end = queue_a_long_kernel()
        writer.take(snapshot.State(step, 0, {"params-0.safetensors": tensors}, {}))
        assert timeline.host().time < end
        tensors["weight"] += 1
        assert writer.wait() and timeline.host().time > end
        saved = snapshot.read_tensors(writer.newest / "params-0.safetensors", "pt")
        assert (saved["weight"] == step).all() and saved["step"] == 3 and saved["on the host"] == 7


def check_background_exchange():
    model, begins = model_of_ones(), []
    views, mirrors = model.host_views()
    background = BackgroundExchange(views, mirrors)

    def work():
        begins.append(timeline.host().time)
        views[1] *= 10

    end = queue_a_long_kernel()
    background.start([0, 1], [1], work)
    assert timeline.host().time < end
    for tensor in model.tensors:
        tensor.detach().add_(2)
    background.finish()
    assert begins[0] > end and timeline.default_stream.query()
    assert (model.tensors[0] == 3).all() and (model.tensors[1] == 12).all()


def check_gradient_exchange():
    model = model_of_ones()
    options = replace(parse(["--model=m", "--data=d", "--out-dir=o"]), exchange="gradients")
    optimizer = Optimizer(model, None, options)
    _gradient_transfers._BUCKET_VALUES_MIN = model.trainable // 2
    transfers = _gradient_transfers.GradientTransfers(model, optimizer, Ranks())
    for _ in range(2):
        optimizer._gradients.clear()
        for index, tensor in enumerate(model.tensors):
            tensor.grad += index
        with counted() as counts:
            assert optimizer.apply(Work(1, 1, 1.0), 0.0).applied
        assert counts["syncs"].total() == 1 and counts["calls"].total() <= 10, counts["calls"]
    buffer = transfers.pinned_buffers()[0]
    assert torch.from_numpy(buffer).is_pinned()
    with counted() as counts:
        for transfer in (transfers.take_sum, transfers.load_weights):
            optimizer._gradients.clear()  # The copies must wait for earlier users of this memory.
            end = queue_a_long_kernel()
            transfer(buffer.nbytes, buffer)
            assert timeline.host().time > end
    assert counts["to_host"] == counts["to_device"] == 2 * model.trainable
    assert counts["calls"].total() == 11, counts["calls"]
    assert all((tensor == 2 * index).all() for index, tensor in enumerate(model.tensors))


def check_final_weights_of_an_island_alone():
    """Its session has no mirrors to keep up to date, but may still get an earlier process's end."""
    model = model_of_ones()
    options = replace(parse(["--model=m", "--data=d", "--out-dir=o"]), exchange="none")
    with counted() as counts:
        views, mirrors = boundary._host_views(options, model)
    assert counts["to_host"] == 0
    for index, view in enumerate(views):
        view.fill(index)
    mirrors.push(list(range(TENSORS)))
    assert all((tensor == index).all() for index, tensor in enumerate(model.tensors))


def main():
    simulated_gpu.install(2e9, values=True)
    for check in (
        check_snapshot,
        check_background_exchange,
        check_gradient_exchange,
        check_final_weights_of_an_island_alone,
    ):
        check()
        print(f"passed: {check.__name__}")


if __name__ == "__main__":
    simulated_gpu.run_and_exit(main)
