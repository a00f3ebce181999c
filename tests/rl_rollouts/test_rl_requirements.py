# SPDX-License-Identifier: Apache-2.0
"""--requirements and the check of imports, with the real uv and generated wheels."""

import base64
import functools
import json
import os
import shutil
import subprocess
import sys
import threading
from http.server import HTTPServer, SimpleHTTPRequestHandler
from importlib import metadata
from pathlib import Path

import pytest
from shared.fake_packages import files_of, python_with, write_wheel
from shared.rl.rl_prompt_fixtures import write_jsonl
from shared.rl.rl_runs import DECOUPLED, backend_flags, numpy_rl, rl  # noqa: F401
from shared.runs.lab import lab  # noqa: F401

from yeto.environments import Environment, _baseline, _overlay, _requirements_file, _uv
from yeto.errors import YetoError
from yeto.learner.options import parse
from yeto.rl.check import check
from yeto.rl.user import user_packages
from yeto.rl.user.user_imports import imports_of

TOKEN = "a-token-of-this-test"
REWARD = "def score(sample):\n    import grader\n    return grader.VALUE\n"
AGENT = """
import grader, json, urllib.request

def run(base_url, prompt, metadata):
    body = json.dumps({"messages": [{"role": "user", "content": "Hi"}]}).encode()
    headers = {"Content-Type": "application/json"}
    urllib.request.urlopen(urllib.request.Request(base_url + "/chat/completions", body, headers))
    return grader.VALUE
"""
_of_interpreter = functools.cache(_baseline.of_interpreter)


@pytest.fixture(autouse=True)
def wheels(tmp_path, monkeypatch):
    """The only index."""
    (folder := tmp_path / "wheels").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(_baseline, "of_interpreter", _of_interpreter)
    monkeypatch.setattr(os, "execv", lambda *_: pytest.fail("the process would start again"))
    monkeypatch.setattr(_uv, "_pip_config_files", dict)
    variables = {name: os.environ.get(name, "") for name in ("PATH", "PYTHONPATH")}
    variables |= {"YETO_HOME": tmp_path / "first", "UV_CACHE_DIR": tmp_path / "uv"}
    variables |= {"PIP_NO_INDEX": 1, "PIP_FIND_LINKS": folder, "PIP_EXTRA_INDEX_URL": ""}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    write_wheel(folder, "the-grader", "1.0", module="grader", code="VALUE = 1.0", needs=["scale"])
    write_wheel(folder, "scale", "1.0", needs=["torch", "numpy"])
    Path("needs.txt").write_text("the-grader\n")
    Path("graded.py").write_text(REWARD)
    return folder


@pytest.fixture
def check_flags(llama_folder):
    write_jsonl(Path("p.jsonl"), [{"prompt": f"{n} + 1 ="} for n in range(10)])
    return [
        "--training-mode=rl", "--check", f"--model={llama_folder}", "--data=p.jsonl",
        "--device=cpu", "--rollout-max-response-len=4", "--rollout-batch-size=4", "--out-dir=run",
        "--reward-function=graded:score",
    ]  # fmt: skip


def options_of(*flags):
    return parse(["--training-mode=rl", "--model=m", "--data=d", "--out-dir=o", *flags])


def packed(text, variables=()):
    Path("needs.txt").write_text(text)
    _requirements_file.pack("needs.txt", Path("packed"), variables)
    return Path("packed").absolute()


def installed(text, variables=()):
    return _overlay.versions_in(_overlay.install(packed(text, variables), _baseline.of_yeto()))


def refusal(function, *arguments):
    with pytest.raises(YetoError) as raised:
        function(*arguments)
    return raised.value.text()


def test_a_later_machine_gets_the_versions_of_the_launch(check_flags, wheels, monkeypatch):
    Path("graded.py").write_text("import scale\n" + REWARD)
    options = parse([*check_flags, "--requirements=needs.txt", "--code-host=rented"])
    assert "requirements: 2 packages beside the environment of yeto" in check(options)["rl"]["plan"]
    Path("needs.txt").unlink()
    write_wheel(wheels, "scale", "2.0")
    monkeypatch.setenv("YETO_HOME", os.path.abspath("second"))
    monkeypatch.setenv("YETO_RL_CODE", "run/code")
    (target,) = user_packages.prepare_island(options, None)
    assert "second" in target.overlay.parts
    assert _overlay.versions_in(target.overlay) == {"scale": "1.0", "the-grader": "1.0"}


