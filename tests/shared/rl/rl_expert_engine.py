# SPDX-License-Identifier: Apache-2.0
"""`python rl_expert_engine.py PYTHON FOLDER` compares vLLM with Transformers and PEFT on a tiny
Qwen3 mixture of experts, whose first layer is dense."""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

from shared.models.family_fixtures import make_published
from shared.models.model_fixtures import load, stir
from shared.rl.rl_engine_fixtures import (
    check_activation,
    check_scores,
    engine_options,
    make_full,
    version_of,
)
from yeto.engines import open_engines

SHAPE = dict(
    hidden_size=128, intermediate_size=64, moe_intermediate_size=64, num_attention_heads=2,
    num_key_value_heads=1, head_dim=64, max_position_embeddings=1024, mlp_only_layers=[0],
    tie_word_embeddings=False,
)  # fmt: skip


async def check(python, folder):
    base = make_published(folder / "base", "qwen3_moe", **SHAPE)
    versions = []
    for number, targets in enumerate(["auto", "all-linear", "q_proj,v_proj"]):
        trained = load(base, "--lora-r", "4", "--lora-targets", targets, "--lora-expert-r=0")
        stir(trained)
        trained.model.save_pretrained(folder / targets, save_embedding_layers=False)
        versions.append(version_of(folder / targets, number, base))
    versions += [make_full(base, folder / f"full-{number}", number) for number in (3, 4)]
    options = engine_options(base, "--rollout-engine=vllm", f"--rollout-python={python}")
    async with open_engines(options, base, folder / "scratch", [0], True) as engine:
        engine._limits = replace(engine._limits, restarts=0)
        for version in versions:
            await check_activation(engine, version)
            print(f"{version.policy.folder.name} agrees", flush=True)
        await check_scores(engine, versions[-1])
        assert not engine._merges


if __name__ == "__main__":
    asyncio.run(check(sys.argv[1], Path(sys.argv[2])))
