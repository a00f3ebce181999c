# SPDX-License-Identifier: Apache-2.0
"""`python rl_qwen_adapters.py PYTHON FOLDER FAMILY` compares vLLM with PEFT on a tiny Qwen3.5,
dense or with experts.

vLLM has linear attention only in bf16, whose noise could hide a skipped module. So each adapter
changes one module, and the error must be much smaller than the effect of that change.
"""

import asyncio
import sys
from pathlib import Path

import torch
from peft import PeftModel

from shared.models.family_fixtures import make_published, open_published
from shared.models.model_fixtures import load
from shared.rl.rl_engine_fixtures import PROMPT, engine_options, reference_logprobs
from yeto.engines import open_engines
from yeto.learner.base import open_base
from yeto.rl.ports import Policy, Sampling
from yeto.rl.trainers.servable import ServableWeights

SHAPE = dict(
    hidden_size=128, intermediate_size=64, num_attention_heads=2, num_key_value_heads=1,
    head_dim=256, linear_key_head_dim=128, linear_value_head_dim=128, tie_word_embeddings=True,
)  # fmt: skip
EXPERTS = dict(moe_intermediate_size=64, shared_expert_intermediate_size=64)


async def check(python, folder, family):
    shape = SHAPE | (EXPERTS if family == "qwen3_5_moe" else {})
    base = make_published(folder / "base", family, **shape)
    flags = ("--rollout-engine=vllm", f"--rollout-python={python}", "--dtype=bf16")
    options = engine_options(base, *flags)
    # These are the default targets, and the MLP of the shared expert.
    trained = load(base, "--lora-r=4", "--lora-targets=all-linear", "--lora-expert-r=0")
    servable = ServableWeights(options, trained, open_base(str(base), fetch_weights=True))
    assert len(trained.targets) == 12
    plain = open_published(base)

    async def compare(engine, policy, reference, title):
        await engine.activate(policy)
        generation = await engine.generate(PROMPT, Sampling(24, (), seed=1))
        found = torch.tensor([*await engine._slots[0].server.score(PROMPT), *generation.logprobs])
        ids = [*PROMPT, *generation.ids]
        expected = reference_logprobs(reference, ids)
        error = (found - expected).abs().mean()
        effect = (reference_logprobs(plain, ids) - expected).abs().mean()
        print(f"{title}: error {error:.4f}, effect {effect:.4f}", flush=True)
        return [] if error < effect / 5 else [title]

    wrong = []
    async with open_engines(options, base, folder / "scratch", [0], True) as engine:
        for version, module in enumerate([*trained.targets, ""]):  # The last one changes all.
            torch.manual_seed(version)
            size = 0.3 if module else 0.03
            tensors = {
                name: size * torch.randn_like(tensor) if f"{module}.lora_B" in name else tensor
                for name, tensor in zip(trained.names, trained.tensors, strict=True)
            }
            servable.write(adapter := folder / f"adapter-{version}", tensors)
            reference = PeftModel.from_pretrained(open_published(base), adapter).eval()
            policy = Policy(adapter, version, True)
            wrong += await compare(engine, policy, reference, module or "all")
            assert engine._slots[0].server.adapter and not engine._merges
        whole = reference.merge_and_unload()
        whole.save_pretrained(folder / "whole")
        wrong += await compare(engine, Policy(folder / "whole", version + 1, False), whole, "whole")
    assert not wrong, wrong


if __name__ == "__main__":
    asyncio.run(check(sys.argv[1], Path(sys.argv[2]), sys.argv[3]))
