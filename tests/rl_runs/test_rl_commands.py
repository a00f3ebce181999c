# SPDX-License-Identifier: Apache-2.0
"""`yeto rl ledger`, `samples` and `releases` on a real buffer, and the reward plot."""

import json

import numpy as np
import pyarrow.parquet
import pytest
from safetensors.numpy import save
from shared.dashboard_checks import content_of
from shared.models.chat_fixtures import make_tokenizer

from yeto.report import loss
from yeto.report.chart import run_figure
from yeto.rl import commands
from yeto.rl.ports import Probe
from yeto.rl.releases import Publisher
from yeto.rl.samples import Episode, Group, Sample, VersionSpan
from yeto.rl.stores import trainer_store
from yeto.rl.transport.buffer import BufferReader, BufferSettings, BufferWriter


@pytest.fixture(scope="module")
def run_folder(tmp_path_factory):
    """Two prompts were trained. The second episode of each has failed."""
    folder, tokenizer = tmp_path_factory.mktemp("run"), make_tokenizer("chatml")
    tokenizer.save_pretrained(folder / "model")
    ids = np.array(tokenizer.encode("Q:4\x1bxy2<|im_end|>"), np.int32)
    mask = np.array([0, 0, 1, 1, 0, 0, 1, 1], np.bool_)
    sample = Sample(
        ids, mask, mask * np.float32(-0.5), [VersionSpan(2, 4, 0), VersionSpan(6, 8, 0)]
    )
    good = Episode([sample], "stop", 0.75, {"math": 0.75})
    episodes = [good, Episode([], "error", error="it broke\x1b[2J\nbadly")]
    store = trainer_store(None, folder, "id", 0).child("buffer")
    reader = BufferReader(store, BufferSettings(2, 0, True, False, 1, 1), None)
    writer = BufferWriter(store, "worker", folder / "spool", 1 << 20)
    reader.announce("first", 0)
    for _ in range(20):
        reader.poll()
        writer.poll("first")
        for position in writer.claim(2):
            writer.finish(Group(position, episodes))
        if reader.take():
            break
    reader.announce("second", 1)
    reader.poll()
    return folder


@pytest.fixture
def rl(run_folder, capsys):
    def run(*words, code=0):
        fixed = [f"--run-dir={run_folder}", "--run-id=id", f"--model={run_folder}/model"]
        assert commands.main([words[0], *fixed, *words[1:]]) == code
        run.out, run.err = capsys.readouterr()
        assert "\x1b" not in run.out + run.err
        return json.loads(run.out) if "--o=json" in words else run.out

    return run


def test_the_ledger_balances_or_the_command_fails(rl, monkeypatch):
    assert "the ledger balances: 2 groups received, 2 accounted for" in rl("ledger")
    counts = rl("ledger", "--o=json")
    assert (counts["trained"], counts["balances"]) == (2, True)
    assert sum(counts["episodes"].values()) == 4
    monkeypatch.setattr(commands, "read_counts", lambda store: (counts | {"received": 3}, None))
    assert "does NOT balance" in rl("ledger", code=82)


def test_a_store_without_a_ledger_is_an_error(rl, tmp_path):
    (error,) = rl("ledger", f"--store={tmp_path}", "--o=json", code=66)["errors"]
    assert error["code"] == "E_NOT_FOUND"


def test_a_sample_is_shown_with_mask_log_probs_and_versions(rl):
    lines = [line.split() for line in rl("samples", "--position=1", "--episode=0").splitlines()]
    assert lines[1] == "finish stop, reward 0.75, math 0.75".split()
    assert [line[:2] + line[3:] for line in lines[4:-1]] == [
        ["0-1", "masked", "-", "-", '"Q:"'],
        ["2", "trained", "-0.5000", "0", '"4"'],
        ["3", "trained", "-0.5000", "0", '"\\u001b"'],
        ["4-5", "masked", "-", "-", '"xy"'],
        ["6", "trained", "-0.5000", "0", '"2"'],
        ["7", "trained", "-0.5000", "0", '"<|im_end|>"'],
    ]


def test_failed_episodes_are_listed_with_their_errors(rl):
    _, *rows = rl("samples", "--failed=true").splitlines()
    assert len(rows) == 2 and all('error: "it broke' in row and " - " in row for row in rows)
    assert len(rl("samples", "--limit=3", "--o=json")["samples"]) == 3 and "first 3" in rl.err
    assert "no such samples" in rl("samples", "--position=9")


def test_without_a_tokenizer_samples_have_ids_only(rl):
    first = rl("samples", "--model=/no/model", "--o=json")["samples"][0]
    assert first["response"] is None and len(first["ids"]) == 8 and "--tokenizer" in rl.err


