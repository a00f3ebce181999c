# SPDX-License-Identifier: Apache-2.0
"""The commands that run a release's examples and tutorial, and their tiny models."""

import json
import re
from pathlib import Path

from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures
from shared.models.chat_fixtures import make_model, make_tokenizer
from shared.models.vision_fixtures import make_vision_model
from shared.rl import known_policy
from shared.rl.known_policy import END

SHORT = "--total-steps 3 --rollout-batch-size 4 --n-samples-per-prompt 4 --lr 1e-3"
RL = f"yeto launch --training-mode rl --gpu local:1xcpu {SHORT}"
SUMS = "--model ./digits --data examples/rl/sums.jsonl --val-data examples/rl/sums_heldout.jsonl"
GUESS = f"{RL} --model ./digits --data games.jsonl --rl-env examples/rl/guess_env.py:GuessNumber"
REWARDS = " ".join(
    f"--reward-function examples/rl/rewards.py:{name}"
    for name in "score brevity trl_score verl_score miles_score areal_score".split()
)

EXAMPLES = {
    "plans": [
        "yeto shape --offline --config examples/fleet/budget.yaml",
        "yeto shape --offline --config examples/fleet/lab.yaml",
        "yeto shape --offline --config examples/rl/gsm8k.yaml --gpu aws:8xh100",
    ],
    "axolotl": [
        "yeto launch --config examples/configs/axolotl.yaml --gpu local:1xcpu --model ./model"
    ],
    "laptop": ["yeto launch --config examples/fleet/laptop.yaml --model ./model --output adapter"],
    "dpo": ["yeto launch --config examples/preference/dpo.yaml --model ./model --output adapter"],
    "numpy": [
        "yeto launch --island-backend numpy_backend --gpu 2*local:1xcpu --model ./model "
        "--data examples/data/yeto_faq.jsonl --val-rows 16 --seq-len 256 --epochs 4 "
        "--inner-lr 0.01 --exchange weights --output adapter"
    ],
    "images": [
        "python examples/images/parcels.py make parcels",
        "yeto launch --config examples/images/parcels.yaml --model ./vision "
        "--data parcels/train.jsonl --max-steps 8 --output adapter",
    ],
    "diffusion": [
        "yeto launch --model-kind diffusion --diffusion-adapter examples/diffusion/pixart.py "
        "--gpu local:1xcpu --model ./pixart --data pictures --resolution 32 --max-steps 4 "
        "--output adapter"
    ],
    "rewards": [
        f"{RL} {SUMS} {REWARDS} --rl-algorithm-spec examples/rl/algorithm.toml",
        f"{RL} {SUMS} --reward-function examples/rl/rewards.py:score "
        "--rl-loss-function examples/rl/custom_loss.py:soft_clip",
    ],
    "environment": [
        f"{GUESS} --rl-max-turns 4 --val-rows 4",
        f"{GUESS} --rl-max-turns 2 --rl-limit-reward -1 --output limited",
    ],
    "agent": [
        f"{RL} --model ./caller --data games.jsonl --reward-function math --rl-max-turns 2 "
        "--custom-agent-function-path examples/rl/calculator_agent.py:run"
    ],
    "code": [f"{RL} --model ./coder --data examples/rl/code_tasks.jsonl --reward-function code"],
    "arithmetic": [
        "python examples/rl/arithmetic/task.py make work",
        "yeto launch --config examples/rl/arithmetic/sft.yaml --model ./work/untrained "
        "--data work/sft.jsonl --max-steps 20 --output taught",
        f"yeto launch --config examples/rl/arithmetic/rl.yaml {SHORT} --model ./digits --data "
        "games.jsonl --reward-function examples/rl/arithmetic/grading.py:correct --output policy",
    ],
    "notebook": ["python notebook.py examples/python/fine_tune.ipynb"],
}
NOT_RUN = {
    "examples/c_learner/linear.c": "the wheel has no C library",
    "examples/python/search_learning_rate.py": "its trials depend on which run ends first",
    "examples/rl/sums_score.py": "it does not use Yeto",
}
# Differences that correct a wrong result of the previous release. Empty this at each release.
CORRECTED = {
    r"/host_need_gb: ": "plans left out the host memory of snapshots and of the result",
    r"/cost/(total_usd_h|job/usd): ": "totals left out disks, buckets and the last download",
    r"/check/training: .* 100 steps of warmup.* 2 steps of warmup": "100 was only the upper limit",
}

# Runs a notebook's cells after the first, which names the model and the machine.
NOTEBOOK = """
import functools, json, os, pathlib, sys, yeto

path = pathlib.Path(sys.argv[1])
cells = [cell for cell in json.loads(path.read_text())["cells"] if cell["cell_type"] == "code"]
script = path.with_suffix(".py").resolve()
script.write_text("\\n".join("".join(cell["source"]) for cell in cells[1:]))
MODEL, GPU = os.path.abspath("model"), "local:1xcpu"
recipe = os.environ["RECIPE"]
yeto.launch = functools.partial(yeto.launch, recipe_version=recipe, deterministic=True)
yeto.eval = functools.partial(yeto.eval, max_new_tokens=8)
os.chdir(path.parent)
exec(compile(script.read_text(), script, "exec"))
"""


def tutorial(folder: Path) -> list[str]:
    text = (folder / "docs/guide/tutorial.md").read_text().replace("$MODEL", "./model")
    return re.findall(r"^\$ (.*?)(?: +#.*)?$", text, re.MULTILINE)


def make_policy(folder: Path, replies: list[str], template: str = known_policy.CHATML) -> None:
    """It gives each reply equally often, so rewards differ and RL takes steps."""
    table = {"": dict.fromkeys(replies, 1 / len(replies))} | dict.fromkeys(replies, {END: 1})
    known_policy.make(folder, table, template=template)


def make_inputs(folder: Path) -> None:
    make_model(folder / "model", "smollm2", initializer_range=0.2)
    make_vision_model(folder / "vision", "smolvlm")
    make_pipeline("pixart", folder / "pixart")
    write_pictures(folder / "pictures", 6, (32, 32))
    make_policy(folder / "digits", ["5", "7", "8", "9", "dunno"])
    make_policy(folder / "coder", [f"```python\nadd = lambda a, b: a {op} b\n```" for op in "+-"])
    call = json.dumps({"name": "multiply", "arguments": {"a": 7, "b": 1}})
    replies = ["7", "8", f"<tool_call>\n{call}\n</tool_call>"]
    make_policy(folder / "caller", replies, make_tokenizer("qwen").chat_template)
    known_policy.rows(folder / "games.jsonl", 16, lambda _: {"secret": 7, "answer": "7"})
    (folder / "notebook.py").write_text(NOTEBOOK)
