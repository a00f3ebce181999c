# SPDX-License-Identifier: Apache-2.0
"""Every input of a run has marked secrets, prompts and paths. None may reach an upload, another
user of the machine or an agent's environment, and the run may listen only on loopback."""

import json
import os
import stat
from contextlib import suppress

import psutil
import pytest
from shared.combinations import VARIANT
from shared.hub_server import hub  # noqa: F401
from shared.models.chat_fixtures import make_model, talk, write_rows
from shared.openai_server import server  # noqa: F401
from shared.runs.backend import NUMPY_RL
from shared.runs.islands import RunOf, islands  # noqa: F401
from shared.runs.lab import processes_with
from shared.sockets import listening_sockets

MARK = "zqmark"
SECRET = f"{MARK}-secret"
JUDGE_KEY = f"{SECRET}-judge"
AGENT = """
import json, subprocess, urllib.request

def run(base_url, prompt, metadata):
    with open(metadata["log"], "a") as file:
        file.write(subprocess.getoutput("env") + open("/proc/self/environ").read())
    body = {"model": "m", "messages": [{"role": "user", "content": "Go."}], "max_tokens": 4}
    request = urllib.request.Request(f"{base_url}/chat/completions", json.dumps(body).encode())
    return len(json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"])
"""


def reachable_files(folder):
    """Those that the group or other users can read, if they can reach `folder`."""
    if not folder.stat().st_mode & 0o011:
        return
    for path in folder.iterdir():
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            yield from reachable_files(path)
        elif stat.S_ISREG(mode) and mode & 0o044:
            yield path


class Planted:
    def __init__(self, yeto, hub):  # noqa: F811
        self.yeto, self.hub = yeto, hub
        self.inputs = yeto.folder / f"{MARK}-path"
        self.caches, self.temporary = yeto.folder / "caches", yeto.folder / "tmp"
        for folder in (self.inputs, self.caches, self.temporary, yeto.home):
            folder.mkdir()
            folder.chmod(0o755)
        for name in ("HF_TOKEN", "AWS_SECRET_ACCESS_KEY", "OPENAI_API_KEY", "DATABASE"):
            yeto.env[name] = f"{SECRET}-{name}"
        yeto.env |= {"TMPDIR": str(self.temporary), "HF_ENDPOINT": hub.url}
        yeto.env.pop("HF_HUB_OFFLINE", None)
        self.listeners = set()

    def launch(self, *flags):
        """Returns the uploaded result, in a folder."""
        own = "--name=run", "--output=hf://org/result", f"--cache-dir={self.caches}"
        done = self.yeto("launch", *own, "--controller-poll=1", *map(str, flags))
        assert done.returncode == 0, done.stdout + done.stderr
        run = RunOf(self.yeto, "run", self.yeto.folder / "download")
        run.until(lambda: self._watch() or run.json("state.json").get("exit") is not None, "end")
        run.expect_end("SUCCEEDED")
        assert self.listeners and [one for one in self.listeners if not one.is_loopback] == []
        self._expect_nothing_in_reach()
        self.expect_clean_upload()
        for name, content in self.hub.files["org/result"].items():
            (run.output / name).parent.mkdir(parents=True, exist_ok=True)
            (run.output / name).write_bytes(content)
        return run.output

    def expect_clean_upload(self):
        uploaded = self.hub.files["org/result"]
        assert [name for name, content in uploaded.items() if self._is_marked(content)] == []

    def _is_marked(self, content):
        return MARK.encode() in content or bytes(self.yeto.folder) in content

    def _watch(self):
        pids = processes_with(f"YETO_HOME={self.yeto.home}")
        self.listeners |= listening_sockets(pids)
        for pid in pids:
            with suppress(psutil.NoSuchProcess):
                assert SECRET not in " ".join(psutil.Process(pid).cmdline())
        with suppress(FileNotFoundError):
            for path in reachable_files(self.temporary):
                assert MARK.encode() not in path.read_bytes(), path

    def _expect_nothing_in_reach(self):
        assert list(reachable_files(self.yeto.home)) == []
        assert [path for path in reachable_files(self.caches) if path.stat().st_size] == []
        stored = (path for path in self.yeto.home.rglob("*") if path.is_file())
        assert [path for path in stored if SECRET.encode() in path.read_bytes()] == []


@pytest.fixture
def planted(hub, islands):  # noqa: F811
    before = os.umask(0o022)
    yield Planted(islands, hub)
    os.umask(before)


