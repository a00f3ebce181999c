# SPDX-License-Identifier: Apache-2.0
"""A minimal model and batches for tests of the chunked loss."""

from typing import Any

import torch

from yeto.tasks.causal_lm.batch import Batch

WIDTH = 24


class Decoder(torch.nn.Module):
    """Hidden states are an embedding: what follows them is what is tested."""

    def __init__(self, rows: int) -> None:
        super().__init__()
        self.embed = torch.nn.Embedding(rows, WIDTH)

    def forward(self, input_ids: Any, position_ids: Any, use_cache: bool) -> Any:
        return _Out(last_hidden_state=torch.tanh(self.embed(input_ids)) * 3)


class _Out:
    def __init__(self, **fields: Any) -> None:
        self.__dict__.update(fields)


class Settings:
    def __init__(self, **fields: Any) -> None:
        self.__dict__.update(fields)

    def get_text_config(self) -> "Settings":
        return self


class Model(torch.nn.Module):
    """A model whose logits are scaled, capped and biased as its settings say."""

    def __init__(self, vocabulary: int, bias: bool, **settings: Any) -> None:
        super().__init__()
        torch.manual_seed(vocabulary)
        self.decoder = Decoder(64)
        self.head: Any = torch.nn.Linear(WIDTH, vocabulary, bias=bias)
        self.config = Settings(**settings)

    def get_decoder(self) -> Any:
        return self.decoder

    def get_output_embeddings(self) -> Any:
        return self.head

    def forward(self, **inputs: Any) -> Any:
        logits = self.head(self.decoder(**inputs).last_hidden_state)
        logits = logits * getattr(self.config, "logit_scale", 1.0)
        logits = logits / getattr(self.config, "logits_scaling", 1.0)
        cap = getattr(self.config, "final_logit_softcapping", None)
        return _Out(logits=logits if cap is None else torch.tanh(logits / cap) * cap)


def make_batch(vocabulary: int, fractional: bool, targets: int = 40) -> Batch:
    generator = torch.Generator().manual_seed(3)
    ids = torch.randint(64, (2, targets), generator=generator)
    labels = torch.randint(vocabulary, (targets,), generator=generator)
    weights = torch.rand(targets, generator=generator) if fractional else None
    return Batch(ids, torch.arange(targets) * 2, labels, ids.numel(), (), weights)
