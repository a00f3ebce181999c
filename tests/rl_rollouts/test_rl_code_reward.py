# SPDX-License-Identifier: Apache-2.0
"""The reward `code`. Every program here would be harmless without the sandbox."""

import base64
import json
import pickle
import sys
import zlib
from pathlib import Path

import pytest
from shared.paths import ROOT
from shared.rl.reward_workers import Run
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.errors import YetoError
from yeto.rl.rewards import built_in
from yeto.rl.rewards._code_tests import imported_modules
from yeto.rl.rewards.conventions import Sample
from yeto.rl.samples import Prompt
from yeto.rl.user.user_packages import Target

ADD = "def add(a, b):\n    return a + b\n"
METHOD = "class Solution:\n    def add(self, a: Optional[int], b):\n        return a + b\n"
READS = "a, b = map(int, input().split())\nprint(a + b)\n"
LOOPS = "for _ in range(10**9):\n    pass\n"
ASSERTION = "assert add(1, 2) == 3"
ROW = {"prompt": "Add.", "tests": ASSERTION}
PAIRS = [{"input": "1 0", "output": "1\n"}, {"input": "1 2", "output": "3"}]
HUMAN_EVAL = {
    "test": "def check(candidate):\n    assert candidate(1, 2) == 3",
    "entry_point": "add",
}
CALLS_AS_TEXT = json.dumps({"fn_name": "add", "inputs": ["1\n2"], "outputs": ["3"]})
NO_PAIRS = {"input": [], "output": []}
CALL = {"input": "1\n2", "output": "3", "testtype": "functional"}


def compressed(value):
    return base64.b64encode(zlib.compress(pickle.dumps(value))).decode()


CONTEST = {
    "public_tests": {"input": ["1 0"], "output": ["1"]},
    "private_tests": NO_PAIRS,
    "generated_tests": {"input": ["1 2"], "output": ["3"]},
}
LIVE_CODE_BENCH = {
    "public_test_cases": json.dumps([CALL | {"input": "3\n0"}]),
    "private_test_cases": compressed(json.dumps([CALL])),
    "metadata": json.dumps({"func_name": "add"}),
}


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def reward(response, columns=ROW, prompt="Add."):
    return built_in.load("code")[1]([Sample(prompt, response, columns)], {})["score"]


@pytest.mark.parametrize(
    ("columns", "program"),
    [
        ({"test_list": ["assert add(one, 2) == 3"], "test_setup_code": "one = add(1, 0)"}, ADD),
        (HUMAN_EVAL, ADD),
        ({"input_output": json.dumps({"inputs": [["1 2"]], "outputs": [["3"]]})}, READS),
        ({"input_output": {"fn_name": "add", "inputs": [[1, 2]], "outputs": [[3]]}}, METHOD),
        ({"verification_info": {"language": "python", "test_cases": PAIRS}}, READS),
        ({"reward_model": {"ground_truth": CALLS_AS_TEXT}}, ADD),
        (CONTEST, READS),
        (LIVE_CODE_BENCH, METHOD),
        (HUMAN_EVAL | {"entry_point": "Solution().add"}, METHOD),
        ({"test_code": f"from solution import add\ndef test_add():\n    {ASSERTION}"}, ADD),
    ],
    ids="mbpp human-eval apps apps-call open-r1 verl contests live leetcode kodcode".split(),
)
def test_each_layout_tells_a_right_program_from_a_wrong_one(columns, program):
    assert reward(f"```python\n{program}```", columns) == 1
    assert reward(f"```python\n{program.replace('+', '-')}```", columns) == 0


