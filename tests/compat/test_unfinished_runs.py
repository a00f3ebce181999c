# SPDX-License-Identifier: Apache-2.0
"""Runs that earlier releases left unfinished resume whole; see unfinished/README.md."""

import json
import re
import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file
from shared.combinations import VARIANT
from shared.releases import stored_files
from shared.runs.islands import RunOf, islands  # noqa: F401

NOTICE = "continues under today's rules"
BETA2 = 0.999


class StoredRun:
    """A copy of the run and of its inputs."""

    def __init__(self, islands, name):  # noqa: F811
        islands.use_torch()
        self.islands, self.name, self.frozen = islands, name, stored_files("unfinished")
        (self.original,) = self.frozen.glob(f"runs/{name}.*")
        self.folder = shutil.copytree(self.original, islands.home / "runs" / self.original.name)
        self.last = self.stored(f"{name}-last")
        self.places = {}
        flags = json.loads((self.original / "run.json").read_text())["flags"]
        for flag in flags.keys() & {"model", "data", "val-data"}:
            leaf = flags[flag]["text"].rpartition("/")[2]
            root = stored_files({"model": "cdee151", "moe": "57f95b6"}.get(leaf, "unfinished"))
            self.places[flag] = islands.folder / "inputs" / leaf
            self.places[flag].parent.mkdir(exist_ok=True)
            copy = shutil.copytree if (root / leaf).is_dir() else shutil.copy
            copy(root / leaf, self.places[flag])
        self.place_flags = [f"--{flag}={path}" for flag, path in self.places.items()]

    def stored(self, name):
        return json.loads((self.frozen / "json" / f"{name}.json").read_text())

    def yeto(self, *words, code=0):
        done = self.islands(*map(str, words))
        said = done.stdout + done.stderr
        assert done.returncode == code, said + self.islands("logs", self.name).stdout[-3000:]
        return said

    def resume(self, *flags, code=0):
        waits = [] if "--dry-run" in flags else ["--wait"]
        line = "launch", "--resume-run", self.name, *self.place_flags, *flags, *waits
        return self.yeto(*line, code=code)

    def new_steps(self, seat=0, folder=None):
        path = (folder or self.folder / f"islands/{seat}") / "metrics.jsonl"
        return [one for one in map(json.loads, path.read_text().splitlines()) if "event" not in one]

    def snapshot(self):
        return max(self.original.glob("islands/0/snapshots/step-*"))

    def expect_one_step_later(self, island):
        """The newest snapshot of `island` is one step of AdamW away from the stored state."""
        before, after = self.snapshot(), max(island.glob("snapshots/step-*"))
        assert int(after.name[5:]) == self.last["step"] + 1
        old, new = (load_file(one / "optimizer-0.safetensors") for one in (before, after))
        assert old.keys() == new.keys()
        for key in old:
            if key.endswith("/exp_avg"):
                gradient = (new[key] - 0.9 * old[key]) / 0.1
                expected = BETA2 * old[f"{key}_sq"] + (1 - BETA2) * gradient**2
                np.testing.assert_allclose(new[f"{key}_sq"], expected, rtol=1e-3, atol=1e-20)
            elif key.endswith("/step"):
                assert new[key] == old[key] + 1
        old = load_file(self.original / "islands/0/adapter/adapter_model.safetensors")
        if self.name == "renamed":  # Only its results have the names of the published class.
            old = {name.replace("language_model.", ""): one for name, one in old.items()}
        new = load_file(after / "params-0.safetensors")
        assert old.keys() == new.keys()
        trained = [name for name in old if ".lora_B." in name]
        distance = sum(np.abs(new[name] - old[name]).sum() for name in trained)
        assert 0 < distance < 0.2 * sum(np.abs(old[name]).sum() for name in trained)


def variants(first, *others):
    return [first, *(pytest.param(name, marks=VARIANT) for name in others)]