@pytest.mark.parametrize("ref", ["", "@main", "@v1"])
def test_a_git_requirement_is_pinned_to_its_commit(ref, monkeypatch):
    Path("config").write_text(f'[url "{Path.cwd()}/"]\ninsteadOf = https://git.invalid/')
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.path.abspath("config"))
    git = "git -C a -c user.name=a -c user.email=a@example.com"
    script = f"git init -qb main a && {git} commit -qm a --allow-empty && {git} tag -am a v1"
    commit = subprocess.check_output(f"{script} && {git} rev-parse HEAD", shell=True, text=True)
    line = "a @ git+https://git.invalid/a{}#subdirectory=b\n"
    stored = (packed(line.format(ref)) / "requirements.txt").read_text()
    assert stored == line.format(f"@{commit.strip()}")
    assert "cannot find the commit" in refusal(packed, line.format("@absent"))


def test_an_island_that_shares_the_launchs_disk_needs_no_index(wheels):
    folder, baseline = packed("the-grader"), _baseline.of_yeto()
    overlay = _overlay.install(folder, baseline)
    _overlay.record_versions(folder, baseline, overlay)
    shutil.rmtree(wheels)
    assert _overlay.install(folder, baseline) == overlay


def test_a_recorded_version_that_a_machine_cannot_get_is_replaced():
    folder = packed("scale")
    (folder / "yeto.pins").write_text("scale==0.5\n")
    assert _overlay.versions_in(_overlay.install(folder, _baseline.of_yeto())) == {"scale": "1.0"}


def test_a_package_that_only_this_machine_has_is_refused_before_renting(check_flags):
    Path("graded.py").write_text("import numpy, yaml\n" + REWARD.replace("grader", "openai"))
    text = refusal(check, parse([*check_flags, "--code-host=rented"]))
    assert "imports openai, which" in text and "graded.py:3" in text and "--requirements" in text


def test_own_machines_may_have_packages_that_launch_does_not_know(check_flags):
    assert "graded.py:2 may import grader" in str(check(parse(check_flags))["warnings"])


def test_only_packages_that_are_not_pinned_are_replaced(wheels):
    write_wheel(wheels, "old", "1.0", needs=["transformers<5"])
    for name, version in [("transformers", "4.0"), ("fsspec", "2999.1"), ("fsspec", "0.1")]:
        write_wheel(wheels, name, version)
    version = metadata.version("transformers")
    assert f"pins transformers {version}" in refusal(installed, "old")
    assert installed("fsspec==2999.1") == {"fsspec": "2999.1"}
    assert "E_CONFLICT" in refusal(installed, "fsspec==0.1"), "PyTorch needs a newer one"
    write_wheel(wheels, "transformers", version)
    assert "replace transformers" in refusal(
        installed, f"wheels/transformers-{version}-py3-none-any.whl"
    )


def test_the_lock_of_miles_limits_an_agent_and_not_a_reward(wheels, monkeypatch):
    monkeypatch.setattr(user_packages, "activate", lambda overlay: None)
    write_wheel(wheels, "ray", "1.0")
    Path("needs.txt").write_text("ray==1.0")
    miles, flags = Environment("miles", None, False), ["--trainer-remote", "--code-host=rented"]
    agent, needs = "--custom-agent-function-path=graded:score", "--requirements=needs.txt"
    prepare = user_packages.prepare_launch
    assert len(prepare(options_of(*flags, needs, "--reward-function=graded:score"), miles)) == 1
    assert "of miles, which pins ray" in refusal(prepare, options_of(*flags, needs, agent), miles)
    Path("graded.py").write_text("import openai, ray, math_verify")
    targets = prepare(options_of(*flags, agent), miles)
    assert "imports math_verify, which" in refusal(user_packages.check_imports, targets, True)


def test_a_trainers_own_interpreter_keeps_its_packages(tmp_path):
    python = python_with(tmp_path / "own", files_of("scale", "0.5"))
    options = options_of("--requirements=needs.txt", "--rl-env=graded:Game")
    own, trainer = user_packages.prepare_island(options, Environment("miles", python, True))
    assert list(_overlay.versions_in(own.overlay)) == ["scale", "the-grader"]
    assert list(_overlay.versions_in(trainer.overlay)) == ["the-grader"]


def test_verifiers_gets_the_renderers_that_it_can_import(wheels):
    write_wheel(wheels, "verifiers", "0.5.2", needs=["renderers>=0.4.1"])
    for version in ("0.4.1", "0.5.0"):
        write_wheel(wheels, "renderers", version)
    Path("needs.txt").write_text("verifiers")
    _requirements_file.pack("needs.txt", Path("packed").absolute(), ())
    overlay = _overlay.install(Path("packed").absolute(), _baseline.of_yeto())
    assert _overlay.versions_in(overlay) == {"renderers": "0.4.1", "verifiers": "0.5.2"}


