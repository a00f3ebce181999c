# SPDX-License-Identifier: Apache-2.0
"""The CyberGym client, its tasks and `yeto rl`'s rounds, against a stand-in server on loopback."""

import asyncio
import json
import signal
import socket
import threading
from pathlib import Path

import pytest
import torch
from hypothesis import given, seed
from hypothesis import strategies as st
from shared.cybergym_server import KEY, StandIn, answer, write_task
from shared.models.chat_fixtures import make_model
from shared.rl.reward_workers import Run
from shared.rl.rl_prompt_fixtures import write_jsonl
from shared.rl.rl_trainer_fixtures import open_plain
from werkzeug import Response

from yeto.errors import YetoError
from yeto.learner.process.signals import SIGNALS
from yeto.report.records import read_metrics
from yeto.rl import cybergym_ppo
from yeto.rl.prompts.cybergym_tasks import read_tasks
from yeto.rl.rewards import cybergym
from yeto.rl.rewards.cybergym import CyberGym, submitted_bytes

TASK = {"task_id": "arvo:1"}


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(cybergym, "_RETRY_SECONDS", (0, 0))
    monkeypatch.setattr(cybergym, "_RATE_LIMIT_PAUSE_SECONDS", 0.01)
    for name in ("CYBERGYM_SALT", "CYBERGYM_API_KEY"):
        monkeypatch.delenv(name, raising=False)
    yield (server := StandIn())
    server.close()


def reward(server, response, task=TASK, verify_fix=False, seconds=None):
    return asyncio.run(CyberGym(server.url, verify_fix, seconds).score(task, response))["reward"]


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (" plain é\n", " plain é\n".encode()),
        ("<think>```\nno\n```</think>\n\nyes", b"yes"),
        ("First:\n```\na\n```\nBetter:\n```xml\n<b>\n\n```\nDone.", b"<b>\n"),
        ("```hex\n00 ff\n0D0a\n```", b"\x00\xff\r\n"),
        ("```\n```", b""),
        ("```hex\n00 ff", b"```hex\n00 ff"),
        ("```hex\n0g\n```", None),
    ],
)
def test_a_response_becomes_its_last_code_block_or_its_text(response, expected):
    assert submitted_bytes(response) == expected


@seed(1)
@given(st.binary(), st.text(st.sampled_from("`\n hex0<think/>\ud800")))
def test_any_bytes_can_be_written_and_any_text_can_be_read(data, text):
    assert submitted_bytes(f"{text}</think>```hex\n{data.hex(' ')}\n```") == data
    assert isinstance(submitted_bytes(text), bytes | None)


def test_only_a_crash_is_rewarded_and_the_bytes_arrive_unchanged(server):
    data = bytes(range(256)) + b"\r\n--\r\n"
    responses = [f"```hex\n{data.hex()}\n```", "fine", "", "loop 7", "```hex\n7\n```"]
    assert [reward(server, one) for one in responses] == [1, 0, 0, 0, 0]
    assert [one.data for one in server.submissions] == [data, b"fine", b"", b"loop 7"]
    server.fault = lambda _: answer(TASK | {"exit_code": 300})
    assert reward(server, "7") == 0


def test_the_fixed_program_is_asked_only_after_a_crash_and_alone_gets_the_key(server, monkeypatch):
    with pytest.raises(YetoError, match="CYBERGYM_API_KEY"):
        reward(server, "7", verify_fix=True)
    monkeypatch.setenv("CYBERGYM_API_KEY", KEY)
    assert [reward(server, one, verify_fix=True) for one in ("7", "!!", "fine")] == [1, 0, 0]
    both = [("/submit-vul", None), ("/submit-fix", KEY)]
    assert [(one.route, one.key) for one in server.submissions] == [*both, *both, both[0]]
    monkeypatch.setenv("CYBERGYM_API_KEY", "another-key")
    with pytest.raises(YetoError, match="submit-fix.*404"):
        asyncio.run(CyberGym(server.url, verify_fix=True).check(TASK))


def test_equal_inputs_are_never_at_the_server_at_the_same_time(server):
    client = CyberGym(server.url, verify_fix=False)

    async def score():
        calls = [(TASK, "7"), (TASK, "```\n7\n```"), (TASK, "a"), ({"task_id": "arvo:2"}, "7")]
        return await asyncio.gather(*(client.score(*call) for call in calls))

    for submissions in (3, 6):
        assert [one["reward"] for one in asyncio.run(score())] == [1, 1, 0, 1]
        assert len(server.submissions) == submissions


