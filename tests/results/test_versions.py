# SPDX-License-Identifier: Apache-2.0
"""Saved and best versions of real runs, judged by their weights."""

import json
import shutil

import pytest
from shared.combinations import VARIANT
from shared.runs.faults import codes
from shared.runs.islands import Islands, islands
from shared.runs.resuming import succeed
from shared.runs.versions import distance, export, launch, listed, write_noise

assert islands  # a fixture

# With a constant rate, a shorter run has the weights of a longer one's step.
STEADY = "--lr=0.05 --schedule=constant --warmup=0 --batch-examples=4"
LONG = "--epochs=50 --eval-steps=5"
ONE = "local:1xcpu"
TWO = "2*local:1xcpu"
LAUNCH = f"launch --gpu={ONE} --model=model --data=rows.jsonl"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    yeto = Islands(tmp_path_factory.mktemp("versions"))
    write_noise(yeto)
    flags = f"{LONG} --save-epochs=2 --save-total-limit=3 --early-stop=patience=2"
    made = launch(yeto, "job", ONE, f"{STEADY} {flags}")
    made.expect_end("STOPPED")
    return made


def train(yeto, steps):
    shorter = launch(yeto, f"steps{steps}", ONE, f"{STEADY} --max-steps={steps} --eval-every=0")
    shorter.expect_end("SUCCEEDED")
    return shorter.output


def test_early_stopping_delivers_the_best_version_and_says_which_step_it_is(run):
    status, summary = run.status(), run.json("artifacts/summary.json")
    best, last = summary["best_step"], summary["trained_step"]
    events = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    during = {one["at_step"]: one["loss"] for one in events if one.get("when") == "during"}
    assert list(during) == [step for step in range(1, last + 1) if step % 4 == 0 or step % 5 == 0]
    assert best == min(during, key=during.get)
    assert last == min(range(5, last, 5), key=during.get) + 10, "saved versions use no patience"
    assert distance(run.output, train(run.islands, best)) == 0
    for report in status, summary:
        assert report["delivered_step"] == best and report["delivered_best"]
        assert not report["problems"]
    manifest = run.json("artifacts/yeto_manifest.json")
    assert (
        manifest["score"]["eval_loss"]
        == summary["heldout_loss_best"]
        < summary["heldout_loss_after"]
    )
    sentence = f"best version, from step {best} of {last}"
    text = succeed(run.islands, "status", "job")
    assert f"{sentence}, with a held-out loss of {summary['heldout_loss_best']:.4f}" in text
    assert "finished early" in text and "FINISHED_EARLY" in text and status["finished_early"]
    assert "which was not delivered" in text
    titles, row = (line.split() for line in text.splitlines()[:2])
    assert (titles[-1], row[-1]) == ("HELD-OUT", f"{summary['heldout_loss_best']:.4f}")
    succeed(run.islands, "export", "job", "--out", run.islands.folder / "delivered")
    assert distance(run.islands.folder / "delivered", run.output) == 0
    assert listed(run)["last"]["score"] == pytest.approx(summary["heldout_loss_after"], abs=1e-4)
    card = (run.output / "MODEL_CARD.md").read_text()
    assert sentence in card and "| method | sft |" in card and ".jsonl" not in card
    assert f"| step of these weights | {best} |" in card
    assert f"| their held-out loss | {summary['heldout_loss_best']:.4f}, from " in card
    succeed(run.islands, "verify", run.output, "--deep")


def test_the_newest_versions_are_kept_and_have_the_weights_of_their_step(run):
    versions = listed(run)
    steps = list(range(4, versions["last"]["step"] + 1, 4))[-3:]
    assert list(versions) == [*steps, "best", "last"]
    assert [versions[step]["epoch"] for step in steps] == [step / 2 for step in steps]
    assert distance(export(run, steps[0]), train(run.islands, steps[0])) == 0
    assert distance(export(run, "last"), run.folder / "islands/0/adapter") == 0
    assert distance(export(run, versions["best"]["step"]), run.output) == 0


def test_the_start_and_every_version_have_a_score(run):
    versions = listed(run, with_start=True)
    start, before = versions.pop("start"), run.json("artifacts/summary.json")["heldout_loss_before"]
    assert (start["step"], start["metric"]) == (0, "loss")
    assert start["score"] == pytest.approx(before, abs=1e-4)
    for step in list(versions)[:3]:
        manifest = run.json(f"versions/step-{step:09}/yeto_manifest.json")
        assert versions[step]["score"] == pytest.approx(manifest["score"]["eval_loss"], abs=1e-4)


