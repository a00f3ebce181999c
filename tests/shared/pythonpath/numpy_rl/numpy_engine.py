# SPDX-License-Identifier: Apache-2.0
"""The model and the decoder of the `hf` engine's server, for the NumPy policy."""

import json
import random
import time
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy_policy import Policy
from safetensors.numpy import load_file

from yeto.rl.ports import Sampling

STEP_SECONDS = 0.01  # As on an accelerator, a step takes time but no CPU. Nothing waits for it.


def without_gradients(function):
    return function


class Model:
    progress = 0

    def __init__(self, folder, device, dtype, trust_remote_code):
        self.load(folder)

    def load(self, folder):
        self.policy = Policy(folder)
        self.vocabulary = len(self.policy.logits)

    def set_adapter(self, folder):
        self.policy.lora = {}
        if folder:
            config = json.loads((folder / "adapter_config.json").read_text())
            self.policy.lora = load_file(folder / "adapter_model.safetensors")
            self.policy.scale = config["lora_alpha"] / config["r"]

    def score(self, ids):
        return self.policy.score(ids).tolist()


@dataclass(eq=False)
class Request:
    ids: list[int]
    sampling: Sampling
    generated: int = 0
    done: bool = False
    images: tuple = ()


class Token(NamedTuple):
    request: Request
    id: int
    logprob: float
    is_last: bool
    top: tuple = ()
    error: str = ""


class Decoder:
    def __init__(self, model, batch_size, prefill_tokens):
        self._model, self._batch_size, self._requests = model, batch_size, []

    def clear(self):
        self._requests = []

    def step(self, new=()):
        time.sleep(STEP_SECONDS)
        self._requests = [one for one in (*self._requests, *new) if not one.done]
        return [self._sample(one) for one in self._requests[: self._batch_size]]

    def _sample(self, request):
        sampling = request.sampling
        (logprobs,) = self._model.policy.following(request.ids[-1:], sampling.temperature)
        seed = None if sampling.seed is None else f"{sampling.seed}:{len(request.ids)}"
        token = int(np.exp(logprobs[:-1]).cumsum().searchsorted(random.Random(seed).random()))
        token = int(logprobs.argmax()) if sampling.top_k == 1 else token
        request.ids.append(token)
        request.generated += 1
        is_last = token in sampling.stop_ids or request.generated >= sampling.max_tokens
        request.done |= is_last
        return Token(request, token, float(logprobs[token]), is_last)
