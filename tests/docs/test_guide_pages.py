# SPDX-License-Identifier: Apache-2.0
"""Goal: the commands with which a user starts, in the README and the guides, work.

Method: they are typed in an empty folder, with tiny random models in place of the named ones.
"""

import json
import re

import pytest
from shared import warm_start
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.paths import ROOT
from shared.runs.backend import NUMPY, NUMPY_ONLY
from shared.runs.doc_page import DocPage
from shared.runs.lab import kill_all


@pytest.fixture
def open_page(tmp_path):
    def make(name, **env):
        if "PYTHONPATH" not in env:
            env["PYTHONPATH"] = warm_start.python_path()
        page = DocPage(name, tmp_path / "empty", HF_HUB_OFFLINE="1", **env)
        page.write_files()
        (page.folder / "examples").symlink_to(ROOT / "examples")
        return page

    yield make
    kill_all(f"YETO_HOME={tmp_path}/")


def commands(page, pattern):
    """The commands without a prompt that match, each on one line and without its comment."""
    lines = re.findall(r"^(yeto[ -].*?)(?: +#.*)?$", page.text.replace("\\\n", ""), re.MULTILINE)
    return [line for line in lines if re.search(pattern, line)]


def test_running_a_job(open_page, tmp_path):
    model = " ".join([str(make_model(tmp_path / "model", "smollm2")), *NUMPY])
    data = "examples/data/yeto_faq.jsonl"
    page = open_page("guide/first_run.md", MODEL=model, DATA=data, PYTHONPATH=NUMPY_ONLY)
    assert f"DATA={data}\n" in page.text and len(page.commands()) >= 5
    page.type_all()
    for name in ("adapter_model.safetensors", "yeto_manifest.json", "summary.json", "loss.html"):
        assert (page.folder / "out" / name).exists()
    assert (page.folder / "loss.html").exists()


@pytest.mark.slow(reason="trains twice with PyTorch, and starts four engines")
def test_the_tutorial(open_page, tmp_path):
    model = str(make_model(tmp_path / "model", "smollm2", initializer_range=0.2))
    page = open_page("guide/tutorial.md", MODEL=model)
    assert len(page.commands()) == 8
    page.type_all()
    assert "try it: yeto chat sft" in page.run("yeto status sft")
    # The merged model finds its local base through the run.
    command = "yeto eval router --data examples/data/routing.jsonl --max-rows 2 --loss-only --json"
    assert json.loads(page.run(command))["models"]["base"] == model


@pytest.mark.slow(reason="each launch imports PyTorch; other tests train with the same flags")
@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("../README.md", "--training-mode rl"),
        ("rl/guide.md", "launch .*--gpu local"),
        ("guide/from_trl.md", "--target-modules"),
    ],
)
def test_the_launch_passes_its_checks(open_page, name, pattern):
    page = open_page(name)
    make_model(page.folder / "model", "smollm2")
    write_rows(page.folder / "chat.jsonl", [talk(f"Question {i}?", "Yes.") for i in range(40)])
    (command,) = commands(page, pattern)
    command = re.sub(r"--model \S+", "--model ./model", command)
    assert json.loads(page.run(f"{command} --dry-run"))["islands"]


@pytest.mark.slow(
    reason="starts Diffusers several times; test_diffusion_runs.py has the same steps"
)
def test_the_diffusion_guide_trains_samples_and_exports(open_page):
    from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

    page = open_page("guide/diffusion.md")
    make_pipeline("sd15", page.folder / "pipeline")
    write_pictures(page.folder / "pictures", 6, (32, 32))
    check, launch, watch, sample = commands(page, "")[:4]
    page.run(f"{check} --resolution 32")
    page.run(f"{launch} --resolution 32 --local-steps 8")
    assert "SUCCEEDED" in page.run(watch)
    page.run(f"{sample} --steps 2")
    assert list((page.folder / "samples").glob("*.png"))
    page.run(re.search("`(yeto-diffusion-export .*?)`", page.text)[1])
    assert list((page.folder / "kohya").glob("*.safetensors"))
