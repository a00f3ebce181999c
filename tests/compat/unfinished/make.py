# SPDX-License-Identifier: Apache-2.0
"""Made frozen.tar.xz; see README.md. It needs this repository's tests/shared.

python make.py FOLDER inputs         # models and data
python make.py FOLDER RUN...         # each with the program FOLDER/COMMIT/bin/yeto
python make.py FOLDER pack
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))

ONE, TWO = "--gpu local:1xcpu", "--gpu 2*local:1xcpu"
TEXT = "--val-data heldout.jsonl --seq-len 64"
MEDIA = "--model-kind diffusion --data discs --resolution 16 --epochs 40"
# The commit, the step after which the run is stopped, and its flags.
RUNS = {
    "renamed": ("70a68d29", 30, f"{ONE} --model qwen --data many.jsonl --val-data heldout.jsonl --seq-len 256 --epochs 2 --recipe-version 1"),
    "towers": ("70a68d29", 30, f"{ONE} --model gemma --data many.jsonl --val-data heldout.jsonl --seq-len 256 --epochs 2 --recipe-version 1"),
    "experts": ("f520d8c", 60, f"{ONE} --model moe --data many.jsonl {TEXT} --base-quantization nf4"),
    "splits": ("f520d8c", 120, f"{TWO} --model model --data splits {TEXT}"),
    "unet": ("f520d8c", 100, f"{ONE} --model unet {MEDIA} --lora-targets attention"),
    "topics": ("70a68d29", 60, f"{ONE} --model model --data topics {TEXT} --recipe-version 3"),
    "long": ("70a68d29", 60, f"{ONE} --model model --data long.jsonl {TEXT} --recipe-version 4"),
    "packed": ("70a68d29", 60, f"{ONE} --model model --data many.jsonl {TEXT} --grad-accum 2 --epochs 2"),
    "shards": ("70a68d29", 120, f"{TWO} --model model --data many.jsonl {TEXT} --exchange weights --data-sharding static"),
    "mixture": ("70a68d29", 60, f"{ONE} --model moe --data many.jsonl {TEXT}"),
    "sketches": ("70a68d29", 100, f"{ONE} --model unet {MEDIA}"),
}
CONTINUED = "mixture", "sketches"
KEPT = "qwen gemma unet discs splits topics many.jsonl long.jsonl heldout.jsonl json runs merged"
LEFT_OUT = "security", "__pycache__", "artifacts", "logs", "best", "comfyui"


def write_rows(path, rows):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def coarsen(folder):
    """Weights with few distinct values compress well."""
    from safetensors.torch import load_file, save_file

    for path in Path(folder).rglob("*.safetensors"):
        tensors = {name: one.clone() for name, one in load_file(path).items()}
        for name, one in tensors.items():
            if one.dim() > 1 and one.is_floating_point():
                tensors[name] = one.sign() * one.abs().mean()
        save_file(tensors, path, {"format": "pt"})


def make_inputs():
    from shared.diffusion.diffusion_fixtures import make_pipeline, write_pictures
    from shared.models.family_fixtures import make_published
    from shared.releases import stored_files

    shutil.copytree(stored_files("cdee151") / "model", "model")
    shutil.copytree(stored_files("57f95b6") / "moe", "moe")
    make_published(Path("qwen"), "qwen3_5")
    make_published(Path("gemma"), "gemma3")
    make_pipeline("sd15", "unet")
    for name in "qwen", "gemma", "unet":
        coarsen(name)
    write_pictures(Path("discs"), 8, (16, 16))

    words = "one two three four five seven nine".split()

    def turn(number):
        items = " ".join(words[number // 7**digit % 7] for digit in range(4))
        question = {"role": "user", "content": f"please list {items}"}
        return [question, {"role": "assistant", "content": f"the list is {items}"}]

    rows = [{"messages": turn(number)} for number in range(1000)]
    write_rows("many.jsonl", rows[:600])
    write_rows("heldout.jsonl", rows[-8:])
    write_rows("splits/train.jsonl", rows[:400])
    write_rows("splits/test.jsonl", rows[400:600])
    write_rows("topics/strength_training.jsonl", rows[:400])
    write_rows("topics/cooking.jsonl", rows[400:600])
    long = [{"messages": sum(map(turn, range(n, n + 5)), [])} for n in range(400, 900, 5)]
    write_rows("long.jsonl", rows[:400] + long)


def steps_of(folder):
    path = Path(folder, "islands/0/metrics.jsonl")
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [line for line in map(json.loads, lines) if "event" not in line]


def make_run(name):
    commit, step, flags = RUNS[name]

    def yeto(line, home="."):
        program = Path(commit, "bin/yeto").absolute()
        env = os.environ | {"YETO_HOME": str(Path(home).absolute()), "OMP_NUM_THREADS": "1"}
        return subprocess.run([program, *line.split()], env=env, check=True, stdout=subprocess.PIPE)

    def is_active(home="."):
        state = json.loads(yeto(f"status {name} -o json", home).stdout)["state"]
        return state in ("PENDING", "RUNNING")

    def await_end(home="."):
        while is_active(home):
            time.sleep(0.5)

    yeto(f"launch --cluster-prefix {name} {flags} --lora-r 2 --log-every 1 --snapshot-keep 1")
    folder = Path("runs", name).resolve()
    while len(steps_of(folder)) < step:
        assert "FAILED" not in (folder / "state.json").read_text(), name
        time.sleep(0.02)
    yeto(f"stop-run {name}")
    await_end()
    if name == "experts":
        yeto(f"merge --adapter {folder}/artifacts --base moe --nf4-base --out experts-merged")
        Path("merged").mkdir(exist_ok=True)
        shutil.copy("experts-merged/model.safetensors", "merged/experts.safetensors")
    if name in CONTINUED:  # A copy goes on, which shows what an unchanged rule must give.
        copy = Path(shutil.copytree(folder, Path("copies/runs", folder.name)))
        yeto(f"launch --resume-run {name}", "copies")
        await_end("copies")
        later = steps_of(copy)[len(steps_of(folder)) :]
        Path("json").mkdir(exist_ok=True)
        keys = "step", "tokens", "lr", "loss", "grad_norm"
        Path(f"json/{name}.json").write_text(json.dumps([{k: s[k] for k in keys} for s in later]))
    print(name, "stopped at step", steps_of(folder)[-1]["step"])


def pack():
    def choose(member):
        path = Path(member.name)
        if member.issym() or path.name in LEFT_OUT or path.match("islands/1/adapter"):
            return None
        if path.name == "metrics.jsonl" or path.name == "syncer.jsonl":
            return None  # They are most of the bytes, and no resume needs them.
        return member

    for folder in Path("runs").glob("*.*"):
        Path(f"json/{folder.stem}-last.json").write_text(json.dumps(steps_of(folder)[-1]))
    with tarfile.open(HERE / "frozen.tar.xz", "w:xz", preset=9) as archive:
        for name in KEPT.split():
            archive.add(name, filter=choose)


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    for word in sys.argv[2:]:
        {"inputs": make_inputs, "pack": pack}.get(word, lambda: make_run(word))()
