# SPDX-License-Identifier: Apache-2.0
"""What launch says about the data's own references and tests."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.errors import YetoError
from yeto.learner.log import log
from yeto.rl.rewards import _references, built_in, check_rewards
from yeto.rl.rewards.conventions import Sample

ADD = "def add(a, b): return a + b"
WRONG = ADD.replace("+", "-")
TESTS = {"tests": "assert add(1, 2) == 3"}


@pytest.fixture
def warnings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for limit in ("_SECONDS", "_ROW_SECONDS_MAX"):  # The machine may be busy.
        monkeypatch.setattr(_references, limit, 600)
    monkeypatch.setattr(log, "warning", (found := []).append)
    return found


def prompts_of(reward, rows, *flags, **changes):
    rows = [{"prompt": f"Task {number}: add", **row} for number, row in enumerate(rows)]
    path = write_jsonl(Path("p.jsonl"), rows)
    options = replace(rl_options(path, f"--reward-function={reward}", "--check", *flags), **changes)
    return options, open_prompts(options)


def launch(*arguments, **changes):
    return check_rewards(*prompts_of(*arguments, **changes), score_references=True)[-1]


@pytest.mark.parametrize(
    ("columns", "right"),
    [
        ({"answer": ["11"]}, [11]),
        ({"answer": '["$11$", "12"]'}, [11, 12]),
        ({"solution": ["So $x = 12$ is too much."], "final_answer": ["11"]}, [11]),
    ],
)
def test_math_accepts_each_answer_of_a_list(columns, right):
    reward = built_in.load("math")[1]
    assert [n for n in (11, 12) if reward([Sample("", f"\\boxed{{{n}}}", columns)], {})] == right


def test_launch_names_math_references_that_cannot_be_read(warnings):
    rows = [{"answer": one} for one in ("Half.\n#### 1/2", ["$x^2$"], [1, 2])]
    options, prompts = prompts_of("math", rows)
    assert "p.jsonl:3: the reference `[1, 2]` is no number" in "\n".join(prompts.describe())
    line = check_rewards(options, prompts, score_references=True)[-1]
    assert line == "references: 2 of 2 sampled score 1 with math"


def test_a_reference_that_is_read_as_another_number_fails_the_check(warnings):
    rows = [{"solution": one} for one in ("1e-05", "2e-06", "7")]
    with pytest.raises(YetoError, match="does not give 1 to a right answer in 2 of 3"):
        launch("trl:accuracy_reward", rows)


def test_tests_that_an_empty_program_passes_are_refused(warnings):
    rows = [{"tests": [{"input": "1", "output": ""}], "code": "input()"}] * 2
    with pytest.raises(YetoError, match="gives 1 to a wrong answer in 2 of 2"):
        launch("code", rows)


def test_solutions_in_other_languages_are_not_held_against_the_reward(warnings):
    line = launch("code", [TESTS | {"solution": "int main() { return 0; }"}])
    assert line == "references: the sampled rows have none to score with code"


def test_launch_names_rows_none_of_whose_solutions_pass(warnings):
    rows = [
        {"solutions": json.dumps([WRONG, ADD])},
        {"solutions": {"language": [2, 3], "solution": ["int main() {}", ADD]}},
        {"canonical_solution": WRONG},
        {},
    ]
    line = launch("code", [TESTS | row for row in rows])
    assert line == "references: 2 of 3 sampled score 1 with code"
    (warning,) = warnings
    assert "1 of 3" in warning and "p.jsonl:3;" in warning


@pytest.mark.parametrize("reward", ["open-r1:accuracy", "trl:reasoning_accuracy_reward"])
def test_launch_names_solutions_that_another_trainers_accuracy_cannot_read(warnings, reward):
    rows = [
        {"solution": one} for one in (r"So it is $\boxed{\frac{1}{2}}$.", "12", "Unknown.", None)
    ]
    assert launch(reward, rows) == f"references: 2 of 3 sampled score 1 with {reward}"
    assert "p.jsonl:3;" in warnings[-1]


def test_launch_scores_solutions_with_the_code_reward_of_open_r1(warnings):
    tests = {"verification_info": {"test_cases": [{"input": "2", "output": "4"}]}}
    rows = [tests | {"solutions": [f"print({n} * int(input()))"]} for n in (2, 3)]
    assert launch("open-r1:code", rows) == "references: 1 of 2 sampled score 1 with open-r1:code"


def test_launch_names_the_row_at_which_it_ran_out_of_time(warnings, monkeypatch):
    trials = [_references._Trial(["1"]), TimeoutError]
    monkeypatch.setattr(_references, "_trial", Mock(side_effect=trials))
    line = launch("math", [{"answer": "1"}, {"answer": "1"}])
    assert line.startswith("references: 1 more not scored: ") and "took more than 600 s" in line


def test_a_reward_that_fails_most_references_is_refused(warnings):
    Path("s.json").write_text('{"type": "object"}')
    rows = [{"answer": one} for one in ("{}", "1", "2")]
    with pytest.raises(YetoError, match="right answer in 2 of 3 sampled") as raised:
        launch("json-schema:s.json", rows)
    assert "p.jsonl:2" in raised.value.where and "--allow-bad-references" in raised.value.hint
    for flag in ("--allow-bad-references", "--accept-inputs"):
        assert launch("json-schema:s.json", rows, flag).startswith("references: 1 of 3")


def test_a_pattern_may_ask_for_a_format_that_no_reference_has(warnings):
    assert launch("regex:<answer>", [{"answer": "9"}]).startswith("references: 0 of 1")
    assert "p.jsonl:1;" in warnings[0]


def test_a_bare_answer_need_not_have_the_format_that_a_second_reward_asks_for(warnings):
    launch("math", [{"answer": "9"}], "--reward-function=regex:<answer>")
    assert not warnings


def test_a_machine_without_a_sandbox_says_that_references_were_not_scored(warnings):
    without_sandbox = "from yeto.rl.rewards.isolation import process\n"
    without_sandbox += "def start(*_, **__): raise process.unavailable('it needs Linux')\n"
    Path("laptop.py").write_text(f"{without_sandbox}process.start = start\nf = lambda sample: 0")
    launch("code", [TESTS | {"code": WRONG}], "--reward-function=laptop:f", rollout_remote=True)
    (warning,) = warnings
    assert "references were not scored" in warning and "it needs Linux" in warning


def test_rows_whose_tests_a_program_can_cheat_are_skipped_or_refused(warnings):
    tests = [
        "assert f('open the mock') == os_name",
        "from unittest import mock\nwith mock.patch('time.time'): assert f() == 1",
        "assert add(Point(1), Point(2)) == Point(3)",
        "assert set(f()) == set([1])",
        "from solution import f\ndef f(): return len([])\nassert f() == 0",
    ]
    rows = [{"prompt": "Write f.", "tests": one} for one in tests]
    with pytest.raises(YetoError, match="cannot score 3 of 5") as raised:
        launch("code", rows)
    assert all(f"p.jsonl:{n}: a wrong program could" in raised.value.where for n in (2, 3, 5))
    assert "--max-dropped 60" in raised.value.hint
    assert len(prompts_of("code", rows, "--max-dropped=60")[1]) == 2
    for flag in ("--allow-bad-references", "--accept-inputs"):
        assert len(prompts_of("code", rows, flag)[1]) == 5


def test_a_row_that_cannot_be_scored_does_not_end_the_check(warnings):
    rows = [{"tests": f"import absent_package\nassert add({n}, 0) == {n}"} for n in range(3)]
    rows = [row | {"code": ADD} for row in rows] + [TESTS | {"code": WRONG}]
    line = launch("code", rows, "--allow-bad-references")
    assert "3 more not scored" in line and "absent_package" in line
    assert "p.jsonl:4;" in warnings[-1]


CALLS = {"tests": {"fn_name": "add", "inputs": [[1, 2]], "outputs": [3]}}
STARTER = "def add(a, b):\n    "


@pytest.mark.parametrize("tests", [CALLS, TESTS])
def test_a_prompt_that_lacks_the_name_of_the_tested_function_is_skipped(warnings, tests):
    rows = [
        {"prompt": "Sum.", "starter_code": STARTER},
        {"prompt": "Sum."},
        {"prompt": "Write add."},
    ]
    prompts = prompts_of("code", [tests | row for row in rows])[1]
    assert len(prompts) == 2 and "p.jsonl:2: the prompt does not name" in str(prompts.describe())


@pytest.mark.parametrize(
    ("columns", "shown"),
    [
        ({"test_list": ["assert set(add([1], [2])) == {3}", "assert add(2, 2) == 4"]}, "add([1]"),
        (
            TESTS | {"test_info": [{"function_name": "add", "function_declaration": ADD[:14]}]},
            "def add",
        ),
    ],
)
def test_the_prompts_of_mbpp_and_kodcode_get_the_tested_function(warnings, columns, shown):
    rows = [columns | {"prompt": "Sum a set."}]
    content = prompts_of("code", rows)[1].at(0).content
    assert shown in str(content) and "2, 2" not in str(content)
    assert shown not in str(prompts_of("code", rows, "--accept-inputs")[1].at(0).content)


@pytest.mark.parametrize(
    ("prompt", "flags", "count"),
    [
        ("Sum.", ["--reward-function=code"], 1),
        ([{"role": "user", "content": "Sum."}], ["--reward-function=code:2"], 1),
        ("Finish\ndef add(a, b):", ["--reward-function=code"], 1),
        ("Sum.", ["--reward-function=math"], 0),
    ],
)
def test_the_policy_sees_the_starter_code_once(tmp_path, prompt, flags, count):
    path = write_jsonl(tmp_path / "p.jsonl", [CALLS | {"prompt": prompt, "starter_code": STARTER}])
    prompts = open_prompts(rl_options(path, *flags))
    assert prompts.chat.decode(prompts.at(0).ids).count("def add(a, b):") == count
