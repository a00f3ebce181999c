# SPDX-License-Identifier: Apache-2.0
"""yeto-rl-export on what the real trainer leaves behind. Transformers and PEFT load each result,
and must give the trainer's log-probs."""

import json
import shutil
import subprocess
import sys

import pytest
import torch
from shared.models.model_fixtures import make_family, stir
from shared.rl.rl_trainer_fixtures import make_sample, native, open_plain, rl_options
from transformers import AutoTokenizer

from yeto.learner.manifest import Provenance, RlProvenance
from yeto.learner.snapshots import snapshot
from yeto.learner.versions.publish import publish_description
from yeto.rl.export import DESCRIPTION, DESCRIPTION_IN_CUT, main
from yeto.rl.releases import Publisher
from yeto.rl.stores import trainer_store

IDS = [5, 17, 101, 33, 9, 64, 12]
SPEC, DATA = "a" * 64, "d" * 64
FLAGS = {
    "adapter": [],
    "model": ["--tuning", "full", "--rl-release-format", "delta"],
    "merged-model": ["--rl-release-format", "full"],
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    folder = tmp_path_factory.mktemp("export") / "base"
    make_family(folder, "llama", tie_word_embeddings=True)
    return folder


class Run:
    """Versions 0 to 2 as releases and as cuts."""

    def __init__(self, base, root, kind):
        self.base, self.root = base, root
        self.logprobs = {"release": {}, "cut": {}}  # Only a release is rounded to bf16.
        trainer = native(base, *FLAGS[kind]).trainer
        self.base_sha256 = trainer.base_digest.result()
        rl = RlProvenance("grpo", SPEC, ["math"], None, 0, 0.5)
        known = trainer.base, None, self.base_sha256, "b" * 64, DATA, [], None, 0, 0, None, False
        options, description = rl_options(base, *FLAGS[kind]), root / DESCRIPTION
        publish_description(
            description, options, Provenance(*known, rl), trainer.contents(), trainer.save_config
        )
        self.store = trainer_store(None, root, "r1", 0)
        self.store.put(DESCRIPTION, description)
        digests = {"base": self.base_sha256, "algorithm": SPEC, "data": DATA}
        releases = self.store.child("releases")
        publisher = Publisher(releases, root, trainer.release_kind, 16, 3, digests)
        writer = snapshot.Writer(root / "islands" / "0" / "snapshots", 3, {})
        for version in range(3):
            stir(trainer.parameters(), 0.02 + 0.01 * version)
            probe = trainer.export(root / "weights", IDS)
            (scores,) = trainer.forward([make_sample(IDS, [0] + [1] * (len(IDS) - 1))])
            self.logprobs["release"][version] = torch.tensor(probe.logprobs)
            self.logprobs["cut"][version] = torch.tensor(scores.logprobs)
            self.release = publisher.publish(root / "weights", version, probe)
            tensors = {"params-0.safetensors": dict(trainer.state_dict().parameters)}
            blobs = {DESCRIPTION_IN_CUT: description.read_bytes()}
            writer.take(snapshot.State(version, 100 * version, tensors, {}, blobs))
            writer.wait()

    def check(self, out, version, source="release"):
        """Returns the manifest."""
        ids = torch.tensor(IDS)
        with torch.no_grad():
            scores = open_plain(self.base, out)(ids[None]).logits[0, :-1].log_softmax(-1)
        got = scores.gather(1, ids[1:, None])[:, 0]
        for one, wanted in self.logprobs[source].items():
            assert ((got - wanted).abs().mean() < 1e-4) == (one == version)
        text = "1+4=5"
        assert AutoTokenizer.from_pretrained(out)(text) == AutoTokenizer.from_pretrained(self.base)(
            text
        )
        subprocess.run([sys.executable, "-m", "yeto", "verify", out], check=True)
        manifest = json.loads((out / "yeto_manifest.json").read_text())
        assert (manifest["rl"]["spec_sha256"], manifest["rl"]["rounds"]) == (SPEC, version)
        assert manifest["rl"]["heldout_reward"] is None
        assert manifest["base"]["tree_sha256"] == self.base_sha256
        assert manifest["cache_sha256"] == DATA
        return manifest


@pytest.fixture(scope="module")
def runs(base, tmp_path_factory):
    return {kind: Run(base, tmp_path_factory.mktemp(kind), kind) for kind in FLAGS}


@pytest.mark.parametrize("kind", FLAGS)
def test_a_release_becomes_an_artifact(runs, tmp_path, kind, capfd):
    run, out = runs[kind], tmp_path / "out"
    assert main([f"--out={out}", f"--run-dir={run.root}", "--run-id=r1", "--o=json"]) == 0
    printed = json.loads(capfd.readouterr().out)
    manifest = run.check(out, 2)
    assert manifest["kind"] == printed["kind"] == kind
    assert manifest["rl"]["source"] == {
        "kind": "release",
        "name": run.release.key,
        "sha256": run.release.sha256,
    }
    assert list(tmp_path.iterdir()) == [out]


@pytest.mark.parametrize("kind", ["adapter", "model"])
@pytest.mark.parametrize(
    ("place", "version"),
    [("{}", 2), ("{}/islands/0/snapshots/step-000000001", 1)],
)
def test_a_cut_becomes_an_artifact(runs, tmp_path, kind, place, version):
    run, out = runs[kind], tmp_path / "out"
    assert main([f"--out={out}", "--source=cut", f"--from={place.format(run.root)}"]) == 0
    manifest = run.check(out, version, "cut")
    assert (manifest["kind"], manifest["run"]["tokens"]) == (kind, 100 * version)


@pytest.mark.slow(reason="it needs a process of its own, because others fork this one")
def test_an_older_cut_is_fetched_from_the_checkpoint_store(runs, tmp_path):
    run, copies = runs["adapter"], tmp_path / "r1" / "seat-0"
    copies.mkdir(parents=True)
    for path in run.root.glob("islands/0/snapshots/*/*"):
        shutil.copyfile(path, copies / f"{path.parent.name}.{path.name}")
    flags = ["--source=cut", "--version=1", f"--from=file://{tmp_path}/r1", f"--out={tmp_path}/out"]
    subprocess.run([sys.executable, "-m", "yeto.rl.export", *flags], check=True)
    run.check(tmp_path / "out", 1, "cut")


def test_an_older_release_is_merged_from_the_store_alone(runs, tmp_path):
    run, out = runs["adapter"], tmp_path / "out"
    store = shutil.copytree(run.store.url, tmp_path / "trainer-0")
    flags = [f"--from={store}/releases", "--version=1", "--merge=true", f"--base={run.base}"]
    assert main([f"--out={out}", *flags]) == 0
    assert run.check(out, 1)["kind"] == "merged-model"


def test_without_a_description_the_base_gives_the_tokenizer(runs, tmp_path, capfd):
    run, out = runs["model"], tmp_path / "out"
    shutil.copytree(f"{run.store.url}/releases", tmp_path / "store" / "releases")
    flags = [f"--out={out}", f"--from={tmp_path}/store"]
    assert main(flags) == 66 and "--base" in capfd.readouterr().err
    assert main([*flags, f"--base={run.base}"]) == 0
    assert run.check(out, 2)["kind"] == "model"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--version=7"], "the newest are 0, 1, 2; --rl-keep-releases"),
        (["--version=7", "--source=cut"], "the newest are 0, 1, 2; --snapshot-keep"),
        (["--version=1", "--source=checkpoint"], "has no policy versions"),
        (["--merge=true"], "no adapter to merge"),
        (["--base=x"], "--base is not needed"),
    ],
)
def test_what_cannot_be_exported_is_refused(runs, tmp_path, capfd, flags, message):
    assert main([f"--out={tmp_path}/out", f"--from={runs['model'].root}", *flags]) != 0
    assert message in capfd.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("source", "pattern"),
    [
        ("release", "rl/*/releases/*.data"),
        ("release", f"rl/*/{DESCRIPTION}"),
        ("cut", "islands/0/snapshots/*/params-*"),
    ],
)
def test_a_damaged_source_gives_no_output(runs, tmp_path, source, pattern):
    root = shutil.copytree(runs["adapter"].root, tmp_path / "run")
    for path in root.glob(pattern):
        content = bytearray(path.read_bytes())
        content[len(content) // 2] ^= 1
        path.write_bytes(content)
    assert main([f"--out={tmp_path}/out", f"--from={root}", f"--source={source}"]) == 82
    assert list(tmp_path.iterdir()) == [root]


def test_a_folder_with_files_is_not_overwritten(runs, tmp_path):
    (tmp_path / "mine").touch()
    assert main([f"--out={tmp_path}", f"--from={runs['adapter'].root}"]) == 64
