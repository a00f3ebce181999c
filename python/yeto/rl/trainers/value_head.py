# SPDX-License-Identifier: Apache-2.0
"""PPO's critic: a linear layer on the policy's last hidden states, with an optimizer of its own."""

from collections.abc import Mapping
from typing import Any

import torch

from yeto.learner.ranks import Ranks


class ValueHead:
    """Every rank has all of it. It is not a part of the model, so no release, syncer or artifact
    sees it. Its inputs are scaled to length 1, so that one learning rate fits all models."""

    def __init__(self, width: int, device: torch.device, lr: float, ranks: Ranks) -> None:
        self.weight = torch.zeros(width + 1, device=device, requires_grad=True)  # With the bias.
        self._optimizer = torch.optim.Adam([self.weight], lr=lr)
        self._ranks = ranks

    def __call__(self, hidden: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.normalize(hidden.float()) @ self.weight[:-1] + self.weight[-1]

    def clear(self) -> None:
        self.weight.grad = torch.zeros_like(self.weight)

    def step(self, denominator: float) -> None:
        self._ranks.sum_(self.weight.grad)
        self.weight.grad /= denominator
        self._optimizer.step()

    def state(self) -> dict[str, Any]:
        """JSON values. They are few, exact, and independent of how the model is sharded."""
        tensors = {"weight": self.weight, **self._optimizer.state.get(self.weight, {})}
        return {name: tensor.tolist() for name, tensor in tensors.items()}

    def restore(self, state: Mapping[str, Any]) -> None:
        tensors = {name: torch.tensor(values) for name, values in state.items()}
        self.weight.data.copy_(tensors.pop("weight"))
        self._optimizer.load_state_dict(self._optimizer.state_dict() | {"state": {0: tensors}})
