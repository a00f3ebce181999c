# SPDX-License-Identifier: Apache-2.0
"""The plan takes its sizes from the samples, and Hub datasets are downloaded once."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from shared.diffusion.launches import launch, ok, prepare
from shared.hub_server import hub
from shared.runs.cli_fakes import until
from shared.runs.lab import lab
from shared.runs.shape_fixtures import answer, model, shape, yeto

from yeto.tasks.diffusion import listing
from yeto.tasks.diffusion.sizes import Known, count_samples

from shared.diffusion.diffusion_fixtures import diffusion_options, write_clips, write_pictures  # isort: skip

assert hub and lab and model  # fixtures
pytestmark = pytest.mark.usefixtures("model")  # For its empty home.

WAN = "--model-kind=diffusion", "--model=wan21-t2v-14b"


def measured(pipeline, data, *flags):
    options = diffusion_options("a/b", data, *flags)
    return count_samples(options, Known(pipeline, 1e10, 1e10), offline=True)["sample_sizes"]


def test_time_follows_the_mean_sample_and_memory_the_largest(tmp_path):
    stills = write_pictures(tmp_path / "stills", 2)
    clips = write_clips(tmp_path / "clips", 1, frames=9, fps=16)
    still, clip = 16 + 512, 3 * 16 + 512
    assert measured("WanPipeline", stills, "--resolution=64")["largest_tokens"] == still
    for option, share in ("", 1 / 3), ("#repeat=6", 3 / 4):
        found = measured("WanPipeline", stills, f"--data={clips}{option}", "--resolution=64")
        assert (found["largest_tokens"], found["unit"]) == (clip, "clips")
        assert found["mean_tokens"] == pytest.approx(still + share * (clip - still))
    found = measured(
        "WanPipeline", f"{stills}#weight=1", f"--data={clips}#weight=9", "--resolution=64"
    )
    assert found["mean_tokens"] == pytest.approx(0.1 * still + 0.9 * clip)


def test_references_count_at_their_own_size(tmp_path):
    plain = measured("Flux2KleinPipeline", write_pictures(tmp_path, 1), "--resolution=64")
    reference = write_pictures(tmp_path / ".other", 1, (64, 128)) / "0.png"
    (tmp_path / "control").mkdir()
    for number in range(3):
        (tmp_path / f"control/0_{number}.png").write_bytes(reference.read_bytes())
    edits = measured("Flux2KleinPipeline", tmp_path, "--resolution=64")
    for key in "mean_tokens", "largest_tokens":
        assert edits[key] == plain[key] + 3 * 4 * 8


def test_the_caches_have_a_caption_and_a_mean_and_deviation_of_each_latent(tmp_path):
    found = measured("FluxPipeline", write_pictures(tmp_path, 2), "--resolution=64")
    assert found["cache_bytes"] == 512 * 4096 * 2 + 2 * 16 * 8 * 8 * 4


@pytest.mark.slow(reason="makes five plans, each with several Python processes")
def test_photos_are_planned_as_photos_on_a_video_model(tmp_path):
    job = *WAN, f"--data={write_pictures(tmp_path / 'photos', 20, (512, 512))}", "--resolution=1024"
    plan, told = answer(*job, "--budget=40"), answer(*job, "--budget=40", "--num-frames=1")
    assert plan["cost"]["job"] == told["cost"]["job"] and "images_per_s" in plan
    assert plan["cost"]["with_weights"] is None  # Twenty photos get one GPU with weights too.
    for gpu in "nebius:1xl40s", "ssh:1xl40s@localhost":
        done = yeto("launch", "--dry-run", "--offline", *job, f"--gpu={gpu}")
        assert done.returncode == 0 and "not fit" not in done.stdout + done.stderr, done.stderr
    assert shape(*job, "--gpu=ssh:1xl40s").returncode == 0


def list_on_hub(hub, folder):
    """In a process of its own, since the client reads its endpoint once. Returns the check's keys
    about the Hub, and the contents of the files."""
    code = """if True:
        import json
        from yeto.learner.options import parse
        from yeto.tasks.diffusion.listing import hub_facts, hub_listing
        flags = "--model-kind=diffusion --model=m --data=d --out-dir=out --cache-dir=cache"
        found = hub_listing(parse(flags.split()), "org/set", "", "")
        print(json.dumps([hub_facts([found]), {n: p.read_text() for n, p in found.paths.items()}]))
    """
    folder.mkdir(exist_ok=True)
    hub.requests.clear()
    environment = hub.environment(folder / "hub") | {"YETO_PROGRESS_FILE": str(folder / "progress")}
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, cwd=folder, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def downloads(hub):
    return sum("/resolve/" in request for request in hub.requests)


@pytest.mark.slow(reason="starts Python three times, and waits for the rate limit")
def test_each_small_file_costs_one_request_in_all(hub, tmp_path):
    texts = {f"{n}.{kind}": f"{kind} {n}" for n in range(25) for kind in ("jpg", "txt")}
    hub.add("org/set", {name: text.encode() for name, text in texts.items()})
    hub.downloads_left = 20
    facts, found = list_on_hub(hub, tmp_path / "launch")
    assert (found, downloads(hub)) == (texts, 50 + 1)
    assert (tmp_path / "launch/progress").exists()

    (sent := tmp_path / "node/inputs/hub-files").mkdir(parents=True)
    (names,) = map(Path, facts["hub_file_lists"])
    for name in names.read_text().split():
        (sent / name).symlink_to(names.with_name(name))
    assert (list_on_hub(hub, tmp_path / "node")[1], downloads(hub)) == (texts, 0)

    hub.files["org/set"]["0.txt"] = b"new 0"
    assert (list_on_hub(hub, tmp_path / "launch")[1]["0.txt"], downloads(hub)) == ("new 0", 1)


HUB = """
import pathlib, signal, sys
sys.path.insert(0, sys.argv[1])
from shared.hub_server import Answers, Hub
folder, hub = pathlib.Path(sys.argv[2]), Hub()
hub.add("org/set", {path.name: path.read_bytes() for path in (folder / "data").iterdir()})
log = open(folder / "requests", "a", buffering=1)
Answers.log_message = lambda self, *_: log.write(self.requestline + "\\n")
(folder / "address").write_text(hub.url)
signal.pause()
"""


@pytest.mark.slow(reason="starts PyTorch and Diffusers on a host")
def test_a_host_gets_the_pictures_of_a_hub_dataset_from_the_launch(lab):
    lab.use_torch()
    lab.start_sshd("host", "hub", {})  # It can reach the Hub too.
    kind, pipeline, _, size = prepare(lab, "sd15")
    lab.spawn("hub", sys.executable, "-c", HUB, str(Path(__file__).parents[1]), lab.folder)
    address = lab.folder / "address"
    lab.env["HF_ENDPOINT"] = until(lambda: address.exists() and address.read_text(), "the Hub")
    lab.env |= {"HF_HOME": str(lab.folder / "hf"), "HF_HUB_OFFLINE": "0"}
    flags = kind, pipeline, size, "--data=org/set", "--gpu=ssh:1xcpu@10.7.0.1", "--local-steps=2"
    run = launch(lab, "run", *flags)
    ok(lab("data", "gc", "--cache-max=0"))
    run.expect_end("SUCCEEDED")
    requests = (lab.folder / "requests").read_text().splitlines()
    # The launch also asks for the headers of one file, to test the islands' token.
    assert sum(one.startswith("GET") and "/resolve/" in one for one in requests) == 12


@pytest.mark.parametrize(
    "files, size, words",
    [(5000, 100, ""), (20_000, 100, "at least 15 minutes"), (3000, 10**8, "each machine")],
)
def test_the_plan_warns_if_the_rate_limit_slows_the_download(files, size, words):
    sizes = {f"{n}.jpg": size for n in range(files)}
    found = listing.Listing("org/set", "hub", "", {}, hub_bytes=sizes)
    note = listing.hub_facts([found])["download_note"]
    assert words in note and bool(note) == bool(words)
