# SPDX-License-Identifier: Apache-2.0
"""Reward functions in real worker processes: conventions, built-ins, faults and limits."""

import asyncio
import json
import os
import select
import signal
import subprocess
import sys
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from shared.combinations import variant
from shared.paths import ROOT
from shared.rl.reward_workers import SUM, Run
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.errors import YetoError
from yeto.rl.rewards import _check_filter_metric, check_rewards, open_rewards, replay
from yeto.rl.rewards.reasoning import final_answer, with_tags
from yeto.rl.samples import Group

EXAMPLE = ROOT / "examples/rl/rewards.py"
ASK = [{"role": "user", "content": "2+7?"}]


@pytest.fixture(autouse=True)
def _launch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_the_examples_agree_in_every_convention():
    kinds = ["", "trl_", "verl_", "miles_", "miles_group_", "areal_"]
    names = [f"{kind}score" for kind in kinds] + ["wrong_sum", "brevity"]
    run = Run(names=[f"{EXAMPLE}:{name}" for name in names])
    right, wrong = run.score(" 9\n1", "19")
    assert [right.components[name] for name in names[:7]] == [1] * 6 + [0]
    assert [wrong.components[name] for name in names[:7]] == [0] * 6 + [1]
    assert wrong.components["brevity/tokens"] == 3
    found = [line.rpartition("(")[2].partition(")")[0] for line in run.check()]
    assert found == ["Yeto", "TRL", "verl", "Miles", "Miles", "AReaL", "Yeto", "Yeto"]


def test_each_convention_gets_the_arguments_of_its_framework():
    code = """
        from miles.utils.types import Sample
        ASK = [{"role": "user", "content": "2+7?"}]

        async def trl(prompts, completions, completion_ids, trainer_state, log_metric, **kwargs):
            assert prompts == [ASK] * 2 and kwargs["data_source"] == ["sums"] * 2
            assert completions == [[{"role": "assistant", "content": text}] for text in ("9", "10")]
            assert [len(ids) for ids in completion_ids] == [2, 3]
            assert (trainer_state.global_step, trainer_state.max_steps) == (3, 9)
            kwargs["log_extra"]("seen", [1, 2])
            log_metric("logged", 0.5)
            return [1, 1]

        def verl(*, data_source, solution_str, ground_truth, extra_info):
            assert (data_source, ground_truth, extra_info["index"]) == ("sums", "9", 4)
            return {"score": 1, "acc": solution_str == "9", "pred": "not a number"}

        def batch(data_sources, solution_strs, ground_truths, extra_infos):
            return [float(truth == "9") for truth in ground_truths]

        async def miles(args, sample: Sample, **kwargs):
            assert isinstance(sample, Sample) and sample.status == Sample.Status.COMPLETED
            assert sample.prompt == "<|im_start|>user\\n2+7?<|im_end|>\\n<|im_start|>assistant\\n"
            assert (sample.label, sample.metadata, args.n_samples_per_prompt) == ("9", {"k": 1}, 8)
            assert sample.response_length == len(sample.response) + 1 < len(sample.tokens)
            return 1

        class Scaled:
            def __call__(self, sample, data_source):
                return len(data_source) / 4
        own = Scaled()
    """
    row = {"prompt": ASK, "data_source": "sums", "reward_model": {"ground_truth": "9"}}
    row |= {"extra_info": {"index": 4}, "metadata": {"k": 1}}
    names = ["mine:trl", "mine.py:verl", "mine:batch", "mine.miles", "mine:own"]
    first, second = Run(code, names, row=row).score("9", "10")
    assert (first.error, first.reward, second.reward) == ("", 5, 5)
    assert (first.components["verl/acc"], second.components["verl/acc"]) == (1, 0)
    assert first.components["trl/logged"] == 0.5 and "verl/pred" not in first.components


def test_the_real_miles_is_used_where_it_can_be_imported():
    Path("miles/utils").mkdir(parents=True)
    Path("miles/utils/types.py").write_text(
        "import types\nclass Sample(types.SimpleNamespace):\n"
        "    Status, real = types.SimpleNamespace(COMPLETED=1), 7"
    )
    assert Run("import miles.utils.types\ndef f(args, sample): return sample.real").rewards("") == [
        7
    ]