@VARIANT
def test_a_name_may_carry_the_settings_and_be_used_again(islands):
    name = "Qwen3-8B_sft-r16-lr0.0003"
    write_noise(islands)
    for _ in range(2):
        done = launch(islands, name, ONE, "--max-steps=2")
        done.expect_end("SUCCEEDED")
        shutil.rmtree(done.output)
    listed_names = [line.split()[0] for line in succeed(islands, "status").splitlines()[1:3]]
    assert [one.rpartition(".")[0] for one in listed_names] == [name, name]
    older, newer = (
        json.loads(succeed(islands, "status", one, "-o", "json")) for one in listed_names
    )
    assert json.loads(succeed(islands, "status", name, "-o", "json"))["run_id"] == newer["run_id"]
    assert older["run_id"] != newer["run_id"]


def test_merge_and_branch_take_a_version(run):
    yeto, step = run.islands, next(iter(listed(run)))
    for version in step, "last":
        merged = [yeto.folder / f"merged-{version}-{way}" for way in "ab"]
        succeed(yeto, "merge", "job", f"--version={version}", "--out", merged[0])
        succeed(yeto, "merge", export(run, version), "--out", merged[1])
        assert distance(*merged) == 0
    child = launch(yeto, "child", ONE, f"--branch-from=job@{step} --max-steps=1 --lr=1e-12")
    child.expect_end("SUCCEEDED")
    assert distance(child.output, export(run, step)) < 1e-6


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("export job --version=1 --out=x", "--versions"),
        ("export job@best --version=last --out=x", "exclude each other"),
        ("merge job@newest --out=x", "last, best or a step"),
        ("merge job-out --version=best --out=x", "--version needs a run"),
        ("chat job@1", "--save-total-limit"),
        (f"{LAUNCH} --val-rows=2 --eval-every=100", "use --eval-steps 100"),
        (f"{LAUNCH} --val-rows=2 --eval-every=10 --eval-steps=5", "exclude each other"),
        ("status --versions", "needs a run name"),
        (f"{LAUNCH} --load-best-model-at-end", "held-out"),
    ],
)
def test_a_wrong_version_is_refused(run, line, message):
    done = run.islands(*line.split())
    assert done.returncode != 0 and message in done.stderr


@pytest.mark.slow(reason="variants of the same run")
def test_early_stopping_can_deliver_the_last_weights(run, islands):
    flag = "--no-load-best-model-at-end"
    write_noise(islands)
    other = launch(islands, "job", ONE, f"{STEADY} {LONG} --early-stop=patience=2 {flag}")
    other.expect_end("STOPPED")
    assert distance(other.output, export(run, "last")) == 0


@pytest.mark.slow(reason="starts a run three times")
def test_a_run_that_stopped_early_trains_on_only_with_more_patience(run, islands):
    write_noise(islands)
    again = launch(islands, "job", ONE, f"{STEADY} {LONG} --early-stop=patience=1 --wait")
    step = again.status()["trained_step"]
    succeed(islands, "launch", "--resume-run=job", "--wait")
    assert again.status()["trained_step"] == step
    changes = "--early-stop=patience=2", "--save-steps=4", "--no-load-best-model-at-end"
    succeed(islands, "launch", "--resume-run=job", "--wait", *changes)
    assert distance(again.output, export(run, "last")) == 0
    assert list(listed(again))[-3:] == list(listed(run))[-3:]


@pytest.mark.slow(reason="starts a run twice")
def test_the_last_epoch_becomes_a_saved_version_when_the_run_is_made_longer(islands):
    write_noise(islands)
    job = launch(islands, "job", ONE, f"{STEADY} --epochs=2 --save-epochs=1 --wait")
    first = shutil.copytree(job.output, islands.folder / "first")
    assert distance(export(job, 4), first) == 0
    succeed(islands, "launch", "--resume-run=job", "--epochs=3", "--wait")
    assert [name for name in listed(job) if name != "best"] == [2, 4, "last"]
    assert distance(job.folder / "versions/step-000000004", first) == 0