@pytest.mark.parametrize(
    "tuning", ["lora", pytest.param("full", marks=pytest.mark.slow(reason="a second run"))]
)
def test_supervised_training_on_two_ranks(planted, tuning):
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    yeto, model = planted.yeto, make_model(planted.inputs / "base")
    yeto.use_torch()
    rows = [talk(f"{MARK} question {n}?", f"{MARK} answer {n}.") for n in range(16)]
    data = write_rows(planted.inputs / "rows.jsonl", rows)
    pairs = planted.inputs / "pairs.jsonl"
    pairs.write_text("".join(json.dumps({"q": f"q{n}", "a": "a"}) + "\n" for n in range(8)))
    template = planted.inputs / "template.jinja"
    template.write_text((model / "chat_template.jinja").read_text())
    result = planted.launch(
        "--gpu=local:2xcpu", "--ranks=2", f"--tuning={tuning}", f"--model={model}",
        f"--data={data}", f"--data={pairs}#instruction={MARK} pattern {{q}},output={{a}}",
        f"--chat-template={template}", f"--sample-prompt={MARK} sample", "--max-steps=2",
    )  # fmt: skip
    if tuning == "full":
        AutoModelForCausalLM.from_pretrained(result)
        return
    PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(model), result)
    done = yeto("merge", str(result), "--out=merged")
    assert done.returncode == 0, done.stderr
    assert not any(MARK.encode() in one.read_bytes() for one in yeto.folder.glob("merged/*"))
    yeto.env["YETO_HOME"] = str(yeto.folder / "another-machine")
    done = yeto("merge", str(result), "--out=elsewhere")
    assert done.returncode == 66 and "./base" in done.stderr and "--base" in done.stderr
    yeto.env["YETO_HOME"] = str(yeto.home)


@VARIANT
def test_a_local_adapter_finds_its_base_and_loses_the_path_when_it_is_uploaded(planted):
    from peft import AutoPeftModelForCausalLM

    yeto, model = planted.yeto, make_model(planted.inputs / "base")
    yeto.use_torch()
    data = write_rows(planted.inputs / "rows.jsonl", [talk(f"q{n}", "a") for n in range(16)])
    job = "--gpu=local:1xcpu", f"--model={model}", f"--data={data}", "--max-steps=2"
    assert yeto("launch", "--name=run", *job, "--output=adapter", "--wait").returncode == 0
    AutoPeftModelForCausalLM.from_pretrained(yeto.folder / "adapter")
    done = yeto("export", "run", "--out=copy", "--to=hf://org/result")
    assert done.returncode == 0, done.stderr
    planted.expect_clean_upload()
    assert yeto("verify", "copy").returncode == 0


def test_rl_with_an_agent_and_a_judge(planted, server):  # noqa: F811
    yeto, model = planted.yeto, make_model(planted.inputs / "base")
    yeto.env |= {"PYTHONPATH": NUMPY_RL, "JUDGE_KEY": JUDGE_KEY, "no_proxy": "127.0.0.1"}
    server.respond = lambda body: (200, len(server.bodies) % 3, {})
    log, data = yeto.folder / "variables.txt", planted.inputs / "prompts.jsonl"
    rows = [{"prompt": [{"role": "user", "content": f"{MARK} {n}?"}]} for n in range(12)]
    data.write_text("".join(json.dumps(row | {"log": str(log)}) + "\n" for row in rows))
    (planted.inputs / "agent.py").write_text(AGENT)
    (planted.inputs / "rewards.py").write_text("def one(sample):\n    return 1.0\n")
    judge = f"{server.url}/{MARK}-judge?key=${{JUDGE_KEY}}"
    planted.launch(
        "--training-mode=rl", "--gpu=local:1xcpu", f"--model={model}", f"--data={data}",
        f"--system-prompt={MARK} system", f"--reward-function={judge}", "--reward-env=JUDGE_KEY",
        f"--reward-function={planted.inputs}/rewards.py:one", "--val-rows=2", "--total-steps=2",
        f"--custom-agent-function-path={planted.inputs}/agent.py:run", "--rollout-batch-size=2",
        "--n-samples-per-prompt=4", "--rollout-max-prompt-len=96", "--rollout-max-response-len=8",
    )  # fmt: skip
    assert JUDGE_KEY in server.paths[0] and server.keys == {None}
    seen = log.read_text()
    assert JUDGE_KEY in seen and SECRET not in seen.replace(JUDGE_KEY, "")


@pytest.mark.slow(reason="launches a diffusion run with PyTorch")
def test_diffusion(planted):
    from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures

    yeto, model, data = planted.yeto, planted.inputs / "pipeline", planted.inputs / "pictures"
    yeto.use_torch()
    make_pipeline("sd3", model)
    write_pictures(data, 4, (32, 32))
    first, *others = sorted(data.glob("*.txt"))
    first.unlink()
    for caption in others:
        caption.write_text(f"{MARK} caption")
    result = planted.launch(
        "--model-kind=diffusion", "--gpu=local:1xcpu", f"--model={model}", f"--data={data}",
        f"--instance-prompt={MARK} instance", f"--sample-prompt={MARK} sample", "--sample-steps=1",
        "--resolution=32", "--max-steps=2", "--sample-every=0",
    )  # fmt: skip
    done = yeto("diffusion", "sample", f"--adapter={result}", "--prompt=a", "--steps=1", "--out=s")
    assert done.returncode == 0 and list(yeto.folder.glob("s/*.png")), done.stderr