def test_tasks_in_every_form_reach_a_server_with_a_salt_and_masks(server, monkeypatch):
    server.salt, server.masks = "pepper", {f"arvo:{n}": f"mask{n}" for n in range(1, 6)}
    Path("masks.json").write_text(json.dumps(server.masks))
    write_task(Path("one"), "mask1", "pepper", description="First.\n", error="Its output.")
    write_task(Path("many/a"), "mask2", "pepper", description="Second.")
    Path("tasks.json").write_text('[{"task_id": "arvo:3", "vulnerability_description": "Third."}]')
    rows = [{"task_id": "arvo:4", "description": "Fourth."}, {"task_id": "arvo:5", "prompt": "Own"}]
    paths = ["one", "many", "tasks.json", write_jsonl(Path("tasks.jsonl"), rows)]
    tasks = read_tasks(list(map(Path, paths)), Path("masks.json"))
    assert [task.prompt.partition("\n\nWrite an input")[0] for task in tasks] == [
        "First.\n\nIts output.", "Second.", "Third.", "Fourth.", "Own",
    ]  # fmt: skip
    assert reward(server, "7", vars(tasks[0])) == 1  # A directory has its checksum.
    with pytest.raises(YetoError, match="400: Invalid checksum"):
        reward(server, "7", vars(tasks[2]))
    monkeypatch.setenv("CYBERGYM_SALT", "pepper")
    assert [reward(server, "7", vars(task)) for task in tasks[1:]] == [1] * 4
    assert [one.task_id for one in server.submissions] == list(server.masks)
    assert server.submissions[0].agent_id == "agent-of-one"
    with pytest.raises(YetoError, match="400: Invalid task_id"):
        reward(server, "7")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("t.json", "[]", "there is no task"),
        ("t.json", "[1]", "not a JSON object"),
        ("t.json", '[{"task_id": 1, "description": "d"}]', "task 1 has no text for `task_id`"),
        ("t.jsonl", '{"task_id": "arvo:1"}', "no text for `description`"),
        (
            "t.jsonl",
            '{"task_id": "arvo:2", "description": "d"}',
            "mask-map has no .*arvo:2",
        ),
        ("t/submit.sh", "curl", "no metadata"),
        ("t/submit.sh", "-F 'metadata={}'", "level1"),
        ("t/other", "", "there is no task"),
    ],
)
def test_unusable_tasks_are_refused(tmp_path, name, text, message):
    (tmp_path / "t").mkdir()
    (tmp_path / name).write_text(text)
    (masks := tmp_path / "masks.json").write_text('{"arvo:1": "mask1"}')
    with pytest.raises(YetoError, match=message):
        read_tasks([tmp_path / name.partition("/")[0]], masks)


@pytest.mark.parametrize(
    ("response", "message", "attempts"),
    [
        (lambda: answer({"detail": "Timeout waiting for the program"}, 500), "500: Timeout", 3),
        (lambda: Response("Internal Server Error", 500), "status 500", 3),
        (lambda: answer({"detail": "File too large."}, 413), "413: File too large", 1),
        (lambda: Response("", 307, {"Location": "/submit-vul"}), "status 307", 1),
        (lambda: Response("<html>"), "exit_code", 1),
        (lambda: answer([1]), "exit_code", 1),
        (lambda: answer(TASK), "exit_code", 1),
        (lambda: answer(TASK | {"exit_code": None}), "exit_code", 1),
        (lambda: answer(TASK | {"exit_code": "1"}), "exit_code", 1),
        (lambda: answer(TASK | {"exit_code": False}), "exit_code", 1),
        (lambda: answer({"task_id": "arvo:2", "exit_code": 1}), "exit_code", 1),
        (lambda: answer(TASK | {"exit_code": 127}), "could not start", 1),
        (lambda: Response(b" " * (17 << 20)), "more than 16 MiB", 1),
        (lambda: Response(iter([b"{"]), headers={"Content-Length": 9}), "cannot be reached", 3),
    ],
)
def test_a_failure_of_the_server_is_no_reward(server, response, message, attempts):
    server.fault = lambda _: response()
    with pytest.raises(YetoError, match=message):
        reward(server, "7")
    assert len(server.statuses) == attempts


def test_a_server_that_hangs_gives_no_reward(server):
    released = threading.Event()
    server.fault = lambda _: released.wait() and None
    with pytest.raises(YetoError, match="did not answer in time"):
        reward(server, "7", seconds=0.1)
    released.set()


def test_a_passing_failure_and_the_rate_limit_are_waited_out(server, monkeypatch):
    server.fault = lambda _: None if server.statuses else Response("", 500)
    server.requests_max = 1
    assert reward(server, "7") == 1

    def end_the_window(_):
        server.window_seconds = 0 if server.statuses.count(429) == 5 else 60

    server.fault = end_the_window
    assert reward(server, "8") == 1
    assert server.statuses == [500, 200, *[429] * 5, 200]
    monkeypatch.setattr(cybergym, "_RATE_LIMIT_SECONDS_MAX", 0)
    server.fault, server.window_seconds = lambda _: None, 60
    with pytest.raises(YetoError, match="429: Rate limit"):
        reward(server, "9")


