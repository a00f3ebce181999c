# SPDX-License-Identifier: Apache-2.0
"""A Llama without its layers, with a LoRA adapter on its head: a token depends on the last one."""

import json

import numpy as np
from safetensors.numpy import load_file

A, B = (f"base_model.model.lm_head.lora_{side}.weight" for side in "AB")


class Policy:
    def __init__(self, folder):
        weights = load_file(folder / "model.safetensors")
        epsilon = json.loads((folder / "config.json").read_text())["rms_norm_eps"]
        embedding = weights["model.embed_tokens.weight"]
        size = np.sqrt((embedding**2).mean(1, keepdims=True) + epsilon)
        self.hidden = embedding / size * weights["model.norm.weight"]
        self.logits = self.hidden @ weights.get("lm_head.weight", embedding).T
        self.lora, self.scale = {}, 0.0

    def following(self, ids, temperature=1.0, reference=False):
        """The log-probs of the token after each of `ids`: [len(ids), vocabulary]."""
        logits = self.logits[ids].astype(np.float64)
        if self.lora and not reference:
            logits += self.scale * self.hidden[ids] @ self.lora[A].T @ self.lora[B].T
        logits = (logits - logits.max(1, keepdims=True)) / temperature
        return logits - np.log(np.exp(logits).sum(1, keepdims=True))

    def score(self, ids, temperature=1.0, reference=False):
        """The log-probs of ids[1:]."""
        return self.following(ids[:-1], temperature, reference)[np.arange(len(ids) - 1), ids[1:]]
