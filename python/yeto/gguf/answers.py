# SPDX-License-Identifier: Apache-2.0
"""Scores the GGUF model's answers with the trained model, in float32 on the CPU."""

from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig
from transformers.utils.logging import disable_progress_bar

from yeto.backends.pretrained import auto_class
from yeto.backends.torch._quantized_checkpoint import from_pretrained
from yeto.gguf.report import Agreement
from yeto.gguf.request import Request
from yeto.gguf.server import Answer
from yeto.learner.base import open_base
from yeto.tasks.causal_lm.compare import as_trained


def agreement(request: Request, answers: list[Answer]) -> Agreement:
    model = _trained_model(request).eval()
    trained = [_logprobs(model, answer) for answer in answers]
    same = [
        logprobs.argmax(-1) == torch.tensor(answer.tokens)
        for logprobs, answer in zip(trained, answers, strict=True)
    ]
    kl_from_base = None
    if request.base:
        with model.disable_adapter():
            kl_from_base = _divergence(answers, [_logprobs(model, answer) for answer in answers])
    return Agreement(
        answers=len(answers),
        equal_answers=sum(bool(positions.all()) for positions in same),
        tokens=sum(map(len, same)),
        equal_argmax=float(torch.cat(same).float().mean()),
        kl=_divergence(answers, trained),
        kl_from_base=kl_from_base,
    )


def _trained_model(request: Request) -> Any:
    disable_progress_bar()
    config = AutoConfig.from_pretrained(request.merged, trust_remote_code=False)
    if request.base:
        rows = config.get_text_config().vocab_size
        return as_trained(Path(request.base), Path(request.source), rows)
    model = open_base(request.source, fetch_weights=True)
    return from_pretrained(auto_class(config, model.tensors), model, dtype=torch.float32)


@torch.no_grad()
def _logprobs(model: Any, answer: Answer) -> torch.Tensor:
    """[answer tokens, vocabulary], float64."""
    logits = model(input_ids=torch.tensor([answer.prompt + answer.tokens[:-1]])).logits
    return logits[0, len(answer.prompt) - 1 :].double().log_softmax(-1)


def _divergence(answers: list[Answer], references: list[torch.Tensor]) -> float:
    """KL(GGUF || reference) in nats per token. All tokens outside the top count as one."""
    top = [position for answer in answers for position in answer.top]
    ids = torch.tensor([list(position) for position in top])
    served = _with_rest(torch.tensor([list(position.values()) for position in top]).double())
    reference = _with_rest(torch.cat(references).gather(1, ids))
    return max(0.0, float((served * (served / reference).log()).sum(-1).mean()))


def _with_rest(logprobs: torch.Tensor) -> torch.Tensor:
    """From [tokens, k] log-probabilities to [tokens, k + 1] probabilities that sum to 1."""
    top = logprobs.exp()
    return torch.cat([top, 1 - top.sum(-1, keepdim=True)], dim=-1).clamp(min=1e-9)
