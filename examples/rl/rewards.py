# SPDX-License-Identifier: Apache-2.0
"""Reward functions for prompts such as {"prompt": "1+4=5\\n2+7=", "answer": 9}.

Use one with `--reward-function examples/rl/rewards.py:score`. All but `wrong_sum` and `brevity`
give the same reward, each in another convention.
"""

import re


def is_sum(response, answer):
    """Whether the first number of the response is the answer."""
    number = re.search(r"\d+", response)
    return number is not None and number[0] == str(answer)


def score(sample):
    return float(is_sum(sample.response, sample.columns["answer"]))


def wrong_sum(sample):
    """The inverse of `score`. The model must get worse with it, which checks a setup."""
    return 1.0 - score(sample)


def brevity(sample):
    """A second reward, to be given a small weight. The other keys are logged as metrics."""
    tokens = len(sample.response_ids)
    return {"score": 1 / max(tokens, 1), "tokens": tokens}


def trl_score(completions, answer, **kwargs):
    texts = [one if isinstance(one, str) else one[-1]["content"] for one in completions]
    return [float(is_sum(text, one)) for text, one in zip(texts, answer, strict=True)]


def verl_score(data_source, solution_str, ground_truth, extra_info=None):
    return float(is_sum(solution_str, ground_truth))


async def miles_score(args, sample, **kwargs):
    return float(is_sum(sample.response, sample.label))


async def miles_group_score(args, samples, **kwargs):
    return [float(is_sum(sample.response, sample.label)) for sample in samples]


def areal_score(prompt, completions, prompt_ids, completion_ids, answer, **kwargs):
    return float(is_sum(completions, answer))