def test_the_example_tasks_can_be_solved():
    solutions = [
        ADD,
        "def is_palindrome(text): return text == text[::-1]",
        "print(max(map(int, open('/dev/stdin').read().split()))); exit()",
        "def evens(numbers): return [n for n in numbers if n % 2 == 0]",
    ]
    rows = map(json.loads, (ROOT / "examples/rl/code_tasks.jsonl").read_text().splitlines())
    assert [reward(*pair) for pair in zip(solutions, rows, strict=True)] == [1] * 4


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (f"```py\n{ADD}```\nUse:\n```python\nprint(add(1, 2))\n```\nIt prints:\n```\n3\n```", 1),
        (f"```python\n{ADD}```\nNo:\n```python\ndef add(a, b): return 0\n```", 0),
        (f"<answer>```python\nfrom __future__ import annotations\n{ADD}```</answer>", 1),
        ("1. So:\n   ```\n   def add(a, b):\n       return a + b\n   ```", 1),
        (f"{ADD}```\nThat is all.", 1),
        (f"{ADD}if __name__ == '__main__':\n    input()", 1),
        (f"<think>```python\n{ADD}```", 0),
        (f"<think>```python\n{ADD}```</think>I give up.", 0),
        ("import sys; sys.exit(0)", 0),
        ("import os\ndef add(a, b): os._exit(0)", 0),
        (f"{ADD}import os; os.abort()", 0),
        ("\0\ud800", 0),
    ],
)
def test_only_the_final_program_counts_and_it_must_reach_the_end_of_the_tests(response, expected):
    assert reward(response) == expected


def test_an_answer_may_continue_the_function_of_its_prompt():
    prompt = 'import operator\ndef add(a, b):\n    """Adds."""\n'
    assert reward("    return operator.add(a, b)", HUMAN_EVAL, prompt) == 1
    assert reward("def add(a, b): return operator.add(a, b)", HUMAN_EVAL, prompt) == 1


def test_only_fractions_are_compared_with_a_tolerance():
    columns = {"tests": [{"input": "", "output": "0.3 10000000"}]}
    printed = ["0.1 + 0.2, 10**7", "0.3, 10**7 + 1", "0.3, 10**7, 0"]
    assert [reward(f"print({one})", columns) for one in printed] == [1, 0, 0]


@pytest.mark.parametrize(
    ("tests", "message"),
    [
        ([], "has no tests"),
        ("assert (", "not Python"),
        ("def verify():\n    assert add(1, 2) == 3", "no assertion would run"),
        ("def test_add():\n    add(1, 2)", "no assertion would run"),
        ([{"input": "1", "output": "1", "testtype": "functional"}], "metadata.func_name"),
        (compressed(print), "only plain values are read"),
        (compressed("[]")[:-8], "cannot be decompressed"),
        ({"inputs": [], "outputs": []}, "neither assertions nor pairs"),
        ({"inputs": ["1"], "outputs": []}, "1 inputs and 0 outputs"),
        ([{"input": "1"}], "None is neither text"),
        ({"language": "rust", "test_cases": PAIRS}, "only Python"),
    ],
)
def test_a_row_without_usable_tests_is_skipped_and_named(tests, message):
    rows = [ROW | {"prompt": f"Add {n}"} for n in range(30)] + [ROW | {"tests": tests}]
    options = rl_options(write_jsonl(Path("p.jsonl"), rows), "--reward-function=code", "--check")
    prompts = open_prompts(options)
    (line,) = (one for one in prompts.describe() if one.startswith("skipped"))
    assert len(prompts) == 30 and "p.jsonl:31" in line and message in line


@pytest.mark.parametrize("name", ["code:0", "code:-1", "code:5x"])
def test_a_bad_time_limit_is_refused(name):
    with pytest.raises(YetoError, match="number of seconds"):
        built_in.load(name)


@pytest.mark.slow(reason="waits for three time limits")
def test_the_reward_timeout_drops_a_hanging_function_but_no_slow_program():
    code = """
        import signal
        from yeto.rl.rewards.sandbox import run_python
        def f(sample, tests):
            passed = run_python(sample.final_answer, tests=tests, seconds=3).passed
            return signal.pause() if sample.response == "hang" else passed
    """
    run = Run(code, ["code:3", "mine:f"], ["--reward-timeout=2"], ROW)
    right, slow, hanging = run.score(ADD, ADD + LOOPS, "hang")
    assert (right.reward, slow.reward, slow.components["code/timed_out"]) == (2, 0, 1)
    assert hanging.reward is None and "f did not finish within 2 s" in hanging.error


def test_a_package_that_only_the_tests_import_is_missed_at_launch():
    tests = "import os, numpy\nfrom absent_package.part import same\nassert same(f(), 1)"
    modules = imported_modules([Prompt([], "", {"tests": tests}, "tasks.jsonl:3")])
    (missing,) = Target("yeto", sys.executable, test_imports=modules).missing_imports()
    assert (missing.module, missing.place) == ("absent_package", "tasks.jsonl:3")
