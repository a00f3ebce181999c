# SPDX-License-Identifier: Apache-2.0
"""Writes the loss and gradient of TRL's GRPOTrainer to recorded.pt, for each case in given.pt. A
case has the arguments of GRPOConfig, and the tensors of a generated batch."""

import sys

import torch
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer


def loss_and_gradient(arguments, inputs):
    config = GRPOConfig("out", use_cpu=True, bf16=False, disable_dropout=True, **arguments)
    data = Dataset.from_dict({"prompt": ["unused"]})
    trainer = GRPOTrainer(sys.argv[1], lambda **_: [], config, data)
    trainer.use_vllm = "sampling_per_token_logps" in inputs  # Only the loss reads it here.
    trainer.current_gradient_accumulation_steps = 1
    loss = trainer.compute_loss(trainer.model.train(), inputs)
    loss.backward()
    return loss.item(), {name: one.grad for name, one in trainer.model.named_parameters()}


if __name__ == "__main__":
    cases = torch.load("given.pt")
    torch.save({name: loss_and_gradient(*case) for name, case in cases.items()}, "recorded.pt")