def test_weights_none_and_an_episodes_own_reward_add_up():
    code = """
        def f(completions, **kwargs): return [2 if "f" in text else None for text in completions]
        def g(completions, **kwargs): return [4 if "g" in text else None for text in completions]
    """
    run = Run(code, ["mine:f", "mine:g"], ["--reward-weights", "1,-0.25"])
    failed = run.episode("f", error="the agent raised", finish="error")
    own = [run.episode(text, reward=0.5) for text in ("f", "x")]
    scored = run.score("fg", "g", "x", failed, *own)
    assert [episode.reward for episode in scored] == [1, -1, None, None, 2.5, 0.5]
    assert scored[1].components == {"g": 4} and "no reward function applies" in scored[2].error
    assert scored[3] == failed and scored[4].components == {"environment": 0.5, "f": 2}
    alone = Run(names=(), flags=["--rl-env", "games:Game"])
    assert alone.rewards(own[0], "x", replace(own[0], reward=float("nan"))) == [0.5, None, None]


FAULTS = """
    import asyncio, os, signal, sys, time

    def act(text):
        print("noise", '{"scores": []}')
        if text == "raise": raise KeyError("gone")
        if text == "exit": sys.exit(0)
        if text == "quit": os._exit(3)
        if text == "kill": os.kill(os.getpid(), signal.SIGKILL)
        if text == "hang": time.sleep(600)  # The time limit must end it.
        if text == "memory": return len(bytearray(1 << 30))
        if text == "fork" and os.fork() == 0: return 0
        if text == "daemon":
            os._exit(4) if os.fork() else time.sleep(600)  # A child that outlives the worker.
        bad = {"nan": float("nan"), "inf": float("inf"), "text": "1", "list": [1, 1], "dict": {}}
        return bad.get(text, 1)

    def plain(sample): return None if sample.response == "none" else act(sample.response)
    def listed(completions, **kwargs): return [act(text) for text in completions]
    async def awaited(args, sample):
        await asyncio.sleep(0)  # It must really be run in an event loop.
        return act(sample.response)
"""
ERRORS = {
    "raise": "failed: KeyError: 'gone' (mine.py:6)",
    "exit": "SystemExit",
    "quit": "exit code 3",
    "kill": "signal 9",
    "daemon": "exit code 4",
    "memory": "--reward-memory-limit is 300 MiB",
    "nan": "returned nan",
    "inf": "returned inf",
    "text": "returned '1'",
    "list": "returned [1, 1]",
    "dict": "without `score`",
}


@pytest.mark.parametrize("name", ["plain", "listed", "awaited"])
def test_a_faulty_call_gives_no_reward_and_spares_its_neighbours(name, capfd):
    run = Run(FAULTS, [f"mine:{name}"], ["--reward-memory-limit", "300MiB", "--reward-workers", 1])
    mixed, after = run.groups(["ok", "fork", *ERRORS, "ok"], ["ok", "fork", "ok"])
    assert [episode.reward for episode in mixed] == [1, 1, *[None] * len(ERRORS), 1]
    for episode, error in zip(mixed[2:], ERRORS.values(), strict=False):
        assert episode.error.startswith(f"p.jsonl:1: {name} ") and error in episode.error
    assert [episode.reward for episode in after] == [1, 1, 1]
    out, err = capfd.readouterr()
    assert "noise" in err and "noise" not in out


@pytest.mark.parametrize(
    "name",
    [
        "plain",
        *(
            pytest.param(n, marks=pytest.mark.slow(reason="waits twice"))
            for n in ("listed", "awaited")
        ),
    ],
)
def test_a_hang_ends_at_the_time_limit(name):
    scored = Run(FAULTS, [f"mine:{name}"], ["--reward-timeout", 2]).score("ok", "hang", "ok")
    assert [episode.reward for episode in scored] == [1, None, 1]
    assert "did not finish within 2 s" in scored[1].error


def test_none_outside_of_trl_and_a_short_list_are_failures():
    assert Run(FAULTS, ["mine:plain", "regex:."]).rewards("none") == [None]
    scored = Run("def f(completions, **kwargs): return [1.0]").score("a", "b")
    assert all(one.reward is None and "a list of 2 rewards" in one.error for one in scored)


def test_the_rest_of_a_group_is_still_compared_together():
    code = "def f(args, samples): return [len(samples) / int(s.response) for s in samples]"
    assert Run(code).rewards("1", "0", "2") == [2, None, 1]


