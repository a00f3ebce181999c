# SPDX-License-Identifier: Apache-2.0
"""Manifests, snapshot recipes and contracts follow from the roles in the flag table."""

import dataclasses
import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save_file
from shared.paths import ROOT
from shared.releases import stored_files

from yeto.learner.manifest import Contents, Provenance, seal, trained_by
from yeto.learner.options import FLAGS, parse
from yeto.learner.snapshots.recipe import contract, recipe
from yeto.migrate.kept import kept_options

NEEDED = ["--model=m", "--data=d", "--out-dir=o"]
FACTS = {"base": "b", "tokenizer": "t", "data": "d", "targets": "q_proj", "mixture": "[]"}


def sealed(folder, options, old):
    """The manifest that the learner writes for the facts of the manifest `old`."""
    base, run = old["base"], old["run"]
    model = SimpleNamespace(
        source=base["source"],
        id="/somewhere/model",
        name="model",
        public_name="./model",
        place="/somewhere/model",
        path=Path("/somewhere/model"),
        revision=base["revision"],
        tokenizer_digest=lambda: base["tokenizer_sha256"],
    )
    provenance = Provenance(
        base=model,
        tokenizer=None,
        base_sha256=base["tree_sha256"],
        template_sha256=base["template_sha256"],
        cache_sha256=old["cache_sha256"],
        data=old["data"],
        global_step=run["global_step"],
        run_tokens=run["tokens"],
        run_targets=run["targets"],
        score=(old["score"]["eval_loss"], old["score"]["eval_targets"]),
        trained=True,
    )
    adapter = old["adapter"]
    contents = Contents(adapter["targets"], adapter["tensors"], adapter["values"], True)
    names = ("m.q.lora_A.weight", "m.q.lora_B.weight")
    save_file({n: np.ones((2, 2), np.float32) for n in names}, folder / "adapter_model.safetensors")
    seal(folder, options, provenance, contents)
    return json.loads((folder / "yeto_manifest.json").read_text())


def released_island():
    """The options and the manifest of an island of the run that release 0.1.0 stored."""
    run = stored_files("cdee151") / "runs/stopped.dzxg5n"
    record = json.loads((run / "run.json").read_text())
    names = {flag.name for flag in FLAGS}
    flags = {n: f["text"] for n, f in record["flags"].items() if n.replace("-", "_") in names}
    argv = [f"--{name}={text}" for name, text in flags.items()]
    argv += [f"--run-dir={run}", f"--run-id={record['run_id']}", "--seat=0", "--seats=2"]
    return parse(argv), json.loads((run / "islands/0/adapter/yeto_manifest.json").read_text())


def test_the_manifest_says_what_the_release_wrote(tmp_path):
    options, old = released_island()
    new = sealed(tmp_path, options, old)
    assert new["base"].pop("path").startswith("sha256:")
    for key in old.keys() - {"created_utc", "code", "files", "tree_sha256", "recipe"}:
        assert new[key] == old[key], key
    kept = {name: value for name, value in old["recipe"].items() if not name.startswith("tls_")}
    del kept["fragment_pattern"], kept["pack_lookahead"]  # CHANGELOG.md has the upgrade step.
    assert {name: new["recipe"][name] for name in kept} == kept
    page = (ROOT / "docs/formats/manifest.md").read_text()
    for part in (new, *(new[key] for key in ("run", "base", "adapter", "score", "code"))):
        assert [key for key in part if f"`{key}`" not in page] == []


def test_the_snapshot_recipe_has_all_that_the_release_compared():
    options, _ = released_island()
    (path,) = stored_files("cdee151").glob("runs/*/islands/0/snapshots/*/MANIFEST.json")
    old = json.loads(path.read_text())["recipe"]
    for name in ("pack_lookahead", "grad_accum", "batch_tokens"):
        del old[name]  # A step depends only on its number of examples.
    new = recipe(options, {name: old[name] for name in (*FACTS, "template_sha256")})
    assert {name: new[name] for name in old} == old


def test_the_contract_is_the_text_that_checkpoints_hold_digests_of():
    assert contract(parse(NEEDED), FACTS) == {
        "base-model": "b",
        "tokenizer": "t",
        "recipe": '{"alpha": 32.0, "base_quantization": "none", "dora": false, "dropout": 0.0, '
        '"mixture": "[]", "overlong": "drop", "r": 16, "rslora": false, "seed": 0, '
        '"targets": "q_proj", "train_modules": [], "tuning": "lora", "untie": false}',
        "data": "d",
        "seq-len": "2048",
        "loss": "cross_entropy",
    }


@pytest.mark.parametrize(
    ("kind", "names"),
    [
        ("--training-mode=dpo", "beta loss_type loss_weights training_mode"),
        ("--training-mode=kto", "beta desirable_weight training_mode undesirable_weight"),
        (
            "--model-kind=diffusion",
            "bucket_by_shape caption_dropout diffusion_loss_weighting diffusion_min_snr_gamma "
            "first_frame flow_shift fps frame_extraction height instance_prompt model_kind "
            "num_frames resize_mode resolution timestep_sampling training_guidance trigger_word "
            "width",
        ),
    ],
)
def test_a_new_flag_that_is_not_given_leaves_the_contract_of_stored_runs(kind, names):
    found = json.loads(contract(parse([*NEEDED, kind]), FACTS)["loss"])
    assert list(found) == names.split(), "add the new flag to _RECORDED_ONLY_IF_SET"


def test_nothing_that_is_stored_holds_the_path_of_a_secret(tmp_path):
    secrets = {flag.name for flag in FLAGS if flag.role == "secret"}
    assert secrets >= {f.name for f in FLAGS if f.name.startswith("tls_")} | {"token_file"}
    options, old = released_island()
    options = dataclasses.replace(options, **dict.fromkeys(secrets, "keys/private.pem"))
    for stored in (
        sealed(tmp_path, options, old),  # Also what the description in a checkpoint holds.
        trained_by(options),  # The flags of a snapshot.
        recipe(options, FACTS),
        contract(options, FACTS),
    ):
        assert "private.pem" not in json.dumps(stored)


@pytest.mark.parametrize("mode", ["sft", "dpo", "kto", "rl"])
def test_a_recipe_of_today_keeps_no_earlier_default(mode):
    assert kept_options(trained_by(parse([*NEEDED, f"--training-mode={mode}"]))) == {}
