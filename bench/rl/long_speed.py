# SPDX-License-Identifier: Apache-2.0
"""Response tokens that are generated and trained per CPU second, beside TRL's GRPOTrainer, with
SmolLM2-135M. It is one round of one prompt, counted from when the models are loaded."""

import json
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PROMPT_TOKENS, RESPONSE_TOKENS = 200, 256
PAIRS = 3


def reward(completion_ids: list[list[int]], **_: Any) -> list[float]:
    """Differs between any two responses, so that no trainer can skip one."""
    return [zlib.crc32(str(ids).encode()) / 2**32 for ids in completion_ids]


def write_prompt(model: Path, file: Path) -> None:
    """A request for a long text, which has PROMPT_TOKENS with the chat template."""
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    visits = (f"On day {day} the ship reached another island." for day in range(1, 40))
    words = " ".join(visits).split()
    while words.pop():
        text = f"Notes: {' '.join(words)}\n\nWrite a long, detailed story about this voyage."
        prompt = [{"role": "user", "content": text}]
        ids = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
        if len(ids) <= PROMPT_TOKENS:
            break
    assert len(ids) == PROMPT_TOKENS
    file.write_text(json.dumps({"prompt": prompt}) + "\n")


def figures() -> Iterator[str]:
    # Reward processes load this file too, and need not find the `bench` package.
    from bench.figures import Figure
    from bench.rl.arms import Job, demo_model, train_trl, train_yeto

    speeds: dict[str, list[float]] = {"yeto": [], "trl": []}
    with tempfile.TemporaryDirectory(prefix="yeto-rl-") as temporary:
        model, data = demo_model(), Path(temporary, "prompts.jsonl")
        write_prompt(model, data)
        job = Job(model, data, f"{__file__}:reward", 1, RESPONSE_TOKENS, rounds=1, rate=1e-5)
        for name, train in (("yeto", train_yeto), ("trl", train_trl)) * PAIRS:
            done = train(job, 0, Path(temporary, f"{name}-{len(speeds[name])}"))
            tokens = sum(done.lengths) * job.prompts * job.samples
            seconds = done.seconds[-1] - done.ready
            speeds[name].append(tokens / seconds)
            yield f"{name}: {tokens:.0f} tokens in {seconds:.1f} CPU s, {done.ready:.1f} to start"
    pairs = zip(speeds["yeto"], speeds["trl"], strict=True)
    yield Figure("rl/long_speed", "x TRL").line([ours / theirs for ours, theirs in pairs])
