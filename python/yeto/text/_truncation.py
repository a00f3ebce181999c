# SPDX-License-Identifier: Apache-2.0
"""--overlong turns, which keeps the tokens that LLaMA-Factory's cutoff_len keeps."""

from collections.abc import Sequence


def kept_of_turns(
    answers: Sequence[tuple[int, int]], length: int, limit: int, from_last: bool
) -> list[range]:
    """The tokens that stay of a row of `length` tokens, given [begin, end) of each answer.

    Turns stay while they fit, and the next is shortened. One token after the last answer, such as
    a final EOS token, stays too.
    """
    prompt_begins = [0, *(end for _, end in answers)]
    tail = range(prompt_begins.pop(), length)[:1]
    turns = list(zip(prompt_begins, answers, strict=True))
    kept = [tail]
    budget = limit - len(tail)
    for start, (begin, end) in reversed(turns) if from_last else turns:
        if budget == 0:
            break
        prompt, answer = _share(begin - start, end - begin, budget)
        kept += [range(start, start + prompt), range(begin, begin + answer)]
        budget -= prompt + answer
    return sorted(kept, key=lambda part: part.start)


def kept_of_sides(prompt_length: int, longest: int, limit: int) -> list[range]:
    """The same for a KTO row, or for both sides of a pair: its longer side decides."""
    prompt, answer = _share(prompt_length, longest - prompt_length, limit)
    return [range(prompt), range(prompt_length, prompt_length + answer)]


def new_position(kept: Sequence[range], position: int) -> int:
    return sum(len(range(part.start, min(part.stop, position))) for part in kept)


def _share(prompt: int, answer: int, budget: int) -> tuple[int, int]:
    """A part below half of the budget stays whole. Otherwise both shrink in proportion."""
    if 2 * answer < budget:
        return min(prompt, budget - answer), answer
    if 2 * prompt < budget:
        return prompt, min(answer, budget - prompt)
    kept = int(budget * (answer / (prompt + answer)))
    return budget - kept, kept