def test_workers_get_only_allowed_variables_and_errors_hide_their_values(monkeypatch):
    for name in ("HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "YETO_RUN_TOKEN", "JUDGE_KEY"):
        monkeypatch.setenv(name, "made-up-value")
    code = """
        import os
        def f(sample):
            raise ValueError({k: v for k, v in os.environ.items() if v == "made-up-value"})
    """
    (episode,) = Run(code, flags=["--reward-env", "JUDGE_KEY"]).score("a")
    assert "ValueError: {'JUDGE_KEY': '***'} " in episode.error


def test_slow_calls_run_side_by_side():
    code = """
        import asyncio
        barrier = asyncio.Barrier(3)
        async def together(sample): return await barrier.wait()
        def piped(sample):  # Opening a named pipe blocks until its other end is opened.
            with open("pipe", sample.response): return 1
    """
    assert sorted(Run(code, ["mine:together"]).rewards("a", "b", "c")) == [0, 1, 2]
    os.mkfifo("pipe")
    assert Run(code, ["mine:piped"]).rewards("r", "w") == [1, 1]


def test_a_busy_worker_and_its_children_die_with_their_parent():
    code = """
        import os, re
        def f(sample):
            if os.fork():
                print("busy", flush=True)
            re.match("(a+)+$", "a" * 99 + "b")
    """
    Run(code)
    parent = """if True:
        import asyncio, sys
        from yeto.learner.options import parse
        from yeto.rl.rewards.conventions import Sample
        from yeto.rl.rewards.pool import Pool
        asyncio.run(Pool(parse(sys.argv[1:]), None).call(0, [Sample("", "", {})]))
    """
    flags = (
        "--training-mode rl --model m --data d --out-dir o --reward-function mine:f --rl-rounds 1"
    )
    command = [sys.executable, "-c", parent, *flags.split()]
    with subprocess.Popen(command, stderr=subprocess.PIPE, bufsize=0) as process:
        assert b"busy\n" in iter(process.stderr.readline, b"")
        process.send_signal(signal.SIGKILL)
        # The pipe ends once every process that inherited it is gone.
        assert select.select([process.stderr], [], [], 60)[0] and process.stderr.read() == b""


@pytest.mark.parametrize(
    ("code", "name", "message"),
    [
        ("", "absent:f", "launch from the directory"),
        variant("", "score", "MODULE:NAME"),
        variant("import absent", "mine:f", "install absent"),
        ("def f(:", "mine:f", "SyntaxError"),
        variant("import os; os._exit(5)", "mine:f", "exit code 5"),
        variant("def g(sample): ...", "mine:f", "it defines: g"),
        variant("f = 3", "mine:f", "is not a function"),
        ("def f(text, truth): ...", "mine:f", "fit no convention"),
        ("def f(completions, solution): ...", "mine:f", "the column `solution`"),
        variant("def f(completions, **row): row['solution']", "mine:f", "the column `solution`"),
        variant("def f(sample): sample.columns['level']", "mine:f", "the column `level`"),
        variant("def f(args, sample): sample.label", "mine:f", "--data-columns output=COLUMN"),
        variant(
            "def f(data_source, solution_str): data_source", "mine:f", "the column `data_source`"
        ),
        variant("def f(solution_str, method): ...", "mine:f", "which verl does not pass"),
        ("", "regex:(", "is not valid"),
        ("", "http://me:hunter2@127.0.0.1:1/", "http://127.0.0.1:1 holds a password"),
        ("", "http://127.0.0.1:1/?api_key=hunter2", "holds a password or key"),
        ("", "http://127.0.0.1:1/${KEY}", "--reward-env KEY"),
    ],
)
def test_a_reward_that_cannot_work_is_refused_before_launch(code, name, message):
    with pytest.raises(YetoError) as refused:
        Run(code, [name], row={"prompt": "a", "truth": 1}).check()
    assert message in refused.value.text() and "hunter2" not in refused.value.text()


@pytest.mark.parametrize(
    ("names", "flags", "message"),
    [
        ([], [], "RL needs a reward"),
        (["math"], ["--reward-weights", "1,2"], "must be 1 finite number"),
        (["math"], ["--reward-weights", "nan"], "must be 1 finite number"),
        (["math"], ["--reward-env", "NOT_SET_ANYWHERE"], "is not set"),
    ],
)
def test_reward_flags_that_cannot_work_are_refused(names, flags, message):
    with pytest.raises(YetoError, match=message):
        Run("", names, flags).check()


def test_a_column_that_is_only_read_if_present_is_not_required():
    assert Run("def f(sample): return 'x' in sample.columns and sample.columns['x']").check()


def test_math_compares_values_and_fails_without_a_reference():
    cases = [
        ("1/2", r"so \boxed{0.5}", 1),
        (9, "The answer is 9.", 1),
        (9, "<think>9</think> 8", 0),
        (0.00001, r"\boxed{10^{-5}}", 1),
        ("48 + 24 = 72\n#### 1,072", "1072", 1),
        (r"It is $\boxed{\sqrt{8}}$.", r"$2\sqrt{2}$", 1),
        (9, "no idea", 0),
        (None, "9", None),
        ("", "9", None),
    ]
    run = Run(names=["math"])

    async def score():
        async with open_rewards(run.options, run.prompts.chat) as rewards:
            for answer, text, wanted in cases:
                prompt = replace(run.prompt, columns={"Answer": answer})
                (episode,) = await rewards.score(prompt, [run.episode(text)])
                assert episode.reward == wanted, (answer, text, episode.error)

    asyncio.run(score())


def test_regex_and_json_schema():
    Path("s.json").write_text('{"type": "object", "required": ["a"]}')
    run = Run(names=["json-schema:s.json", "regex:^`", "regex:1.$"])
    scored = run.score('{"a": 1}', '```json\n{"a": 2}\n```', '{"b": 2}', '{"a": NaN}', "[" * 5000)
    assert [one.components["json-schema"] for one in scored] == [1, 1, 0, 0, 0]
    assert [one.reward for one in scored] == [2, 2, 0, 0, 0]
    assert list(scored[0].components) == ["json-schema", "regex#2", "regex#3"]


def test_http_rewards_retry_and_a_server_failure_is_no_reward(monkeypatch, capfd):
    seen = []

    class Judge(BaseHTTPRequestHandler):
        def do_POST(self):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            seen.append((self.path, request["label"], text := request["response"]))
            if text == "drop":
                return
            busy = text == "busy" and seen.count(seen[-1]) == 1
            self.send_response(503 if busy else {"down": 500, "denied": 401}.get(text, 200))
            self.end_headers()
            bodies = {"dict": b'{"reward": 0.5, "style": 2}', "html": b"<p>", "null": b"null"}
            self.wfile.write(bodies.get(text, b"1"))

        def log_message(self, *arguments):
            pass

    monkeypatch.setenv("KEY", "hunter2")
    with ThreadingHTTPServer(("127.0.0.1", 0), Judge) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}/judge?key=${{KEY}}"
        run = Run(names=[url], flags=["--reward-env", "KEY"])
        scored = run.score("dict", "busy", "down", "denied", "html", "null", "drop")
        server.shutdown()
    assert [one.reward for one in scored] == [0.5, 1, None, None, None, None, None]
    assert scored[0].components == {"http": 0.5, "http/style": 2} and "500" in scored[2].error
    assert seen.count(("/judge?key=hunter2", 9, "denied")) == 1
    assert "hunter2" not in str([[one.error for one in scored], capfd.readouterr()])