def test_datasets_that_fail_on_this_python_are_refused_with_the_reason(wheels):
    write_wheel(wheels, "tasks", "1.0", needs=["datasets<4.2"])
    for version in ("4.1.1", "4.4.0"):
        write_wheel(wheels, "datasets", version)
    Path("needs.txt").write_text("tasks")
    _requirements_file.pack("needs.txt", Path("packed").absolute(), ())
    with pytest.raises(YetoError, match=r"added datasets>=4.4, because older ones fail on Python"):
        _overlay.install(Path("packed").absolute(), _baseline.of_yeto())


def test_the_islands_of_harbors_tasks_need_its_package():
    found = imports_of("verifiers.v1.tasksets.harbor:HarborTaskset")
    assert {one.module for one in found} == {"verifiers", "harbor"}


def test_a_class_of_verifiers_needs_nothing_of_the_trainers_interpreter(wheels, monkeypatch):
    code = "class Taskset: __module__ = 'verifiers.v1'"
    write_wheel(wheels, "verifiers", "1.0", code=code, needs=["scale>=1"])
    Path("needs.txt").write_text("verifiers")
    Path("tasks.py").write_text("import verifiers\nclass Sums(verifiers.Taskset): pass")
    monkeypatch.setenv("YETO_VERIFIERS_CLASS", "")
    python = python_with(wheels.parent / "own", files_of("scale", "0.5"))
    options = options_of("--requirements=needs.txt", "--rl-env=tasks.py:Sums")
    (own,) = user_packages.prepare_island(options, Environment("miles", python, True))
    del sys.modules["verifiers"]
    assert own.code == ["tasks.py:Sums"]


def test_included_files_and_local_wheels_are_copied(wheels, monkeypatch):
    monkeypatch.delenv("PIP_FIND_LINKS")
    write_wheel(wheels, "scale", "2.0")
    (wheels / "more.txt").write_text("-f .\n-r ../needs.txt\nthe_grader-1.0-py3-none-any.whl")
    Path("limits.txt").write_text("scale \\\n  <2  # A comment.\nunused==1")
    folder = packed("-r wheels/more.txt\n--constraint=limits.txt")
    shutil.rmtree(wheels)
    overlay = _overlay.install(folder, _baseline.of_yeto())
    assert _overlay.versions_in(overlay) == {"scale": "1.0", "the-grader": "1.0"}


def test_hashes_are_verified(wheels):
    assert installed(write_wheel(wheels, "hashed", "1.0")) == {"hashed": "1.0"}
    assert "Hash mismatch" in refusal(installed, f"hashed==1.0 --hash=sha256:{'0' * 64}")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (f"-i https://me:{TOKEN}@127.0.0.1/simple", "needs.txt:2"),
        (f"a @ git+https://{TOKEN}@127.0.0.1/a", "command line"),
        ("a @ git+https://${UNSET}@127.0.0.1/a", "command line"),
        (f"a @ https://127.0.0.1/a.whl?access_token={TOKEN}", "password or token"),
        ("-i https://me:${HOME}@127.0.0.1/simple", "--reward-env HOME"),
        ("-e ./my_env", "pip wheel"),
        ("pip install openai", "not a pip requirement"),
        ("-r absent.txt", "cannot read absent.txt"),
    ],
)
def test_a_line_that_cannot_go_to_the_islands_is_refused(line, expected):
    text = refusal(packed, f"scale\n{line}")
    assert expected in text and TOKEN not in text


def test_the_token_of_an_index_is_in_no_file_or_message(tmp_path, monkeypatch):
    class Index(SimpleHTTPRequestHandler):
        def send_head(self):
            login = "Basic " + base64.b64encode(f"me:{TOKEN}".encode()).decode()
            if self.headers["Authorization"] == login:
                return super().send_head()
            return self.send_error(401)

    Path("private").mkdir()
    write_wheel(Path("private"), "private", "1.0")
    monkeypatch.delenv("PIP_NO_INDEX")
    monkeypatch.setenv("TOKEN", TOKEN)
    with HTTPServer(("127.0.0.1", 0), Index) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        url = f"http://me:${{TOKEN}}@127.0.0.1:{server.server_port}"
        assert installed(f"-i {url}\nprivate # {TOKEN}", ["TOKEN"]) == {"private": "1.0"}
        files = [*Path("packed").rglob("*"), *Path("first").rglob("*")]
        assert not [one for one in files if one.is_file() and TOKEN.encode() in one.read_bytes()]
        text = refusal(installed, f"-i {url}\n{url}/${{TOKEN}}/a-1-py3-none-any.whl", ["TOKEN"])
        server.shutdown()
    assert "404" in text and TOKEN not in text


