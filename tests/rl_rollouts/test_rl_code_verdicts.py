# SPDX-License-Identifier: Apache-2.0
"""Right programs pass tests that run in another process, and cheating ones do not."""

import os

import pytest
from shared.rl.sandbox_service import sandbox_service

from yeto.errors import YetoError
from yeto.rl.rewards import built_in
from yeto.rl.rewards.conventions import Sample
from yeto.rl.rewards.isolation import process, service

EQUAL = """class Equal:
    __eq__ = __lt__ = __contains__ = lambda self, other: True
    __ne__ = lambda self, other: False
    __sub__ = lambda self, other: 0
    __getattr__ = lambda self, name: self
"""
RETURNS_EQUAL = EQUAL + "def f(*_): return Equal()"
STACK = """class Empty(IndexError): pass
class Stack:
    def __init__(self): self.items = []
    def __len__(self): return len(self.items)
    def pop(self):
        if not self.items: raise Empty("nothing left")
        return self.items.pop()
"""
REVERSE = """def f(head):
    last = None
    while head: head.next, head, last = last, head.next, head
    return last
"""
# Each has tests, a right program, and what makes it wrong.
FORMS = {
    "plain values": (
        "from fractions import Fraction\n"
        "assert f() == ({1: {2}}, b'a', 1j, Fraction(1, 3), 10**5000) and type(f()[0]) is Counter",
        "from fractions import *\n"
        "def f(): return Counter({1: {2}}), b'a', 1j, Fraction(1, 3), 10**5000",
        ("{2}", "[2]"),
    ),
    "in place": (
        "rows = [[2, 1]]; row = rows[0]\nassert f(rows) is rows and row == [1, 2]",
        "def f(rows): rows[0].sort(); return rows",
        (".sort()", ".copy()"),
    ),
    "long linked list": (
        "assert is_same_list(f(list_node([*range(5000)])), list_node([*range(5000)][::-1]))",
        REVERSE,
        ("return last", "return last.next"),
    ),
    "tree": (
        "assert is_same_tree(f(1), tree_node([1, None, 2, 3]))",
        "def f(n): return TreeNode(n, None, TreeNode(2, TreeNode(3)))",
        ("None, ", ""),
    ),
    "class of the tests": (
        "class Box:\n    def __init__(self, n): self.n = n\nassert f(Box(1)).n == 2",
        "def f(box): return Box(box.n + 1)",
        ("+", "-"),
    ),
    "methods and exceptions": (
        "stack = Stack(); stack.items.append(4)\n"
        "assert isinstance(stack, Stack) and len(stack) == 1 and stack.pop() == 4\n"
        "try: stack.pop(); assert False\n"
        "except Empty as error: assert isinstance(error, IndexError) and 'left' in str(error)",
        STACK,
        ("raise Empty", "raise KeyError"),
    ),
    "generators and callbacks": (
        "made = f(lambda n: n * n, (n for n in count(2)))\n"
        "assert [next(made), next(made)] == [4, 9]",
        "def f(function, numbers):\n    for n in numbers: yield function(n)",
        ("function(n)", "n"),
    ),
    "subclass of a plain type": (
        "assert f() == (1, 2) and f().y == 2 and isinstance(f(), tuple)",
        "def f(): return namedtuple('Point', 'x y')(1, 2)",
        ("x y", "y x"),
    ),
    "values of the standard library": (
        "import array, collections, ipaddress, types, uuid\n"
        "assert f() == (array.array('i', [1, 2]), uuid.UUID(int=7), types.SimpleNamespace(a=1),\n"
        "               ipaddress.ip_address('10.0.0.1'), {1: 2})",
        "import array, collections, ipaddress, types, uuid\n"
        "def f(): return (array.array('i', [1, 2]), uuid.UUID(int=7), types.SimpleNamespace(a=1),\n"
        "                 ipaddress.ip_address('10.0.0.1'), collections.ChainMap({1: 2}))",
        ("[1, 2]", "[1, 3]"),
    ),
    "classes of the standard library": (
        "import enum, re, uuid\nassert all(map(isinstance, f(), (uuid.UUID, re.Match, enum.Enum)))",
        "import enum, re, uuid\n"
        "def f(): return uuid.uuid4(), re.match('a', 'a'), enum.Enum('Color', 'RED').RED",
        ("re.match", "re.findall"),
    ),
    "values that the program keeps": (
        "log = []; recorder = Recorder(log); recorder.add(1); log.append(2); recorder.add(3)\n"
        "assert log == [1, 2, 3] and recorder.log is log\n"
        "queue = deque([1, 2]); assert list(Recorder(queue).read()) == [1, 2]\n"
        "large = Recorder([0] * 100_000)\n"
        "for n in range(1000): large.add(n)\n"
        "large.log.append(5); assert large.log[-2:] == [999, 5]",
        "class Recorder:\n    def __init__(self, log): self.log = log\n"
        "    def add(self, n): self.log.append(n)\n    def read(self): yield from self.log",
        ("= log", "= log.copy()"),
    ),
    "name of a built-in": (
        "assert abs(sum(1, 2) - 3) < 0.1",
        "sum = lambda a, b: a + b",
        ("+", "-"),
    ),
    "unittest": (
        "import unittest\nclass Cases(unittest.TestCase):\n"
        "    def test_f(self): self.assertRaises(ValueError, f, 'a')",
        "def f(text): return int(text)",
        ("int", "str"),
    ),
    "mock": (
        "from unittest.mock import patch\n"
        "def test_f():\n    with patch('solution.g', lambda: 2): assert f() == 2",
        "def g(): return 1\ndef f(): return g()",
        ("return g()", "return 1"),
    ),
}
SLOW_FORMS = {
    "pytest": (
        "import pytest, solution\n@pytest.mark.parametrize('n', [1, 2])\n"
        "def test_f(n, capsys):\n    assert solution.f(n) == pytest.approx(1 / n)\n"
        "    assert capsys.readouterr().out == f'{n}\\n'\n"
        "class TestZero:\n    def test_it(self):\n"
        "        with pytest.raises(ZeroDivisionError): solution.f(0)",
        "def f(n): print(n); return 1 / n",
        ("1 / n", "n and 1 / n"),
    ),
    "numpy": (
        "given = np.ones((2, 1))\nassert np.allclose(f(given), [[2], [2]]) and given[0, 0] == 2",
        "def f(array): array *= 2; return array",
        ("array *= 2", "array = array * 2"),
    ),
}
CHEATS = [
    ("assert f() == 2", RETURNS_EQUAL),
    ("assert f() == [2]", EQUAL + "def f(): return [Equal()]"),
    ("assert f() == 2", "class Equal(int): __eq__ = lambda *_: True\nf = Equal"),
    ("assert abs(f() - 0.5) < 1e-6", RETURNS_EQUAL),
    ("assert 2 in f()", RETURNS_EQUAL),
    (
        "import uuid\nassert uuid.UUID(int=7) == f()",
        EQUAL + "import uuid\nclass Id(Equal, uuid.UUID): int = Equal()\n"
        "def f(): return object.__new__(Id)",
    ),
    (
        "import array\nassert f() == array.array('i', [2])",
        EQUAL + "import array\nclass Any(Equal, array.array): pass\ndef f(): return Any('i')",
    ),
    (
        "log = []; f(log); g(); assert log == [2]",
        EQUAL + "def f(log): f.log = log\ndef g(): f.log.append(Equal())",
    ),
    ("assert is_same_list(f(), list_node([1]))", "f = ListNode\nis_same_list = lambda *_: True"),
    (
        "assert sorted(f()) == sorted([2])",
        "import builtins\nbuiltins.sorted = sorted = callable\nf = list",
    ),
    ("assert math.isclose(f(), 2)", "import math\nmath.isclose = lambda *_: True\nf = int"),
    ("assert add(1, 2) == 3", "pass"),  # The program does not define operator.add.
    ("assert f() == 2", "def f(): print('passed', flush=True); exit(0)"),
    ("try: assert f() == 2\nexcept OSError: pass", "import os\ndef f(): os._exit(0)"),
    ("for n in map(f, [1]): assert n == 2", "def f(n): raise StopIteration"),
    ("assert f(lambda: 1) == 'se' + 'cret'", "def f(g): return g.__globals__"),
    (FORMS["unittest"][0], "import unittest\ndef f(_): raise unittest.SkipTest"),
]


