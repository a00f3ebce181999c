# SPDX-License-Identifier: Apache-2.0
"""Two successive bf16 versions of SmolLM2-135M from real AdamW steps with float32 masters."""

import random
import shutil
from pathlib import Path

# The weights of this model are large. At the usual 1e-6 only 0.2 % of them change in a step, which
# is an easier case than the 1 to 3 % of larger models.
LEARNING_RATE = 1e-5
STEPS = 8


def write_versions(base: Path, before: Path, after: Path) -> None:
    """Each step is a policy gradient step on sums, with a right and a wrong answer to each."""
    import torch
    from safetensors.torch import save_file
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(base)
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE, weight_decay=0, fused=True)
    rng = random.Random(0)
    for step in range(1, STEPS + 1):
        pairs = [(rng.randrange(5), rng.randrange(5)) for _ in range(4)]
        rows = [f"1+4=5\n{a}+{b}={a + b + wrong}" for a, b in pairs for wrong in (0, 1)]
        ids = torch.tensor(tokenizer(rows).input_ids)
        logprobs = model(ids[:, :-1], logits_to_keep=1).logits[:, 0].log_softmax(-1)
        advantages = torch.tensor([1.0, -1.0] * len(pairs))
        (-advantages * logprobs.gather(1, ids[:, -1:])[:, 0]).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if folder := {STEPS - 1: before, STEPS: after}.get(step):
            folder.mkdir()
            shutil.copyfile(base / "config.json", folder / "config.json")
            tensors = {name: one.detach().bfloat16() for name, one in model.named_parameters()}
            save_file(tensors, folder / "model.safetensors", {"format": "pt"})