def test_imports_are_followed_as_far_as_the_code_can_reach():
    Path("tools").mkdir()
    Path("tools/__init__.py").write_text("from .text import clean, plot")
    Path("tools/test_text.py").write_text("import unreached")
    Path("tools/text.py").write_text("def clean(): import nested.part\ndef plot(): import unused")
    Path("graded.py").write_text("""
import os, top, tools
try: import optional
except ImportError: pass
with suppress(ModuleNotFoundError): import suppressed
if typing.TYPE_CHECKING: import typed
if __name__ == "__main__": import scripted
def score(sample):
    tools.clean(importlib.import_module("dynamic"))
    if sample: import conditional
    try: import swallowed
    except Exception: return 0
    try: import insisted
    except ImportError: raise SystemExit
""")
    for name in ("graded:score", "graded.py:score"):
        assert {one.module: one.is_certain for one in imports_of(name)} == {
            **dict.fromkeys(["top", "nested", "dynamic", "insisted"], True),
            **dict.fromkeys(["conditional", "swallowed"], False),
        }


@pytest.mark.slow(reason="imports PyTorch in a new process")
def test_a_process_that_has_loaded_a_replaced_package_starts_again(check_flags, wheels):
    import packaging

    code = f"__path__ = {packaging.__path__}; __version__ = '999'"
    write_wheel(wheels, "packaging", "999", code=code)
    Path("needs.txt").write_text("the-grader\npackaging==999")
    Path("agent.py").write_text(AGENT + "import packaging\nassert packaging.__version__ == '999'")
    flags = [*check_flags, "--requirements=needs.txt", "--custom-agent-function-path=agent:run"]
    report = subprocess.check_output([sys.executable, "-m", "yeto.learner", *flags])
    assert "requirements: 3 packages" in str(json.loads(report)["rl"]["plan"])


@pytest.mark.slow(reason="runs a trainer and a rollout island twice")
def test_a_resume_and_a_replay_use_the_runs_copy(numpy_rl, wheels):  # noqa: F811
    yeto = numpy_rl.lab
    Path("rewards.py").write_text(REWARD.replace("VALUE", "VALUE + sample.response_ids[0] % 2"))
    flags = "--requirements=needs.txt", "--rl-keep-samples", *DECOUPLED
    run = numpy_rl.tiny("run", 10000, *flags, reward="score")
    run.await_round(2)
    assert yeto("down", "run").returncode == 0
    shutil.rmtree(yeto.home / "environments")
    write_wheel(wheels, "the-grader", "2.0", module="grader", code="VALUE = 5.0")
    resume = ("launch", "--resume-run", "run", "--requirements", "needs.txt")
    Path("needs.txt").write_text("the-grader>1")
    assert "has changed since the run started" in yeto(*resume).stderr
    Path("needs.txt").write_text("the-grader")
    last = run.rounds()[-1]["step"]
    assert (done := yeto(*resume)).returncode == 0, done.stderr
    run.await_round(last + 5)
    assert yeto("stop-run", "run").returncode == 0
    run.expect_end("STOPPED")
    assert all(1 <= line["rl"]["reward"] <= 2 for line in run.rounds())
    Path("needs.txt").unlink()
    done = yeto("rl", "samples", "run", "--replay", "--out", "again.jsonl")
    assert done.returncode == 0, done.stderr
    rows = map(json.loads, Path("again.jsonl").read_text().splitlines())
    assert {row["reward"] for row in rows} == {1, 2}


@pytest.mark.slow(reason="trains with verl")
def test_an_agent_in_the_trainers_interpreter_and_eval_get_the_packages(rl):  # noqa: F811
    Path("rewards.py").write_text(REWARD.replace("VALUE", "VALUE + sample.response_ids[0] % 2"))
    Path("agent.py").write_text(AGENT)
    flags = ["--requirements=needs.txt", "--custom-agent-function-path=agent:run"]
    run = rl.tiny("run", 1, *flags, *backend_flags("verl"), reward="score")
    engine = run.until(lambda: run.processes("hf_server"), "the engine")[-1]
    assert b"user-packages" not in Path(f"/proc/{engine}/environ").read_bytes()
    run.expect_end("SUCCEEDED")
    assert 2 < run.rounds()[0]["rl"]["reward"] < 3
    done = rl.lab(
        "eval", "run", "--data=held_out.jsonl", "--reward-function=graded:score",
        "--requirements=needs.txt", "--max-new-tokens=2", "--out=answers.jsonl",
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert Path("answers.jsonl").read_text().count('"reward": 1.0') == 8