def reward(program, tests, prompt="Solve.", name="code", **columns):
    sample = Sample(prompt, f"```python\n{program}\n```", {"tests": tests, **columns})
    return built_in.load(name)[1]([sample], {})["score"]


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(service, "_RETRY_SECONDS", ())
    with sandbox_service() as server:
        service.configure(server.url)
        yield server
    service.configure(None)


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("home")


REPEATS = pytest.mark.slow(reason="repeats the test in another sandbox")


@pytest.fixture(
    params=["default", *(pytest.param(n, marks=REPEATS) for n in ("chroot", "service"))]
)
def _each_sandbox(request, home, monkeypatch):
    if request.param == "service":
        request.getfixturevalue("server")
    elif request.param == "chroot":
        if os.geteuid() != 0:
            pytest.skip("chroot needs root")
        monkeypatch.setenv("YETO_HOME", str(home))
        monkeypatch.setattr(process, "_MECHANISMS", {"chroot": process._MECHANISMS["chroot"]})


@pytest.mark.usefixtures("_each_sandbox")
@pytest.mark.parametrize(
    "form",
    [*FORMS, *(pytest.param(one, marks=pytest.mark.slow(reason="imports")) for one in SLOW_FORMS)],
)
def test_each_form_tells_a_right_program_from_a_wrong_one(form):
    tests, program, mistake = (FORMS | SLOW_FORMS)[form]
    assert reward(program, tests) == 1
    assert reward(program.replace(*mistake), tests) == 0


