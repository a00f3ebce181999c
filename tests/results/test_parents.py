# SPDX-License-Identifier: Apache-2.0
"""Goal: a run begins from an adapter or a snapshot, wherever that lies, and says so in its result.

Method: the real syncer and learners on a tiny model (test_islands.py); a store in a folder, and a
Hub on loopback.
"""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest
from shared.combinations import VARIANT
from shared.hub_server import Hub, hub
from shared.runs.islands import Islands, RunOf, islands
from shared.runs.resuming import ENDLESS, steps_of

assert islands and hub  # fixtures


def manifest_of(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "yeto_manifest.json").read_text())


def finished(islands: Islands, name: str, *flags: str) -> RunOf:
    run = islands.launch(name, 1, *flags, exchange="weights")
    assert run.wait_for_end()["state"] == "SUCCEEDED", run.json("state.json")
    return run


def refusal(islands: Islands, *flags: str) -> str:
    done = islands(
        "launch", "--gpu", "local:1xcpu", "--cluster-prefix", "refused", "--model",
        str(islands.model), "--data", str(islands.rows), *islands.backend, *flags,
    )  # fmt: skip
    assert done.returncode != 0, done.stdout
    assert not (islands.home / "runs" / "refused").exists()
    return done.stderr


@VARIANT
def test_a_branch_begins_with_its_parents_weights_and_names_it(islands: Islands, hub: Hub) -> None:
    parent = finished(islands, "parent", "--local-steps", "8", "--inner-lr", "0.01")
    known = manifest_of(parent.output)
    assert known["parent"] is None and known["recipe"]["outer"] == "direct"  # one island
    digest = known["tree_sha256"]

    # From a folder, with another rate and order; the adapter's form is its parent's.
    more = ["--local-steps", "4", "--inner-lr", "0.001", "--seed", "9"]
    child = finished(islands, "child", "--branch-from", str(parent.output), *more)
    made = manifest_of(child.output)
    assert made["adapter"]["r"] == known["adapter"]["r"] == 4
    assert (made["parent"]["mode"], made["parent"]["tree_sha256"]) == ("branch", digest)
    assert made["parent"]["run_id"] == known["run"]["id"]
    assert ["inner_lr", 0.01, 0.001] in made["parent"]["differences"]
    before = json.loads((child.output / "summary.json").read_text())["heldout_loss_before"]
    after = json.loads((parent.output / "summary.json").read_text())["heldout_loss_after"]
    assert abs(before - after) < 1e-5, "it begins where its parent stopped"
    seen = islands("verify", str(child.output), "--adapter", str(parent.output), "--deep")
    assert seen.returncode == 0 and "adapter    ok" in seen.stdout, seen.stdout

    best = islands.folder / "best"
    done = islands("export", "--checkpoint", str(child.folder), "--version=best", f"--out={best}")
    assert done.returncode == 0, done.stderr
    assert manifest_of(best)["parent"] == made["parent"]
    alone = shutil.copytree(child.folder / "syncer", islands.folder / "elsewhere" / "checkpoint")
    assert islands("export", f"--checkpoint={alone}", "--out=last").returncode == 0
    assert manifest_of(islands.folder / "last")["parent"] == made["parent"]

    for key in ("ours", "theirs"):
        make = f"openssl genpkey -algorithm ed25519 -out {key}.key"
        make += f" && openssl pkey -in {key}.key -pubout -out {key}.pub"
        subprocess.run(make, shell=True, cwd=islands.folder, check=True)
    assert islands("sign", str(parent.output), "--signing-key", "ours.key").returncode == 0

    # From a store and from the Hub it is the same, once it is proven.
    place = islands.folder / "store" / "adapter"
    place.mkdir(parents=True)
    files = {path.name: path.read_bytes() for path in parent.output.iterdir()}
    for name, content in files.items():
        (place / name).write_bytes(content)
    commit = hub.add("org/adapter", files)
    environment = hub.environment(islands.folder / "hub-home")
    islands.env |= {key: value for key, value in environment.items() if key.startswith("HF_")}
    for number, where in enumerate((f"file://{place}", f"hf://org/adapter@{commit}")):
        assert "--adapter-sha256" in refusal(islands, "--branch-from", where)
        wrong = ["--branch-from", where, "--adapter-sha256", "0" * 64]
        assert f"found {digest}" in refusal(islands, *wrong)
        wrong = ["--branch-from", where, "--adapter-signer", "theirs.pub"]
        assert "signed by a key other than" in refusal(islands, *wrong)
        proof = ["--adapter-signer", "ours.pub"] if number else ["--adapter-sha256", digest]
        flags = ["--branch-from", where, *proof, "--lora-targets", "auto", *more]
        again = finished(islands, f"remote-{number}", *flags)
        assert manifest_of(again.output)["parent"]["tree_sha256"] == digest
    assert "full 40-character commit hash" in refusal(
        islands, "--branch-from", "hf://org/adapter", "--adapter-sha256", digest
    )


