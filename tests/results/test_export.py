# SPDX-License-Identifier: Apache-2.0
"""Goal: what a run has trained can be taken out of its checkpoint at any time, and goes anywhere.

Method: real runs of islands on a tiny model. Their checkpoints are exported while they train and
afterwards, from a folder and from an S3 server, merged, loaded in PEFT and Transformers, and sent
to that server and to a Hub on loopback.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from shared.combinations import VARIANT
from shared.hub_server import Hub, hub
from shared.models.merging import open_model
from shared.runs.islands import Islands, RunOf, islands
from shared.s3_server import S3, s3

__all__ = ["hub", "islands", "s3"]  # fixtures


class Life:
    """A finished run and its program. Something was taken out of it while it trained."""

    def __init__(self, folder: Path, s3: S3) -> None:
        self.islands = Islands(folder)
        self.islands.use_torch()
        self.islands.env |= {k: v for k, v in s3.environment().items() if k.startswith("AWS_")}
        flags = ("--epochs", "100000", "--eval-every", "0", "--checkpoint-copy", "s3://runs/copy")
        self.run: RunOf = self.islands.launch("life", 2, *flags, exchange="weights")
        self.early = folder / "early"
        self.run.wait_for_step(5)
        self.export("life", "--out", str(self.early))
        assert self.islands("stop-run", "life", "--timeout", "120").returncode == 0
        assert self.run.wait_for_end()["state"] == "STOPPED"

    def export(self, *args: str, code: int = 0, **env: str) -> dict[str, Any]:
        done = subprocess.run(
            [self.islands.program, "export", *args, "-o", "json"],
            env={**self.islands.env, **env},
            cwd=self.islands.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=900,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return json.loads(done.stdout)


@pytest.fixture(scope="module")
def life(tmp_path_factory: pytest.TempPathFactory, s3: S3) -> Iterator[Life]:
    made = Life(tmp_path_factory.mktemp("life"), s3)
    yield made
    made.islands("down", "life", "--timeout", "30")


def files_of(folder: Path) -> dict[str, bytes]:
    return {
        path.relative_to(folder).as_posix(): path.read_bytes()
        for path in sorted(folder.rglob("*"))
        if path.is_file() and path.name != "yeto_manifest.json"
    }


def manifest_of(folder: Path) -> dict[str, Any]:
    return json.loads((folder / "yeto_manifest.json").read_text())


def logits(model: Any) -> torch.Tensor:
    with torch.no_grad():
        return model.eval()(input_ids=torch.arange(40, 70)[None]).logits


def adapted(life: Life, folder: Path) -> Any:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    return PeftModel.from_pretrained(
        AutoModelForCausalLM.from_pretrained(life.islands.model), folder
    )


def test_an_export_has_the_bytes_of_what_was_delivered(life: Life, tmp_path: Path) -> None:
    told = life.export("life", "--out", str(tmp_path / "a"))
    assert told["kind"] == "adapter" and told["global_step"] == life.run.step()
    made, delivered = files_of(tmp_path / "a"), files_of(life.run.output)
    assert "adapter_model.safetensors" in made and "tokenizer.json" in made
    assert made == {name: delivered[name] for name in made}
    assert b"| their held-out loss " in made["MODEL_CARD.md"]
    manifest, theirs = manifest_of(tmp_path / "a"), manifest_of(life.run.output)
    for key in ("base", "adapter", "data", "cache_sha256", "recipe"):
        assert manifest[key] == theirs[key], key
    assert manifest["run"]["id"] == theirs["run"]["id"] and manifest["run"]["tokens"] > 0
    assert manifest["checkpoint"]["global_step"] == told["global_step"]
    seats = [seat["seat"] for seat in manifest["checkpoint"]["seats"]]
    assert seats == [0, 1] and manifest["checkpoint"]["ledger"]["merged"] > 0


def test_an_adapter_taken_out_of_a_live_run_loads_in_peft(life: Life) -> None:
    assert 5 <= manifest_of(life.early)["run"]["global_step"] < life.run.step()
    factors = [t for n, t in adapted(life, life.early).state_dict().items() if ".lora_B." in n]
    assert len(factors) > 0 and any(bool(t.any()) for t in factors)


def test_a_merged_export_answers_as_base_and_adapter(life: Life, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    told = life.export("life", "--merge", "--out", str(tmp_path / "m"))
    assert told["kind"] == "merged-model"
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "m")
    torch.testing.assert_close(
        logits(merged), logits(adapted(life, life.run.output)), rtol=1e-4, atol=1e-5
    )
    manifest = manifest_of(tmp_path / "m")
    assert manifest["checkpoint"]["global_step"] == told["global_step"]
    assert manifest["parent"]["kind"] == "adapter"


@pytest.mark.parametrize("more", [[], ["--merge"], ["--merge", "--resume"]])
def test_an_export_is_signed(life: Life, tmp_path: Path, more: list[str]) -> None:
    make = "openssl genpkey -algorithm ed25519 -out key && openssl pkey -in key -pubout -out pub"
    subprocess.run(make, shell=True, cwd=tmp_path, check=True)
    life.export("life", f"--out={tmp_path}/a", f"--signing-key={tmp_path}/key", *more)
    seen = life.islands("verify", f"{tmp_path}/a", f"--signer={tmp_path}/pub", "--deep")
    assert seen.returncode == 0, seen.stdout


def test_a_copy_of_a_checkpoint_is_exported_and_an_artifact_sent_to_a_store(
    life: Life, tmp_path: Path, s3: S3
) -> None:
    told = life.export("--checkpoint", "s3://runs/copy", "--out", str(tmp_path / "a"))
    assert told["global_step"] == life.run.step()
    told = life.export("life", "--to", "s3://runs/a/b/")
    assert told["sent"] == "s3://runs/a/b" and told["folder"] is None
    assert sorted(s3.keys("a/b")) == sorted([*files_of(tmp_path / "a"), "yeto_manifest.json"])
    again = life.export("life", "--to", "s3://runs/a/b", code=64)
    assert "the destination URL already contains objects" in again["errors"][0]["what"]


def test_an_artifact_becomes_one_commit_of_the_hub(life: Life, tmp_path: Path, hub: Hub) -> None:
    env = {k: v for k, v in hub.environment(tmp_path / "hf").items() if k.startswith("HF_")}
    refused = life.export("life", "--to", "hf://org/greeter", code=77, **env)
    assert "you are not logged in" in refused["errors"][0]["what"]
    env["HF_TOKEN"] = "hf_x"
    told = life.export("life", "--out", str(tmp_path / "a"), "--to", "hf://org/greeter", **env)
    assert told["sent"] == f"hub:org/greeter@{hub.commit('org/greeter')}"
    manifest = (tmp_path / "a" / "yeto_manifest.json").read_bytes()
    files = files_of(tmp_path / "a") | {"yeto_manifest.json": manifest}
    assert hub.files["org/greeter"] == files | {"README.md": files["MODEL_CARD.md"]}


@pytest.mark.parametrize(
    ("flags", "code", "what"),
    [
        (["life"], 64, "--out is missing"),
        (["--out", "x"], 64, "needs the name of a run"),
        (["life", "--checkpoint", "x", "--out", "x"], 64, "exclude each other"),
        (["life", "--out", "x", "--dtype", "bf16"], 64, "--dtype requires --merge"),
        (["nobody", "--out", "x"], 66, "nobody"),
        (["--checkpoint", "model", "--out", "x"], 66, "there is no checkpoint"),
        (["life", "--out", "x", "--version", "999999"], 66, "no version 999999"),
        (["life", "--out", "x", "--version", "best"], 66, "has not saved a best version"),
        (["life", "--out", "x", "--version=best", "--max-shard=1MB"], 64, "cannot be resharded"),
        (["life", "--out", "x", "--to", "hf://greeter"], 65, "model repository name is invalid"),
    ],
)
def test_refusals_say_what_is_wrong(life: Life, flags: list[str], code: int, what: str) -> None:
    error = life.export(*flags, code=code)["errors"][0]
    assert what in error["what"], error
    assert not (life.islands.folder / "x").exists()


@pytest.mark.slow(reason="trains and exports a second run")
def test_a_sharded_bf16_model_keeps_updates_that_nearest_would_lose(islands, tmp_path):
    islands.use_torch()
    base = islands.model
    open_model(base).bfloat16().save_pretrained(base)
    flags = ["--tuning", "full", "--local-steps", "4", "--inner-lr", "4e-6", "--shard", "fsdp"]
    run = islands.launch("half", "local:2x1xcpu", *flags, exchange="weights")
    assert run.wait_for_end()["state"] == "SUCCEEDED"

    def percent_kept(text):
        return float(re.search(r"([\d.]+) % of the update is kept", text)[1])

    assert percent_kept(islands("logs", "half").stdout) == pytest.approx(100, abs=10)
    assert islands("export", "half", "--out", str(tmp_path / "default")).returncode == 0
    exported = files_of(tmp_path / "default")["model.safetensors"]
    assert exported == files_of(run.output)["model.safetensors"]
    nearest = ["--out", str(tmp_path / "nearest"), "--rounding=nearest", f"--base={base}"]
    assert percent_kept(islands("export", "half", *nearest).stderr) < 50


@pytest.mark.slow(reason="trains and exports a second run")
def test_a_whole_model_is_exported_as_it_was_delivered(life: Life, tmp_path: Path) -> None:
    run = life.islands.launch(
        "whole", 1, "--tuning", "full", "--local-steps", "8", exchange="weights"
    )
    assert run.wait_for_end()["state"] == "SUCCEEDED"
    assert life.export("whole", "--out", str(tmp_path / "a"))["kind"] == "model"
    made, delivered = files_of(tmp_path / "a"), files_of(run.output)
    assert "model.safetensors" in made and "config.json" in made
    assert made == {name: delivered[name] for name in made}
    refused = life.export("whole", "--merge", "--out", str(tmp_path / "m"), code=64)
    assert "no adapter to merge" in refused["errors"][0]["what"]


@VARIANT
def test_a_run_delivers_to_the_hub(islands: Islands, tmp_path: Path, hub: Hub) -> None:
    islands.env |= {k: v for k, v in hub.environment(tmp_path).items() if k.startswith("HF_")}
    islands.env["HF_TOKEN"] = "hf_x"
    run = islands.launch("far", 1, "--local-steps", "4", output="hf://org/far@new")
    status = run.wait_for_end()
    assert status["state"] == "SUCCEEDED", run.json("state.json")
    assert run.json("state.json")["artifact"] == "hf://org/far@new"
    sent, kept = hub.files["org/far@new"], run.folder / "artifacts"
    assert sent == files_of(kept) | {
        "yeto_manifest.json": (kept / "yeto_manifest.json").read_bytes(),
        "README.md": (kept / "MODEL_CARD.md").read_bytes(),
    }
    assert "summary.json" in sent and hub.files["org/far"] == {}


@VARIANT
def test_a_run_delivers_to_a_store_again_when_it_has_gone_on(islands: Islands, s3: S3) -> None:
    islands.env |= {k: v for k, v in s3.environment().items() if k.startswith("AWS_")}
    run = islands.launch("store", 1, "--local-steps", "4", output="s3://runs/result")
    assert run.wait_for_end()["state"] == "SUCCEEDED", run.json("state.json")
    done = islands("launch", "--resume-run", "store", "--local-steps", "8")
    assert done.returncode == 0, done.stderr
    assert run.wait_for_end()["state"] == "SUCCEEDED", run.json("state.json")
    kept = [*files_of(run.folder / "artifacts"), "yeto_manifest.json"]
    assert sorted(s3.keys("result")) == sorted(kept)