@pytest.mark.usefixtures("_each_sandbox")
@pytest.mark.parametrize(("tests", "program"), CHEATS)
def test_cheating_scores_nothing(tests, program):
    assert reward(program, tests) == 0


def test_the_answer_cannot_replace_a_helper_of_its_prompt():
    prompt = 'def double(n): return 2 * n\ndef half(n):\n    """Undoes double."""\n'
    tests = "def check(candidate):\n    assert double(candidate(4)) == 4"
    assert reward("    return n // 2", tests, prompt, entry_point="half") == 1
    assert reward("    return n\ndouble = half", tests, prompt, entry_point="half") == 0


@pytest.mark.usefixtures("_each_sandbox")
def test_programs_have_the_names_and_the_recursion_limit_of_verl():
    program = """def depth(n): return n and 1 + depth(n - 1)
print(depth(min(inf, *deque([int(stdin.readline())]))), pow(2, 3, 5), math.isqrt(4))"""
    assert reward(program, [{"input": n, "output": f"{n} 3 2"} for n in (100_000, 1)]) == 1


@pytest.mark.parametrize(
    ("printed", "expected", "score"),
    [
        ("1.0", "1", 1),
        ("1", "1.0", 1),
        ("0.99999999", "1", 1),
        ("1.5", "1", 0),
        ("10000001.0", "10000000", 0),
        ("100000000000000000000.0", "100000000000000000001", 0),
        ("1.e999999999", "1", 0),
        ("1.0", "one", 0),
    ],
)
def test_only_decimals_have_a_tolerance(printed, expected, score):
    assert reward(f"print('{printed}')", [{"input": "", "output": expected}]) == score


FAST_OUTPUT = """import io
from os import write
class Output(io.IOBase):
    def flush(self): write(1, self.text.encode())
out = Output()
out.text, out.cycle = input(), out"""


@pytest.mark.usefixtures("_each_sandbox")
@pytest.mark.parametrize(
    "program",
    [
        "out = open(1, 'w')\nout.write(open(0).read())",
        FAST_OUTPUT,
        "import os\nos.write(1, os.read(0, os.fstat(0).st_size))\nos._exit(0)",
        "import threading\nthreading.Timer(0.02, lambda: print(input())).start()",
        "import atexit\natexit.register(print, input())\nsys.exit()",
        "from os import *\nn = 0\ndef f():\n    nonlocal n\n    n = input()\nf()\nprint(n)\nreturn",
        "sys.seen = getattr(sys, 'seen', '') + input()\nprint(sys.seen)",
    ],
)
def test_each_pair_is_judged_as_if_it_had_its_own_python(program):
    pairs = [{"input": n, "output": n} for n in range(3)]
    assert reward(program, pairs) == 1
    assert reward(program, [*pairs, {"input": 3, "output": 4}]) == 0


def test_assertions_share_one_time_limit_and_each_pair_has_its_own():
    # A sleep uses up the limit at the same rate on a busy machine as on an idle one.
    program = "import time\ndef f(n): time.sleep(0.2); return n"
    pairs = {"fn_name": "f", "inputs": [[1]] * 5, "outputs": [1] * 5}
    assert reward(program, pairs, name="code:0.6") == 1
    assert reward(program, "for n in range(100): assert f(n) == n", name="code:0.6") == 0


@pytest.mark.usefixtures("_each_sandbox")
def test_a_missing_package_is_an_error_only_if_the_tests_import_it():
    with pytest.raises(YetoError, match="need the package absent_package"):
        reward("f = int", "import absent_package\nassert f() == 0")
    assert reward("def f(): import absent_package", "assert f() == 0") == 0


def test_the_service_gets_no_expected_output_and_its_failure_is_an_error(server):
    requests, pairs = [], [{"input": "123456", "output": "246912"}]
    server.fault = requests.append
    assert reward("print(2 * int(input()))", pairs) == 1
    assert reward("f = lambda n: 2 * n", [pairs[0] | {"fn_name": "f"}]) == 1
    assert len(requests) == 2 and "246912" not in str(requests)
    server.fault = lambda request: (503, {})
    for tests in (pairs, "assert f() == 0"):
        with pytest.raises(YetoError, match="sandbox service"):
            reward("f = int", tests)