@VARIANT
def test_a_training_goes_on_from_a_snapshot_only_as_it_was(islands: Islands) -> None:
    first = islands.launch("first", 1, *ENDLESS, exchange="weights")
    first.wait_for_step(2)
    assert islands("down", "first").returncode == 0
    newest = sorted((first.folder / "islands/0/snapshots").glob("step-*"))[-1]
    made = int(newest.name.removeprefix("step-"))
    assert made > 0

    same = ["--seq-len", "128", "--micro-batch-size", "2", "--grad-accum", "1", "--lora-r", "4"]
    same += ["--fragments", "4", "--sync-interval-steps", "4", "--val-data", str(islands.heldout)]
    changed = ["--seed", "4", "--inner-lr", "0.5", "--outer", "sgd", "--matrix-merge", "avg"]
    text = refusal(islands, "--resume-from", str(newest), *same, *ENDLESS, *changed)
    for difference in ("--seed: 0 → 4", "--inner-lr: 0.0026 → 0.5", "--outer: direct → sgd"):
        assert difference in text, text
    assert "--matrix-merge: rda → avg" in text
    assert text.count("error[E_CONFLICT]") == 4, text
    assert "pass --seed 0" in text and "--branch-from" not in text, "it takes no snapshot"

    second = islands.launch("second", 1, "--resume-from", str(newest), *ENDLESS, exchange="weights")
    second.wait_for_step(2)
    assert islands("stop-run", "second", "--timeout", "60").returncode == 0
    assert second.wait_for_end()["state"] == "STOPPED", second.json("state.json")
    steps = [row["step"] for row in steps_of(second, 0)]
    assert steps == list(range(made + 1, made + 1 + len(steps))) and steps
    parent = manifest_of(second.output)["parent"]
    assert (parent["mode"], parent["kind"]) == ("resume", "snapshot")
    seen = islands("verify", str(second.output), "--adapter", str(newest))
    assert seen.returncode == 0 and "snapshot   ok" in seen.stdout, seen.stdout

    weights = ["--resume-from", str(second.output), *same, *ENDLESS]
    text = refusal(islands, *weights)
    assert "holds only weights" in text and "add --allow-weights-only" in text
    text = refusal(islands, *weights, "--seed", "4")
    assert "add --allow-weights-only" not in text and "--branch-from in place of" in text
    text = refusal(islands, *weights, "--allow-weights-only", "--lora-alpha", "5")
    assert "pass --lora-alpha 32" in text and "--branch-from" not in text
    targets = json.loads((second.output / "adapter_config.json").read_text())["target_modules"]
    allowed = ["--resume-from", str(second.output), "--allow-weights-only", *ENDLESS]
    # Two islands take the parent's batch and rate, but would merge in another way than one.
    allowed += ["--fragments", "4", "--sync-interval-steps", "4", "--micro-batch-size", "2"]
    allowed += ["--outer", "direct", "--wire-dtype", "f32"]
    third = islands.launch("third", 2, *allowed, "--lora-targets", ",".join(reversed(targets)))
    third.wait_for_step(1)
    assert third.json("lineage.json")["parent"]["differences"] == [["seats", 1, 2]]


@pytest.mark.slow(reason="starts PyTorch several times; lineage_tests has the rules themselves")
def test_target_modules_are_compared_by_what_they_select(islands: Islands) -> None:
    islands.use_torch()
    adapter = finished(islands, "parent", "--local-steps", "2").output
    modules = json.loads((adapter / "adapter_config.json").read_text())["target_modules"]
    resume = ["--resume-from", str(adapter), "--allow-weights-only", "--local-steps", "2"]
    for number, targets in enumerate((",".join(sorted(modules, reverse=True)), "all-linear")):
        child = islands.launch(
            f"child-{number}", 1, *resume, "--lora-targets", targets, exchange="weights"
        )
        assert child.json("lineage.json")["parent"]["differences"] == []
        assert islands("down", f"child-{number}").returncode == 0


@pytest.mark.slow(reason="a long test of a rare case")
def test_of_an_adapter_from_elsewhere_only_the_lora_settings_are_compared(islands: Islands) -> None:
    adapter = finished(islands, "parent", "--local-steps", "2").output
    (adapter / "yeto_manifest.json").unlink()
    resume = ["--resume-from", str(adapter), "--allow-weights-only", "--local-steps", "2"]
    assert "was trained with 4" in refusal(islands, *resume, "--lora-r", "8")
    child = finished(islands, "child", *resume, "--seed", "7")
    assert manifest_of(child.output)["parent"]["mode"] == "resume"
