# SPDX-License-Identifier: Apache-2.0
"""Whole diffusion runs and the commands around them, on tiny pipelines with real processes."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import av
import pytest
import torch
from PIL import Image
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from shared.browser import chromium, dashboard_server, loopback_only, new_page
from shared.dashboard_checks import curves, expect_figures_of_ended_run, open_tab
from shared.paths import ROOT
from shared.runs.cli_fakes import LIMIT_S, until
from shared.runs.islands import RunOf, islands
from shared.runs.lab import lab
from shared.runs.versions import distance, export, listed

from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures  # isort: skip
from shared.diffusion.launches import WEIGHTS, launch, ok, prepare

assert lab and islands  # fixtures


def installed(yeto, name, *words):
    program = Path(os.environ["YETO_BIN"]).with_name(name)
    if not program.exists():  # A CMake build has only the one program.
        (program := yeto.folder / name).symlink_to(os.environ["YETO_BIN"])
    return subprocess.run(
        [program, *words], env=yeto.env, cwd=yeto.folder, capture_output=True, text=True
    )


def expect_dashboard(run, before, after):
    """Live, exported and as delivered, it shows the status, the held-out loss and both grids."""
    yeto, status = run.islands, run.status()
    ok(yeto("dashboard", "export", run.name, "--out=page.html"))
    files = (yeto.folder / "page.html").as_uri(), (run.output / "loss.html").as_uri()
    sizes = [list(Image.open(path).size) for path in sorted(run.output.glob("samples/*.jpg"))]
    decoded = "(all) => Promise.all(all.map((one) => one.decode().then(() => one)))"
    decoded += ".then((all) => all.map((one) => [one.naturalWidth, one.naturalHeight]))"
    with (
        loopback_only() as enter,
        dashboard_server([*enter, yeto.program], yeto.env, run.name) as server,
        chromium(enter) as browser,
    ):
        for url in (server.url, *files):
            with new_page(browser, offline=url in files) as page:
                page.goto(url)
                if url != files[1]:  # The delivered page was written before the run had ended.
                    expect_figures_of_ended_run(page, status)
                assert [y for _, y in curves(page, "Loss")["Held-out"]] == [before, after]
                assert page.locator('svg[data-island="1"] rect.down').count() == 1
                open_tab(page, "Samples")
                assert page.locator("figure img").evaluate_all(decoded) == sizes
                assert page.locator("figcaption b").all_inner_texts() == [
                    "Before training",
                    "After training",
                ]


def test_a_launch_with_default_flags_delivers_an_adapter_that_diffusers_loads(islands):
    islands.use_torch()
    flags = "--gpu=local:1xcpu", "--max-steps=4", "--name=run", "--output=out"
    ok(islands("launch", *prepare(islands, "sd3"), *flags))
    run = RunOf(islands, "run", islands.folder / "out")
    run.expect_end("SUCCEEDED")
    assert (run.step(), run.status()["problems"]) == (4, [])
    pipe = make_pipeline("sd3")
    pipe.load_lora_weights(run.output, weight_name=WEIGHTS, adapter_name="ours")
    stored = load_file(run.output / WEIGHTS)
    loaded = {
        f"transformer.{name.replace('.ours', '')}": values
        for name, values in pipe.transformer.state_dict().items()
        if "lora_" in name
    }
    torch.testing.assert_close(loaded, stored, rtol=0, atol=0)
    # B starts at 0, and a step of AdamW moves a value by about the rate, 1e-4, or less.
    moved = max(values.abs().max() for name, values in stored.items() if "lora_B" in name)
    assert 1e-4 < moved < 4e-4


@pytest.mark.slow(reason="three islands, a browser and a sampler")
def test_a_video_adapter_trains_on_two_islands_survives_a_kill_and_samples_an_mp4(islands):
    islands.use_torch()
    flags = *prepare(islands, "wan22", video=True), "--num-frames=5", "--fps=8", "--val-rows=1"
    run = launch(
        islands, "clips", *flags, "--gpu=2*local:1xcpu", "--epochs=100000", "--eval-every=0",
        "--schedule=constant", "--warmup=0", "--sync-interval-steps=4", "--min-round-ms=200",
        "--sample-prompt=a disc", "--sample-steps=2",
    )  # fmt: skip
    run.wait_for_step(2)
    os.kill(run.island(1)["pid"], signal.SIGKILL)
    run.until(lambda: (one := run.island(1))["attempt"] == 1 and one["state"] == "RUNNING", "back")
    run.wait_for_step(run.step() + 8)
    ok(islands("stop-run", "clips"))
    run.expect_end("STOPPED")
    run.expect_honest_books()
    assert run.digest(0) == run.digest(1)
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    before, after = (line["loss"] for line in lines if line.get("event") == "eval")
    assert after < before
    assert len(list(run.output.glob("samples/*.jpg"))) == 2
    expect_dashboard(run, before, after)
    manifest = json.loads((run.output / "yeto_manifest.json").read_text())
    assert (manifest["kind"], manifest["recipe"]["num_frames"]) == ("diffusion-adapter", 5)
    checked = ok(islands("verify", "clips", "--deep", "--base=pipeline", "--data=data"))
    assert re.search(r"base +ok|ok +base", checked) and re.search(r"data +ok|ok +data", checked)

    words = "--adapter=clips", "--prompt=a disc", "--steps=2", "--out=samples"
    (video,) = ok(installed(islands, "yeto-diffusion-sample", *words)).split()
    with av.open(str(islands.folder / video)) as container:
        assert [frame.width for frame in container.decode(video=0)] == [32] * 5
    words = "--adapter=clips", "--style=comfy", "--out=comfy"
    assert len(ok(installed(islands, "yeto-diffusion-export", *words)).split()) == 2

    # The syncer's checkpoint gives the same adapter, with the metadata that holds alpha.
    ok(islands("export", "clips", "--out=again"))
    first, second = (islands.folder / name / WEIGHTS for name in ("clips", "again"))
    assert all(
        torch.equal(value, load_file(second)[name]) for name, value in load_file(first).items()
    )
    assert safe_open(first, "pt").metadata() == safe_open(second, "pt").metadata()
    assert "cannot be merged" in islands("merge", "--adapter=clips", "--out=merged").stderr
    listed = ok(islands("data", "ls"))
    assert "latents of " in listed and "text embeddings of " in listed
    ok(islands("data", "gc", "--cache-max=0"))
    assert not list(islands.home.glob("cache/*.ydc"))


@pytest.mark.slow(reason="starts PyTorch and Diffusers on a host, to train and to sample")
def test_an_ssh_host_trains_a_family_of_ones_own_and_samples_it(lab):
    lab.use_torch()
    lab.add_host("box1")
    own = f"--diffusion-adapter={ROOT}/examples/diffusion/pixart.py"
    flags = *prepare(lab, "pixart"), "--gpu=ssh:1xcpu@box1", "--local-steps=4"
    assert "PixArtSigmaPipeline belongs to no supported" in lab("launch", *flags).stderr
    run = launch(
        lab, "own", *flags, own, "--sample-prompt=a disc", "--sample-steps=2", "--sample-every=0"
    )
    run.expect_end("SUCCEEDED")
    assert len(list(run.folder.glob("islands/0/samples/*.jpg"))) == 2

    words = "sample-diffusion", "--gpu=ssh:1xcpu@box1", "--adapter=own", "--prompt=a", "--out=far"
    assert "trained with --diffusion-adapter" in lab(*words).stderr
    written = ok(lab(*words, own, "--prompt=b; touch x", "--steps=2", "--count=2")).split()
    assert [Image.open(lab.folder / name).size for name in written] == [(32, 32)] * 4
    assert len({(lab.folder / name).read_bytes() for name in written}) == 4
    assert lab.is_clean("box1")


@pytest.mark.slow(reason="starts PyTorch and Diffusers on a host, twice")
def test_a_dataset_config_reaches_a_host_whose_next_run_encodes_nothing(lab):
    lab.use_torch()
    lab.add_host("box1")
    flags = *prepare(lab, "sd15")[:2], "--gpu=ssh:1xcpu@box1", "--local-steps=2", "--strict"
    flags += "--cache-store=store", "--clip-skip=2", "--max_token_length=150"
    write_pictures(lab.folder / "project/img", 2, (32, 32))
    for name, folder in ("configs/set.toml", lab.folder / "data"), ("project/dataset.toml", "img"):
        (lab.folder / name).parent.mkdir(exist_ok=True)
        subset = f"[[datasets.subsets]]\nimage_dir = '{folder}'\nnum_repeats = 3\nflip_aug = true"
        (lab.folder / name).write_text(f"[[datasets]]\nresolution = 32\n{subset}")
    for name, data, count in ("first", "configs/set.toml", 12), ("second", "project", 0):
        launch(lab, name, *flags, f"--data=./{data}").expect_end("SUCCEEDED")
        logs = ok(lab("logs", name))
        assert "files 3 times" in logs and f"latents: {count} encoded here" in logs
        assert re.search(r"data +ok|ok +data", ok(lab("verify", name, "--deep", f"--data={data}")))
    ok(lab("diffusion", "sample", "--adapter=first", "--prompt=a", "--steps=1", "--out=samples"))


@pytest.mark.slow(reason="a dozen commands that each start Python")
def test_check_preview_and_shape_need_no_training(islands):
    islands.use_torch()
    flags = prepare(islands, "flux")
    (islands.folder / "data/bad.png").write_bytes(b"\x1b[2J")
    (islands.folder / "data/bad.txt").write_text("x")
    refused = islands("data", "check", *flags)
    assert refused.returncode == 65 and "bad.png: it is none of" in refused.stderr
    found = json.loads(ok(islands("data", "check", *flags, "--max-dropped=20", "-o", "json")))
    assert (found["trainable_rows"], found["left_out"][0]["place"]) == (6, "bad.png")
    (islands.folder / "data/0.txt").write_text("a \x1b[2J disc")
    shown = ok(islands("data", "preview", *flags, "--out=sheet.png"))
    assert "0.png (32x32): a ␛[2J disc" in shown and "left out bad.png" in shown
    assert Image.open(islands.folder / "sheet.png").width > 6 * 256

    def shape(*words):
        gpu = "--gpu=aws:1xl4"
        done = islands("shape", "--model-kind=diffusion", "--offline", gpu, "-o", "json", *words)
        return done.returncode, json.loads(done.stdout)

    _, plan = shape("--model=./pipeline", "--lora-r=4")
    layers = make_pipeline("flux").transformer.named_modules()
    adapted = [
        m for n, m in layers if isinstance(m, torch.nn.Linear) and "blocks" in n and "norm" not in n
    ]
    values = sum(4 * (one.in_features + one.out_features) for one in adapted)
    assert f'"trained_values": {values}' in json.dumps(plan).replace(".0", "")
    for model in ("flux", "qwen-image", "wan21-t2v-14b"):
        ways = ["--weight-offload=off"], ["--load-in-4bit"]
        assert [shape(f"--model={model}", *more)[0] for more in ways] == [1, 0]

    assert (
        "add --model-kind diffusion" in islands("launch", "--gpu=local:1xcpu", *flags[1:3]).stderr
    )
    assert (
        "needs --model-kind diffusion" in islands("launch", "--gpu=local:1xcpu", *flags[1:]).stderr
    )


@pytest.mark.slow(reason="starts Python for each alias")
def test_every_diffusion_alias_is_planned_or_refused_by_name(islands):
    from yeto.tasks.diffusion.families import FAMILIES

    islands.use_torch()
    table = (ROOT / "src/yeto/fleet/catalogue/models.csv").read_text().splitlines()
    rows = [row.split(",") for row in table if ",diffusion," in row]
    assert all(re.match("image|video", row[-1]) for row in rows)
    for alias, _, _, family, *_ in rows:
        done = islands(
            "shape", "--model-kind=diffusion", f"--model={alias}", "--gpu=aws:8xh200", "--offline"
        )
        if family:
            assert family in FAMILIES and done.returncode == 0, done.stderr
        else:
            assert done.returncode == 65 and alias in done.stderr


@pytest.mark.slow(reason="it starts PyTorch six times")
def test_two_ranks_make_the_update_of_one_and_a_run_moves_resumes_and_branches(islands):
    islands.use_torch()
    flags = *prepare(islands, "sd3"), "--schedule=constant", "--warmup=0"
    common = *flags, "--local-steps=3", "--optimizer=sgd", "--batch-examples=2"
    for name, more in ("one", "--ranks=1"), ("two", "--ranks=2"):
        ok(islands("learner", *common, more, f"--out-dir={name}"))
    one, two = (load_file(islands.folder / name / "adapter" / WEIGHTS) for name in ("one", "two"))
    torch.testing.assert_close(one, two, atol=1e-9, rtol=1e-4)

    run = launch(islands, "first", *flags, "--gpu=local:1xcpu", "--local-steps=3")
    run.expect_end("SUCCEEDED")
    for name in ("pipeline", "data"):
        shutil.move(islands.folder / name, islands.folder / f"moved-{name}")
    places = "--model=./moved-pipeline", "--data=./moved-data"
    resume = "launch", "--resume-run=first", *places, "--local-steps=6"
    assert "--resolution" in islands(*resume, "--resolution=64").stderr
    ok(islands(*resume))
    run.expect_end("SUCCEEDED")
    assert "resuming from step-000000003" in ok(islands("logs", "first"))

    branch = "--model-kind=diffusion", *places, "--gpu=local:1xcpu", "--branch-from=first"
    ok(
        islands(
            "launch",
            *branch,
            "--resolution=64",
            "--local-steps=1",
            "--lr=1e-7",
            "--name=child",
            "--output=child",
        )
    )
    RunOf(islands, "child", islands.folder / "child").expect_end("SUCCEEDED")
    parent, child = (load_file(islands.folder / name / WEIGHTS) for name in ("first", "child"))
    torch.testing.assert_close(parent, child, atol=1e-5, rtol=0)
    dry_run = "launch", *branch[:-1], "--branch-from=child", "--dry-run", "-o", "json"
    assert "--resolution=64" in ok(islands(*dry_run))
    save_file(
        {name: child[name].clone() for name in sorted(child)[2:]},
        islands.folder / "child" / WEIGHTS,
    )
    (islands.folder / "child" / "yeto_manifest.json").unlink()
    refused = islands(*dry_run)
    assert "the adapter does not fit" in refused.stdout + refused.stderr


@pytest.mark.slow(reason="it starts PyTorch three times")
def test_remote_sampling_equals_local_sampling_and_an_interrupt_ends_the_machine(lab):
    lab.use_torch()
    lab.add_host("box1")
    ok(lab("learner", *prepare(lab, "flux"), "--local-steps=2", "--lr=0.05", "--out-dir=run"))
    words = "--adapter=run/adapter", "--prompt=a disc", "--gpu=ssh:1xcpu@box1"
    far = ok(lab("sample-diffusion", *words, "--steps=2", "--out=far")).strip()
    here = ok(lab("diffusion", "sample", *words[:2], "--steps=2", "--out=here")).strip()
    assert (lab.folder / far).read_bytes() == (lab.folder / here).read_bytes()

    command = [
        lab.program,
        "sample-diffusion",
        *words,
        "--steps=1000",
        "--count=1000",
        "--out=long",
    ]
    with subprocess.Popen(command, env=lab.env, cwd=lab.folder) as process:
        until(lambda: not lab.is_clean("box1"), "the node", LIMIT_S)
        process.send_signal(signal.SIGINT)
    assert process.returncode != 0 and lab.is_clean("box1")


@pytest.mark.slow(reason="two diffusion runs")
def test_a_version_by_epoch_comes_back_from_the_control_store(islands):
    islands.use_torch()
    flags = *prepare(islands, "sd15"), "--gpu=local:1xcpu", "--schedule=constant", "--warmup=0"
    store = islands.folder / "store"
    run = launch(
        islands, "long", *flags, "--epochs=2", "--save-epochs=1", f"--control-store={store}"
    )
    run.expect_end("SUCCEEDED")
    run.until(lambda: any(store.glob("*/versions/*yeto_manifest.json")), "the stored version")
    shutil.rmtree(run.folder / "versions")
    step, _ = listed(run)
    short = launch(islands, "short", *flags, "--epochs=2", f"--max-steps={step}")
    short.expect_end("SUCCEEDED")
    assert distance(export(run, step), short.output) == 0
    assert any(export(run, step).glob("comfyui/*"))