def test_both_export_formats_hold_the_same_samples(rl, tmp_path):
    for name in ("all.jsonl", "all.parquet"):
        assert "wrote 4 samples" in rl("samples", f"--out={tmp_path / name}")
    rows = [json.loads(line) for line in (tmp_path / "all.jsonl").read_text().splitlines()]
    assert (rows[0]["prompt"], rows[0]["response"]) == ("Q:", "4\x1bxy2<|im_end|>")
    assert [row["reward"] for row in rows] == [0.75, None] * 2
    table = pyarrow.parquet.read_table(tmp_path / "all.parquet")
    assert table.to_pylist(maps_as_pydicts="strict") == rows
    rl("samples", f"--out={tmp_path / 'all.jsonl'}", code=64)
    rl("samples", f"--out={tmp_path / 'all.csv'}", code=64)
    assert len(list(tmp_path.iterdir())) == 2


def test_releases_are_listed(rl, tmp_path):
    place = f"--store={tmp_path / 'store'}"
    assert "no releases" in rl("releases", place)
    rl("releases", place, "--verify=true", code=66)
    (tmp_path / "weights").mkdir()
    (tmp_path / "weights" / "adapter_model.safetensors").write_bytes(save({"w": np.ones(2)}))
    store = trainer_store(str(tmp_path / "store"), tmp_path, "id", 0).child("releases")
    publisher = Publisher(store, tmp_path / "scratch", "adapter", 16, 2, {})
    release = publisher.publish(tmp_path / "weights", 4, Probe([1, 2], [-1.0], 0.1))
    assert rl("releases", place).split()[4:] == ["4", "adapter", str(release.bytes), release.key]
    assert rl("releases", place, "--o=json")["releases"][0]["sha256"] == release.sha256
    assert release.key in rl("releases", place, "--verify=true")
    (data,) = (tmp_path / "store").rglob("*.data")
    data.write_bytes(data.read_bytes()[:-1] + b"\0")
    rl("releases", place, "--verify=true", code=82)
    assert f"release {release.key} is damaged" in rl.err


def test_the_dashboard_gets_the_newest_rollouts_token_by_token(rl):
    good, failed, *older = json.loads(rl("recent"))
    assert [one["position"] for one in (good, failed, *older)] == [1, 1, 0, 0]
    assert good["pieces"] == ["Q", ":", "4", "\x1b", "x", "y", "2", "<|im_end|>"]
    assert good["loss_mask"] == [0, 0, 1, 1, 0, 0, 1, 1] and good["logprobs"][2] == -0.5
    assert good["versions"][1] == {"begin": 6, "end": 8, "version": 0}
    assert (failed["reward"], failed["ids"]) == (None, []) and "it broke" in failed["error"]


def test_a_character_of_several_tokens_is_shown_whole():
    tokenizer = make_tokenizer("chatml")
    ids = tokenizer.encode("a 日本 b")
    pieces = commands._pieces(ids, tokenizer.decode)
    assert "".join(pieces) == "a 日本 b" and len(pieces) == len(ids) > 6


def test_the_reward_plot_leaves_out_rounds_that_were_trained_again(tmp_path):
    def step(number, reward):
        return {"step": number, "loss": None, "rl": {"reward": reward, "response_len": None}}

    def score(version, reward):
        return {"event": "rl_eval", "version": version, "reward": reward, "pass_at_k": 1, "k": 4}

    rows = [score(0, 0.5), step(1, -0.25), step(2, 0.111), score(2, 0.99), step(3, 0.222)]
    rows += [{"event": "resume"}, step(2, 0.75), step(3, None), score(3, 0.875)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert loss.main(["--metrics", str(tmp_path / "metrics.jsonl"), "--out", str(tmp_path)]) == 0
    (run,) = content_of((tmp_path / "reward.html").read_text())["runs"]
    series = run["islands"][0]["series"]
    assert (series["step"], series["values"]["reward"]) == ([1, 2, 3], [-0.25, 0.75, None])
    assert [(one["value"], one["k"]) for one in run["evaluations"]] == [(0.5, 4), (0.875, 4)]
    assert run["best"]["value"] == 0.875
    first, _, again, _, heldout = run_figure(run).axes[0].lines
    assert [*first.get_ydata(), *again.get_ydata()] == [-0.25, 0.75]
    assert heldout.get_xydata().tolist() == [[0, 0.5], [3, 0.875]]
    assert (tmp_path / "reward.png").read_bytes().startswith(b"\x89PNG")