def test_the_last_weights_do_not_wait_for_the_upload_of_a_version(islands):
    """No node empties this outbox, as if the upload took for ever."""
    write_noise(islands)
    flags = "--max-steps=20000 --save-steps=20 --save-total-limit=1000 --no-load-best-model-at-end"
    job = launch(islands, "job", ONE, f"{STEADY} {flags}")
    (outbox := job.folder / "islands/0/outbox").mkdir(parents=True)
    job.until(lambda: any(outbox.iterdir()), "a request to upload")
    succeed(islands, "stop-run", "job")
    job.expect_end("STOPPED")
    assert job.status()["delivered_step"] == job.status()["trained_step"] >= 20


def test_training_does_not_wait_for_a_best_version_that_decides_nothing(islands):
    write_noise(islands)
    (outbox := islands.folder / "out/outbox").mkdir(parents=True)
    inputs = f"--model={islands.model}", f"--data={islands.rows}", f"--val-data={islands.heldout}"
    flags = f"{STEADY} --max-steps=100 --out-dir=out".split()
    succeed(islands, "learner", *inputs, *islands.backend, *flags)
    assert any(outbox.iterdir())


def test_a_version_that_the_limit_will_discard_is_not_waited_for(islands):
    write_noise(islands)
    (islands.folder / "out/outbox").mkdir(parents=True)  # No node empties it.
    flags = f"{STEADY} --max-steps=12 --save-steps=3 --save-total-limit=1 --out-dir=out".split()
    inputs = f"--model={islands.model}", f"--data={islands.rows}"
    succeed(islands, "learner", *inputs, *islands.backend, *flags)
    saved = islands.folder.glob("out/*versions/*")
    assert [f"{one.parent.name}/{one.name}" for one in saved] == ["versions/step-000000009"]


@VARIANT
def test_a_fleet_has_the_versions_of_one_island(run, islands):
    write_noise(islands)
    flags = f"{LONG} --save-steps=4 --save-total-limit=3 --early-stop=patience=2"
    fleet = launch(
        islands, "job", TWO, f"{STEADY} {flags} --exchange=gradients --wire-dtype=f32 --max-lag=0"
    )
    fleet.expect_end("STOPPED")
    own, versions = listed(run), listed(fleet)
    for key in "step", "epoch":
        assert [row[key] for row in versions.values()] == [row[key] for row in own.values()]
    apart = distance(export(run, "best"), export(run, "last"))
    assert all(distance(export(fleet, one), export(run, one)) < 0.01 * apart for one in own)


@pytest.mark.slow(reason="another kind of fleet")
def test_islands_that_exchange_weights_save_and_deliver_merged_versions(islands):
    write_noise(islands)
    flags = "--max-steps=2000 --eval-steps=10 --save-steps=10 --early-stop=patience=3"
    fleet = launch(
        islands, "job", TWO, f"{STEADY} {flags} --exchange=weights --sync-interval-steps=4"
    )
    fleet.expect_end("STOPPED")
    versions = listed(fleet)
    # The islands train on until the final merge, whose weights may be the best of all.
    best = versions["best"]
    assert best["step"] == fleet.status()["delivered_step"]
    assert best["score"] == min(row["score"] for row in versions.values())
    assert distance(fleet.output, export(fleet, "best")) == 0
    step = next(iter(versions))
    saved = fleet.json(f"versions/step-{step:09}/yeto_manifest.json")
    assert saved["score"]["eval_loss"] == pytest.approx(versions[step]["score"], abs=1e-4)
    if best["step"] != versions["last"]["step"]:
        assert distance(fleet.output, fleet.folder / f"versions/step-{best['step']:09}") == 0
    note = json.loads(bytes.fromhex(fleet.json("syncer/MANIFEST.json")["note"]))
    assert note["evaluator"]["worse_in_a_row"] == 3


@VARIANT
def test_a_lost_optimizer_state_and_a_lost_best_version_are_problems(islands):
    write_noise(islands)
    first = launch(islands, "job", ONE, f"{STEADY} --max-steps=40")
    first.expect_end("SUCCEEDED")
    for folder in "snapshots", "best":
        shutil.rmtree(first.folder / "islands/0" / folder)
    succeed(islands, "launch", "--resume-run=job", "--max-steps=44", "--wait")
    assert {"optimizer_reset", "version_lost"} <= set(codes(first.status()))
    summary = first.json("artifacts/summary.json")
    assert codes(summary) == codes(first.status())
    assert summary["heldout_loss_best"] == pytest.approx(listed(first)["best"]["score"], abs=1e-4)
