# SPDX-License-Identifier: Apache-2.0
"""RL on prompts with images, beside the whole model of Transformers.

`python rl_image_checks.py FOLDER FAMILY USE FLAGS...` runs the check with another engine, which is
started for `training` or for `results`.
"""

import asyncio
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from peft import PeftModel
from transformers import AutoModelForImageTextToText

from shared.models.model_fixtures import stir
from shared.models.vision_fixtures import as_generated, make_vision_model, picture, whole_processor
from shared.rl.rl_prompt_fixtures import rl_options, write_jsonl
from yeto.engines import open_pool
from yeto.engines.settings import ModelFacts, Settings
from yeto.errors import YetoError
from yeto.learner.ranks import Ranks
from yeto.rl.agents.single_turn import SingleTurn
from yeto.rl.algorithms import load_spec
from yeto.rl.ports import Policy, Sampling
from yeto.rl.prompts.prompts import Prompts
from yeto.rl.rounds.probe import Prober
from yeto.rl.samples import Group
from yeto.rl.trainers import find_trainer

# The first two give equal token ids.
PICTURES = [picture(24, 12, 0), picture(24, 12, 1), picture(8, 20, 2)]


def write_prompts(folder):
    for number, image in enumerate(PICTURES):
        image.save(folder / f"{number}.png")
    rows = [
        {
            "prompt": [{"role": "user", "content": "<image>and " * len(shown) + "what then?"}],
            "images": [f"{number}.png" for number in shown],
            "shown": shown,
        }
        for shown in ([0], [1], [2, 0], [])
    ]
    return write_jsonl(folder / "prompts.jsonl", rows)


def image_options(base, data, *flags):
    limits = "--rollout-max-prompt-len=256", "--rollout-max-response-len=16"
    options = rl_options(data, *limits, "--reward-function=regex:a", "--lora-r=4", *flags)
    return replace(options, model=str(base))


class Job:
    def __init__(self, folder, family, *flags, **shape):
        self.folder, self.base = folder, make_vision_model(folder / "base", family, **shape)
        self.options = options = image_options(self.base, write_prompts(folder), *flags)
        self.trainer = find_trainer(options).for_images(options, Ranks(), load_spec(options))
        self.trainer.prepare(lambda event: None)
        stir(self.trainer.parameters(), 0.02)
        self.prompts = Prompts(options, self.trainer.base)
        self.prober = Prober(self.trainer, prompt_at=self.prompts.at)
        self.processor = whole_processor(self.base)

    def release(self, version):
        folder = self.folder / f"release-{version}"
        probe = self.prober.export(folder, self.prompts.at(0).ids)
        shown = None if probe.position is None else self.prompts.at(probe.position)
        return Policy(folder, version, True, probe, shown)

    def reference(self, policy):
        whole = AutoModelForImageTextToText.from_pretrained(self.base)
        return PeftModel.from_pretrained(whole, policy.folder).eval()

    @torch.no_grad()
    def logprobs(self, model, prompt, response):
        text = self.processor.tokenizer.apply_chat_template(
            prompt.content, tokenize=False, add_generation_prompt=True
        )
        images = [PICTURES[number] for number in prompt.columns["shown"]] or None
        inputs = self.processor(
            text=text, images=images, add_special_tokens=False, return_tensors="pt"
        )
        assert inputs["input_ids"][0].tolist() == prompt.ids
        new = torch.tensor([list(response)]).long()
        text_only = torch.zeros_like(new)
        more = dict.fromkeys(["token_type_ids", "mm_token_type_ids"], text_only)
        for name, values in (more | {"input_ids": new, "attention_mask": text_only + 1}).items():
            if name in inputs:
                inputs[name] = torch.cat([inputs[name], values[:, :-1]], 1)
        logits = model(**as_generated(model, inputs)).logits[0, len(prompt.ids) - 1 :]
        return logits.log_softmax(-1).gather(1, new.T)[:, 0].numpy()

    def stop_ids(self):
        """The reference cannot continue after a token that stands for video or audio."""
        return list(self.processor.tokenizer.added_tokens_decoder)

    def expect_equal(self, policy, groups, tolerance):
        """The engine's and the trainer's log-probs, of groups as they come from the buffer."""
        model, groups = self.reference(policy), list(map(self.prompts.with_images, groups))
        pairs = [(g.position, one.samples[0]) for g in groups for one in g.episodes]
        found = self.trainer.forward([sample for _, sample in pairs])
        for (position, sample), scores in zip(pairs, found, strict=True):
            expected = self.logprobs(model, self.prompts.at(position), sample.ids[sample.loss_mask])
            np.testing.assert_allclose(scores.logprobs, expected, atol=1e-4)
            np.testing.assert_allclose(sample.logprobs[sample.loss_mask], expected, atol=tolerance)
        return groups


async def check_engine(job, tolerance=1e-4, **more):
    prompts, scratch = job.prompts, job.folder / "scratch"
    settings = Settings(job.options, job.base, ModelFacts.read(job.base), 1, True)
    settings = replace(settings, processor=prompts.processor, **more)
    async with open_pool(settings, scratch, [0]) as engine:
        await engine.activate(policy := job.release(0))
        agent = SingleTurn(engine, prompts.chat)

        async def group(position):
            samplings = [Sampling(6, job.stop_ids(), seed=seed) for seed in (1, 2)]
            done = await asyncio.gather(*(agent.run(prompts.at(position), s) for s in samplings))
            return Group(position, [replace(one, reward=1.0) for one in done])

        groups = job.expect_equal(policy, await asyncio.gather(*map(group, range(4))), tolerance)
        by_images = {tuple(prompts.at(g.position).columns["shown"]): g for g in groups}
        job.prober.before_update([by_images[()], by_images[0,]])
        await engine.activate(policy := job.release(1))
        assert policy.probe.position == by_images[0,].position
        # The probe notices an engine that sees another picture.
        with pytest.raises(YetoError, match="other log-probs than the trainer"):
            await engine.activate(replace(policy, probe_prompt=prompts.at(by_images[1,].position)))


if __name__ == "__main__":
    folder, family, use, *flags = sys.argv[1:]
    shape = dict(head_dim=64, intermediate_size=64)  # The engines have no smaller kernels.
    if family.startswith("qwen2"):  # Its heads divide the hidden size.
        rope = dict(rope_type="default", rope_theta=100.0, mrope_section=[4, 6, 6])
        shape = dict(num_attention_heads=1, num_key_value_heads=1, rope_parameters=rope)
    elif family.startswith("qwen"):
        shape["rope_parameters"] = dict(
            rope_type="default", rope_theta=100.0, mrope_section=[12, 10, 10],
            mrope_interleaved=True,
        )  # fmt: skip
    asyncio.run(
        check_engine(
            Job(Path(folder), family, *flags, **shape), 0.005, serves_results=use == "results"
        )
    )