@pytest.mark.parametrize("name", variants("renamed", "towers", "experts", "unet", "long", "packed"))
def test_a_run_keeps_its_tensors_weights_and_moments(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    step = run.last["step"]
    assert run.resume(f"--local-steps={step + 1}").count(NOTICE) == 1
    run.expect_one_step_later(run.folder / "islands/0")
    assert NOTICE not in run.resume(f"--local-steps={step + 2}")
    assert [one["step"] for one in run.new_steps()] == [step + 1, step + 2]


@pytest.mark.parametrize("name", variants("experts", "renamed", "unet"))
def test_a_learner_without_launch_resumes_a_snapshot(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    flags = {
        "experts": "--seq-len=64 --base-quantization=nf4",
        "renamed": "--seq-len=256",
        "unet": "--model-kind=diffusion --resolution=16 --lora-targets=attention",
    }[name].split()
    flags += ["--lora-r=2", f"--resume-from={run.snapshot()}", "--out-dir=alone"]
    run.yeto("learner", *run.place_flags, *flags, f"--local-steps={run.last['step'] + 1}")
    run.expect_one_step_later(islands.folder / "alone")


@pytest.mark.parametrize("name", variants("topics", "experts"))
def test_a_new_launch_resumes_a_snapshot(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    flags = ["--seq-len=64", "--lora-r=2", "--epochs=2", "--log-every=1"]
    flags += ["--base-quantization=nf4"] * (name == "experts")
    source = f"--resume-from={max(run.folder.glob('islands/0/snapshots/step-*'))}"
    run.yeto(
        "launch", "--name=again", "--gpu=local:1xcpu", *run.place_flags, *flags, source, "--wait"
    )
    first = run.new_steps(folder=islands.home / "runs/again/islands/0")[0]
    assert first["step"] == run.last["step"] + 1
    assert first["lr"] == pytest.approx(run.last["lr"], rel=0.02)


# The examples of an epoch then and today, and the epochs.
DATA = {
    "long": (400, 700, 2),
    "splits": (600, 400, 2),
    "topics": (400, 600, 2),
    "packed": (600, 600, 2),
    "shards": (600, 600, 1),
}


@pytest.mark.parametrize("name", variants(*DATA))
def test_a_corrected_run_continues_at_the_same_share_of_its_data(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    then, now, epochs = DATA[name]
    stored = json.loads((run.original / "run.json").read_text())["check"]
    states = run.original.glob("islands/*/snapshots/step-*/state.json")
    tokens = [json.loads(path.read_text())["tokens"] for path in sorted(states)]
    share = sum(tokens) / (epochs * stored["tokens"])

    assert run.resume().count(NOTICE) == 1
    check = json.loads((run.folder / "resumed.json").read_text())["check"]
    assert (stored["trainable_rows"], check["trainable_rows"]) == (then, now)
    steps = [run.new_steps(seat) for seat in range(len(tokens))]
    trained = sum(one[-1]["tokens"] - old for one, old in zip(steps, tokens, strict=True) if one)
    remaining, trained = 1 - share, trained / (epochs * check["tokens"])
    if name == "splits":  # Its islands repeat the rows of pushes that came too late.
        rows = json.loads((run.original / "syncer/MANIFEST.json").read_text())["data"]["settled"]
        remaining = 1 - sum(one["count"] for one in rows) / (epochs * then)
        trained = len(RunOf(islands, name, None).positions("complete")) / (epochs * now)
    assert trained == pytest.approx(remaining, abs=0.01)
    assert steps[0][0]["step"] == run.last["step"] + 1
    assert steps[0][0]["progress"] == pytest.approx(share, abs=0.02)


@pytest.mark.parametrize("name", variants("sketches", "mixture"))
def test_a_run_whose_rules_are_unchanged_has_its_old_losses(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    assert NOTICE not in run.resume()
    old, new = run.stored(name), run.new_steps()
    for keys, count in (("step", "tokens", "lr"), None), (("loss", "grad_norm"), 4):
        for key in keys:
            values = [[one[key] for one in steps[:count]] for steps in (old, new)]
            assert values[1] == pytest.approx(values[0], rel=1e-3), key


@pytest.mark.parametrize("name, file", [("splits", "train.jsonl"), ("splits", "test.jsonl")])
def test_other_tokens_are_refused_if_a_file_has_changed(islands, name, file):  # noqa: F811
    run = StoredRun(islands, name)
    path = run.places["data"] / file
    path.write_text(path.read_text().replace("seven", "nine", 1))
    assert "has changed since the run started" in run.resume("--dry-run", code=64)


@pytest.mark.parametrize("name", ["splits", "topics"])
def test_verify_knows_the_folder_that_a_result_was_trained_on(islands, name):  # noqa: F811
    run = StoredRun(islands, name)
    line = "verify", run.folder / "islands/0/adapter", f"--data={run.places['data']}", "-o", "json"
    links = json.loads(run.yeto(*line))["links"]
    assert [one["verdict"] for one in links if one["link"] == "data"][0] == "ok"


def test_a_merge_into_the_nf4_base_leaves_experts_that_were_not_quantized(islands):  # noqa: F811
    run = StoredRun(islands, "experts")
    base = f"--base={run.places['model']}"
    run.yeto("merge", run.folder / "islands/0/adapter", base, "--nf4-base", "--out=merged")
    new = load_file(islands.folder / "merged/model.safetensors")
    old = load_file(run.frozen / "merged/experts.safetensors")
    assert old.keys() == new.keys()
    for name in old:
        np.testing.assert_allclose(new[name], old[name], atol=1e-6)


def test_a_removed_flag_is_refused_but_a_config_with_its_key_opens(islands):  # noqa: F811
    line = "shape", "--offline", "--gpu=aws:1xh100", "--model=llama31-8b", "--tokens=60M"
    refused = islands(*line, "--recipe-version=5")
    assert refused.returncode == 64 and "remove it: a new run has today's rules" in refused.stderr

    keys = 'recipe-version: "5"\ngrace_tau: 4\nfragment-pattern: binpack\ngrace_gamma: .8\n'
    (islands.folder / "pinned.yaml").write_text(keys)
    pinned, plain = islands(*line, "--config=pinned.yaml"), islands(*line).stdout
    assert pinned.returncode == 0 and re.sub(r"note .*pinned.yaml.*\n", "", pinned.stdout) == plain
    warned = re.findall(r"pinned.yaml: (\S+) has no effect", pinned.stdout)
    assert warned == ["recipe-version", "grace_tau"]
    printed = islands("launch", "--config=pinned.yaml", "--print-config")
    assert re.findall(r"pinned.yaml: (\S+) has no effect", printed.stderr) == warned
