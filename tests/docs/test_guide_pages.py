# SPDX-License-Identifier: Apache-2.0
"""Goal: the commands with which a user starts, in the README and the guides, work.

Method: they are typed in an empty folder, with tiny random models in place of the named ones.
"""

import json
import re

import pytest
from shared.data.agent_logs import says
from shared.models.chat_fixtures import make_model
from shared.paths import ROOT
from shared.runs.backend import NUMPY, NUMPY_ONLY
from shared.runs.doc_page import DocPage
from shared.runs.lab import kill_all
from shared.serving.own_server import serving


@pytest.fixture
def open_page(tmp_path):
    def make(name, **env):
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
    page = open_page("guide/tutorial.md", MODEL=model, PYTHONPATH=NUMPY_ONLY)
    page.text = page.text[page.text.index("## 3. Fine-tune") : page.text.index("## 5. Evaluate")]
    assert len(page.commands()) >= 5
    page.type_all()
    for name in ("adapter_model.safetensors", "yeto_manifest.json", "summary.json", "loss.html"):
        assert (page.folder / "sft-adapter" / name).exists()
    assert (page.folder / "loss.html").exists()


@pytest.mark.slow(reason="trains twice with PyTorch, and starts five engines")
def test_the_tutorial(open_page, tmp_path, capsys):
    model = str(make_model(tmp_path / "model", "smollm2", initializer_range=0.2))
    page = open_page("guide/tutorial.md", MODEL=model)
    assert len(page.commands()) == 18
    page.type_all()
    assert "try it: yeto chat sft" in page.run("yeto status sft")
    # The merged model finds its local base through the run.
    command = "yeto eval router --data examples/data/routing.jsonl --max-rows 2 --loss-only --json"
    assert json.loads(page.run(command))["models"]["base"] == model

    (program,) = re.findall(r"```python\n(.*?)```", page.text, re.DOTALL)
    with serving(page.folder / "sft-adapter") as about:
        exec(program.replace("http://127.0.0.1:8000/v1", about["url"]), {})
    assert re.search("team='(billing|delivery|account|technical)'", capsys.readouterr().out)


@pytest.mark.slow(reason="trains with PyTorch; test_running_a_job is the quick first run")
def test_an_agent_log_becomes_a_model_that_transformers_loads(open_page, tmp_path):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    page = open_page("data/traces.md", MODEL=str(make_model(tmp_path / "model", "smollm2")))
    events = [{"type": "session_meta", "payload": {"id": "hello"}}]
    for question in ("Who?", "What?", "Where?", "When?", "Reply to me@example.org.", "Greet me."):
        events += [says("user", question), says("assistant", "Hello, world!")]
    (page.folder / "session.jsonl").write_text("".join(f"{json.dumps(one)}\n" for one in events))
    convert = "yeto codex-traces session.jsonl --out rows.jsonl --max-tokens-hint 1"
    page.expect(convert, "…session.jsonl\n…total\n…redacted: 1 email\n…too small for 6 of 6 rows…")
    assert "me@example.org" not in (page.folder / "rows.jsonl").read_text()

    inputs = "--model $MODEL --data rows.jsonl"
    page.expect(
        f"yeto data check {inputs}",
        "6 of 6 rows can be trained; no rule matched any row\n"
        "rows longer than 2048 tokens: 0; trained tokens kept: … of …",
    )
    page.expect(
        f"yeto data preview {inputs} --row 6",
        "── rows.jsonl:6\n<|im_start|>system\n…<|im_start|>user\nGreet me.<|im_end|>\n"
        "<|im_start|>assistant\n⟦Hello, world!<|im_end|>⟧\n…",
    )
    page.expect(
        f"yeto launch --gpu local:1xcpu,local:1xcpu {inputs} --output adapter --name hello "
        "--epochs 15 --lr 1e-3",
        "run hello (…) started: 2 islands on this machine\n…"
        "  training  15 epochs, about 90 optimizer steps, about 1 example (…) per step; …",
    )
    page.expect("yeto status hello --watch", "…SUCCEEDED…")
    assert page.run("yeto logs hello --island 0 --tail 3")
    page.expect("yeto merge --adapter adapter --out merged", "…tensors changed by the adapter; …")
    page.expect("yeto verify merged --adapter adapter --deep", "…merged-model…")

    merged = page.folder / "merged"
    prompt = AutoTokenizer.from_pretrained(merged).apply_chat_template(
        [{"role": "user", "content": "Greet me."}],
        add_generation_prompt=True,
        return_dict=True,
        return_tensors="pt",
    )
    answer = AutoModelForCausalLM.from_pretrained(merged).generate(**prompt, max_new_tokens=20)
    assert answer.shape[1] > prompt["input_ids"].shape[1]


@pytest.mark.slow(reason="each launch imports PyTorch; other tests train with the same flags")
@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("../README.md", "--training-mode rl"),
        ("guide/from_trl.md", "--gpu .*axolotl.yaml"),
    ],
)
def test_the_launch_passes_its_checks(open_page, name, pattern):
    page = open_page(name)
    make_model(page.folder / "model", "smollm2")
    (command,) = commands(page, pattern)
    command = re.sub(r"--model \S+", "", command) + " --model ./model"
    assert json.loads(page.run(f"{command} --dry-run"))["islands"]


@pytest.mark.slow(
    reason="starts Diffusers several times; test_diffusion_runs.py has the same steps"
)
def test_the_diffusion_guide_trains_samples_and_exports(open_page):
    from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

    page = open_page("guide/diffusion.md")
    make_pipeline("sd15", page.folder / "pipeline")
    write_pictures(page.folder / "pictures", 6, (32, 32))
    launch, watch, sample = commands(page, "")[:3]
    page.run(f"{launch} --resolution 32 --local-steps 8")
    assert "SUCCEEDED" in page.run(watch)
    page.run(f"{sample} --steps 2")
    assert list((page.folder / "samples").glob("*.png"))
    page.run(re.search("`(yeto-diffusion-export .*?)`", page.text)[1])
    assert list((page.folder / "kohya").glob("*.safetensors"))
