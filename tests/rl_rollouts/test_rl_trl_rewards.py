# SPDX-License-Identifier: Apache-2.0
"""The rewards trl:NAME and open-r1:NAME. The expected scores are those of TRL 1.20 and open-r1."""

import pytest
from shared.rl.reward_workers import Run

from yeto.errors import YetoError
from yeto.rl.rewards.built_in import load
from yeto.rl.rewards.conventions import Sample

RIGHT, WRONG = "\\boxed{9}", "\\boxed{8}"
TAGGED = "<think>\nStep 1: add\n</think>\n<answer>\n$\\boxed{9}$\n</answer>"
INLINE = "<think>so $8$</think> <answer>$8$</answer>"
PROGRAM = "<think>\na\n</think>\n<answer>\n```python\nprint(int(input()) * 2)\n```\n</answer>"
TESTS = [{"input": "2", "output": "4"}, {"input": "3", "output": "9"}]
ROW = {"solution": "It is $9$.", "verification_info": {"test_cases": TESTS}}


def scores(name, responses, row=ROW):
    function, call = load(name)
    samples = [Sample("", one, row, response_ids=[0] * len(one)) for one in responses]
    return call(samples, {}) if function.takes_list else [call([one], {}) for one in samples]


@pytest.mark.parametrize(
    "name, responses, expected",
    [
        ("trl:accuracy_reward", [TAGGED, INLINE, "9"], [1, 0, 0]),
        ("trl:reasoning_accuracy_reward", [TAGGED, RIGHT, f"{RIGHT}</think>{WRONG}"], [1, 0, 0]),
        ("trl:think_format_reward", [INLINE, " " + INLINE, INLINE * 2, "<think>"], [1, 0, 0, 0]),
        ("trl:get_soft_overlong_punishment", ["a" * 1024, "a" * 1088, "a" * 1300], [0, -0.25, -1]),
        ("open-r1:accuracy", [TAGGED, INLINE, "9"], [1, 0, 0]),
        ("open-r1:format", [TAGGED, INLINE, TAGGED + "\nmore", TAGGED + "."], [1, 0, 1, 0]),
        ("open-r1:format:line_breaks=0", [TAGGED, INLINE, "<think></think>"], [1, 1, 0]),
        ("open-r1:tag_count", [TAGGED, INLINE, "<think>\n" + TAGGED], [1, 0, 0.75]),
        ("open-r1:reasoning_steps", ["1. a\n2. b", "First,\n- a\n* b\n- c"], [1 / 3, 1]),
        ("open-r1:cosine:cosine_max_len=18", [RIGHT, WRONG, ""], [0.75, -0.25, 0]),
        ("open-r1:repetition_penalty", ["a b c A b c", "a b", ""], [-0.25, 0, 0]),
        ("open-r1:length", [RIGHT, WRONG, RIGHT + " ", WRONG + "    "], [0.5, 0, 0.25, -0.5]),
        ("open-r1:code", [PROGRAM, TAGGED], [0.5, 0]),
        ("open-r1:binary_code", [PROGRAM, PROGRAM.replace("* 2", "** 2")], [0, 1]),
        ("open-r1:code_format", [PROGRAM, TAGGED], [1, 0]),
        ("open-r1:code_format:code_language=(?:cpp|go)", [PROGRAM], [0]),
        (
            "open-r1:soft_overlong_punishment:max_completion_len=4,soft_punish_cache=2",
            ["aa", "aaa", "aaaaa"],
            [0, -0.5, -1],
        ),
    ],
)
def test_scores_are_those_of_the_real_function(name, responses, expected):
    assert scores(name, responses) == pytest.approx(expected)


def test_accuracy_does_not_apply_where_the_solution_cannot_be_read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = ["open-r1:accuracy", "open-r1:cosine", "open-r1:length"]
    run = Run(names=names, row={"prompt": "2+7=", "solution": "nine"})
    short, long = run.score("$8$", "it is $8$")
    assert (short.components, long.reward) == ({"cosine": 1, "length": 0.5}, 0.5)
    with pytest.raises(YetoError, match="needs the column `solution`"):
        Run(names=names).check()


@pytest.mark.parametrize(
    "name, error",
    [
        ("open-r1:formt", "no reward open-r1:formt"),
        ("open-r1:accuracy:cosine_max_len=5", "no setting `cosine_max_len`"),
        ("open-r1:cosine:cosine_max_len=0", "cannot be `0`"),
        ("open-r1:repetition_penalty:repetition_max_penalty=1", "cannot be `1`"),
        ("open-r1:code_format:code_language=(", "code_language cannot be"),
    ],
)
def test_an_unknown_reward_or_setting_is_refused(name, error):
    with pytest.raises(YetoError, match=error):
        load(name)