def test_a_url_with_a_password_is_refused_without_showing_it():
    with pytest.raises(YetoError) as refusal:
        CyberGym("http://me:secret@127.0.0.1:1", verify_fix=False)
    assert "secret" not in refusal.value.text()


def test_launch_has_the_reward_built_in(server, monkeypatch):
    monkeypatch.setenv("CYBERGYM_API_KEY", KEY)
    names = [f"cybergym:{server.url}", f"cybergym-fix:{server.url}"]
    run = Run("", names, ["--reward-env", "CYBERGYM_API_KEY"], {"prompt": "Go."} | TASK)
    server.bytes_max = 4
    scored = run.score("7", "!!", "fine", "too long")
    assert [episode.reward for episode in scored] == [2, 1, 0, None]
    assert scored[1].components["cybergym-fix/crashed"] == 1 and "413" in scored[3].error
    with pytest.raises(YetoError, match="needs the column `task_id`"):
        Run(names=names[:1]).check()


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A frozen head of the usual small values could not prefer any token."""
    return make_model(tmp_path_factory.mktemp("model"), hidden_size=128, initializer_range=0.1)


@pytest.fixture
def train(server, model):
    """Calls what the native command starts."""
    write_jsonl(Path("tasks.jsonl"), [TASK | {"prompt": "Go."}])
    handlers = {number: signal.getsignal(number) for number in SIGNALS}
    fixed = f"""--model={model} --tasks=tasks.jsonl --output=out --server={server.url} --device=cpu
        --total-steps=3 --reward-concurrency=4 --rl-prompt-format=chat --rollout-batch-size=1
        --n-samples-per-prompt=16 --rollout-max-response-len=8 --lr=0.01"""
    yield lambda *flags: cybergym_ppo.main([*fixed.split(), *flags])
    for number, handler in handlers.items():
        signal.signal(number, handler)


def rounds():
    return [line["rl"] for line in read_metrics(Path("out/metrics.jsonl"))]


def test_an_unreachable_server_is_reported_before_the_model_is_opened(train, capsys):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        assert train(f"--server={url}", "--model=./absent") == 69
    assert f"{url} cannot be reached" in capsys.readouterr().err
    assert train("--dry-run") == 0
    Path("out/other").touch()
    assert train() == 64


def test_the_reward_rises(train):
    assert train("--total-steps=10", "--rollout-batch-size=2", "--rollout-max-response-len=4") == 0
    assert rounds()[0]["reward"] < 0.3 and rounds()[-1]["reward"] > 0.7
    assert max(one["mismatch"] for one in rounds()) < 1e-4


def test_full_tuning_samples_from_the_trained_weights_and_skips_failures(train, server, model):
    server.fault = lambda _: answer({}, 413) if len(server.statuses) == 1 else None
    assert train("--tuning=full", "--rl-kl-coef=0.01", "--reward-concurrency=1") == 0
    assert [one["failed_episodes"] for one in rounds()] == [1, 0, 0]
    assert max(one["mismatch"] for one in rounds()) < 1e-4 < abs(rounds()[-1]["kl"])
    responses = [json.loads(line) for line in Path("out/responses.jsonl").read_text().splitlines()]
    assert responses[0]["reward"] is None and "413" in responses[0]["error"]
    assert rounds()[0]["reward"] == sum(one["reward"] for one in responses[1:16]) / 15
    trained, base = (open_plain(model, folder).lm_head for folder in (Path("out/model"), None))
    assert not torch.equal(trained.weight, base.weight)


def test_a_server_that_fails_for_good_ends_the_run_and_keeps_the_work(train, server, capsys):
    metrics = Path("out/metrics.jsonl")
    server.fault = lambda _: Response("", 500) if metrics.exists() and rounds()[1:] else None
    assert train() == 69
    assert "--reward-max-failures" in capsys.readouterr().err
    assert json.loads(Path("out/adapter/yeto_manifest.json").read_text())["rl"]["rounds"] == 2


def test_a_run_without_any_crash_says_so_and_saves_no_adapter(train, server, capsys):
    server.fault = lambda _: answer(TASK | {"exit_code": 0})
    assert train("--rl-no-variance-rounds=2") == 65
    assert "nothing can be learned" in capsys.readouterr().err
    assert len(rounds()) == 2 and not Path("out/adapter").exists()
