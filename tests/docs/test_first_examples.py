# SPDX-License-Identifier: Apache-2.0
"""Goal: every guide starts with a command, which prints what the guide shows.

Method: the first console block of each page is typed in an empty folder, in a network that has only
loopback. A tiny random model stands in for SmolLM2, in the Hub's cache and as ./model, unless
the example needs a reward.
"""

import re
import shutil
from pathlib import Path

import pytest
from shared.data.agent_logs import says, write_log
from shared.engine_envs import LOOPBACK_ONLY
from shared.models.chat_fixtures import make_model
from shared.models.published import download
from shared.paths import ROOT
from shared.runs.doc_page import DocPage, commands_of, matches
from shared.runs.lab import kill_all

DOCS = ROOT / "docs"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
GUIDES = sorted(
    f"{topic}/{page.name}" for topic in ("data", "guide", "rl") for page in DOCS.glob(f"{topic}/*")
)
# A run fails if no response earns a reward, so these pages get the real model.
NEEDS_REWARDS = {"rl/from_trl.md", "rl/guide.md", "rl/inspection.md"}
TUTORIAL_RUN = re.compile(r" sft(-adapter)?\b(?!\.)")
IMPORTS_PYTORCH = re.compile(
    r"--wait|--self-test|\./pipeline|--dry-run \| grep -m|yeto (chat|eval|rl)\b"
)


def first_example(name):
    """The first console block, and the text before it."""
    before, _, rest = (DOCS / name).read_text().partition("```console\n")
    return before, rest.partition("```")[0]


def typed(name):
    return "\n".join(command for command, _ in commands_of(first_example(name)[1]))


def case(name):
    slow = TUTORIAL_RUN.search(typed(name)) or IMPORTS_PYTORCH.search(typed(name))
    return pytest.param(name, marks=[pytest.mark.slow(reason="runs PyTorch")] if slow else [])


@pytest.fixture(scope="module")
def open_page(tmp_path_factory):
    hub = tmp_path_factory.mktemp("hub")
    repository, commit = hub / "hub" / f"models--{MODEL.replace('/', '--')}", "1" * 40
    model = make_model(repository / "snapshots" / commit, "smollm2", max_position_embeddings=8192)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    opened = []

    def make(name, folder=None):
        folder = folder or tmp_path_factory.mktemp("page") / "work"
        cache = Path(download(MODEL)).parents[2] if name in NEEDS_REWARDS else hub / "hub"
        variables = {"HF_HOME": str(hub), "HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": "1"}
        page = DocPage(name, folder, MODEL=MODEL, **variables)
        page.wrapper = LOOPBACK_ONLY
        page.write_files()
        if not (folder / "examples").exists():
            (folder / "examples").symlink_to(ROOT / "examples")
            shutil.copytree(model, folder / "model")
        opened.append(page)
        return page

    yield make
    for page in opened:
        kill_all(f"YETO_HOME={page.env['YETO_HOME']}")


@pytest.fixture(scope="module")
def tutorial_folder(open_page):
    """Where the tutorial's run `sft` has delivered `sft-adapter`."""
    page = open_page("guide/tutorial.md")
    launch = next(command for command, _ in page.commands() if "launch --name sft" in command)
    page.run(f"{launch} --wait")
    return page.folder


def add_diffusion_inputs(folder):
    from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

    make_pipeline("sd15", folder / "pipeline")
    write_pictures(folder / "pictures", 6, (512, 512))


def add_agent_logs(page):
    page.env["HOME"] = str(page.folder)
    for name in ".codex/sessions", ".claude/projects":
        (page.folder / name).mkdir(parents=True)
    log = page.folder / ".codex/sessions/log.jsonl"
    write_log(log, [says("user", "Hello."), says("assistant", "Hi.")])


@pytest.mark.parametrize("name", [case(name) for name in GUIDES])
def test_the_first_example_prints_what_the_guide_shows(name, open_page, request):
    before, block = first_example(name)
    commands = commands_of(block)
    assert any(shown.strip("…\n") for _, shown in commands), "no command with its output"
    assert not re.search(r"^yeto[ -]", before, re.MULTILINE), "an earlier command has no output"

    follows_tutorial = TUTORIAL_RUN.search(typed(name))
    page = open_page(name, follows_tutorial and request.getfixturevalue("tutorial_folder"))
    if "./pipeline" in block:
        add_diffusion_inputs(page.folder)
    if "~/.codex" in block:
        add_agent_logs(page)
    for command, shown in commands:
        page.expect(command, shown)


@pytest.mark.parametrize(
    ("shown", "printed", "expected"),
    [
        ("lr  0.00056, 1,990 tokens", "lr 1e-05, 87 tokens", True),
        ("run (01MBGKVZFFM7W2Y5PB58FE7VF8)", "run (01MBGM00000000000000000ABC)", True),
        ("loss 8.0 [7.9, 8.0] *", "loss 8.0", True),
        ("every 6m49s", "every 31.0s", True),
        ("0.4.0+3c2a4f9cace1", "0.4.0+cc1b4060e384", True),
        ("first\n…\nlast", "first\nsecond\nthird\nlast", True),
        ("2 rows are trained", "2 rows are dropped", False),
        ("2 rows", "no rows", False),
        ("2 rows", "2 rows\nproblem: too long", False),
    ],
)
def test_only_numbers_and_ids_may_differ(shown, printed, expected):
    assert matches(shown, printed) == expected