def test_a_stored_failure_is_scored_again_from_its_ids():
    run = Run("def f(sample): return 1 / 0")
    stored = [replace(one, text="") for one in run.score("9", run.episode("8", reward=0.25))]
    assert [one.reward for one in stored] == [None, None]
    fixed = Run("def f(sample): return int(sample.response)")
    again = replay(fixed.options, fixed.prompts, Group(0, stored))
    assert [(one.reward, one.error) for one in again] == [(9, ""), (8.25, "")]


def test_the_reference_answer_is_the_one_that_the_user_means(tmp_path):
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "4+5=", "gold": "9", "label": "easy"}])
    flags = ("--reward-function", "math", "--data-columns")
    options = rl_options(data, *flags, "output=gold")
    with pytest.raises(YetoError, match="would take another one"):
        check_rewards(options, open_prompts(options))
    options = rl_options(data, *flags, "output=gold,ignore=label")
    assert check_rewards(options, open_prompts(options))


def test_a_local_variable_called_label_needs_no_column(tmp_path):
    code = "async def f(args, sample):\n    label = sample.metadata['a']\n    return len(label)"
    (tmp_path / "local_label.py").write_text(code)
    data = write_jsonl(tmp_path / "rows.jsonl", [{"prompt": "4+5=", "metadata": {"a": "9"}}])
    options = rl_options(data, "--reward-function", f"{tmp_path / 'local_label.py'}:f")
    assert "Miles" in check_rewards(options, open_prompts(options))[0]


@pytest.mark.slow(reason="computes until a time limit")
def test_unfinished_reasoning_and_an_answer_that_cannot_be_evaluated_get_zero():
    run = Run(names=["math"])
    found = run.rewards(
        r"<think>\boxed{9}, no", r"<think>8</think>\boxed{9}", r"<think></think><think>\boxed{9}"
    )
    assert found == [0, 1, 0]
    Path("any.json").write_text("{}")
    run = Run(names=["math", "json-schema:any.json"], row=SUM | {"prompt": "2+7=<think>\n"})
    assert run.rewards("9", "8</think>9", r"</think>\boxed{9^{9^{9^{9}}}}") == [0, 2, 0]


@pytest.mark.parametrize(
    ("text", "raw", "context", "truncated", "answer"),
    [
        ("89", "8</think>9", "<think>", False, "9"),  # The tags are special tokens.
        ("9", "<think>9", "", True, None),
        ("9", "9", "<think>Okay,", True, None),
        ("9", "9", "Begin with <think>.", False, "9"),
        ("9", "9", "<think>\n\n</think>\n\n", True, "9"),
    ],
)
def test_reasoning_is_found_whoever_opened_it(text, raw, context, truncated, answer):
    assert final_answer(with_tags(text, raw, context, truncated)) == answer


def test_an_episode_at_a_limit_is_scored_and_a_failed_one_is_dropped():
    run = Run(names=[], flags=["--rl-env=a:B", "--rl-limit-reward=-1"])
    episodes = [
        run.episode("9", finish="turns"),
        run.episode("9", finish="length"),
        run.episode("9", finish="turns", reward=0.5),
        run.episode("9", finish="error", error="the sandbox is away"),
        run.episode("9", finish="turns", reward=0.25, lacks_final_reward=True),
        run.episode("9", finish="abandoned"),
    ]
    assert run.rewards(*episodes) == [-1, -1, 0.5, None, -0.75, -1]
    for flags, reward in ((["--rl-env=a:B"], 0), ([], 1)):
        run = Run(names=["regex:9"], flags=[*flags, "--rl-limit-reward=-1"])
        assert run.rewards(episodes[1]) == [reward]


def test_a_function_that_cannot_read_cut_off_responses_does_not_hide_them():
    run = Run("def f(sample): return int(sample.response)", flags=["--rl-limit-reward=-1"])
    cut_off = run.episode("hmm", finish="length")
    assert run.rewards(run.episode("1"), cut_off) == [1, -1]
    assert run.rewards(run.episode("no"), cut_off) == [None, None]
    readable = run.episode("1", finish="length")
    assert run.rewards(run.episode("1"), readable, readable, cut_off) == [1, 1, 1, None]

    async def in_two_groups():
        options = replace(run.options, reward_function=(*run.options.reward_function, "regex:x"))
        async with open_rewards(options, None) as rewards:
            await rewards.score(run.prompts.at(0), [run.episode("1")])
            return await rewards.score(run.prompts.at(0), [cut_off])

    assert asyncio.run(in_two_groups())[0].reward == -1


def test_a_filter_metric_must_name_a_function():
    options = Run(names=["regex:9"], flags=["--rl-filter-metric=math"]).options
    _check_filter_metric(options, ["math"])
    with pytest.raises(YetoError, match="names no reward function"):
        _check_filter_metric(options, ["regex"])


def test_functions_may_take_environments_or_only_keywords():
    code = """
        def f(environments, **kwargs):
            return [one.points for one in environments]

        def trl(**kwargs):
            return [len(one) for one in kwargs["completions"]]

        def verl(**kwargs):
            return float(kwargs.get("solution_str") == "10")
    """
    run = Run(code, ["mine:f", "mine:trl", "mine:verl"], ["--rl-env=a:B"])
    good, bad = run.score(run.episode("10", metadata={"points": 5}), "9")
    assert good.components == {"f": 5, "trl": 2, "verl": 1}
    assert "the environment has no `points`" in bad.error
    with pytest.raises(YetoError, match="the run has no environment"):
        Run(code).check()


def test_a_trl_function_may_read_a_column_called_environments():
    code = """
        def f(completions, environments, **kwargs):
            return [float(name in str(text)) for text, name in zip(completions, environments)]
    """
    run = Run(code, row=SUM | {"environments": "forest"})
    assert "(TRL)" in run.check()[0]
    assert run.rewards("a forest", "a desert") == [1, 0]
