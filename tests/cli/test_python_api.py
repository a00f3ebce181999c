# SPDX-License-Identifier: Apache-2.0
"""The Python API with the real executable, and runs on the NumPy backend."""

import io
import json
import os
import pickle
import pkgutil
import re
import signal
import subprocess
import sys
import traceback
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import yaml
from PIL import Image, ImageOps
from shared import engine_envs
from shared.generated_run import GeneratedRun
from shared.paths import ROOT
from shared.runs.backend import NUMPY, WITH_NUMPY
from shared.runs.cli_fakes import until
from shared.runs.islands import RunOf, islands

import yeto
from yeto.api.arguments import arguments
from yeto.api.rows import as_sources
from yeto.media.images import read_image

__all__ = ["islands"]  # a fixture
PAGE = (ROOT / "docs/reference/python.md").read_text()


@pytest.fixture(autouse=True)
def job(islands, monkeypatch):
    monkeypatch.chdir(islands.folder)
    for name in ("YETO_HOME", "PYTHONPATH"):
        monkeypatch.setenv(name, islands.env[name])
    return dict(gpu="local:1xcpu", model=islands.model, data=islands.rows, island_backend=NUMPY[1])


def error_of(function, *arguments, **flags):
    with pytest.raises(yeto.YetoError) as caught:
        function(*arguments, **flags)
    return caught.value


def test_the_example_of_the_manual_runs(capsys):
    code = PAGE.split("```")[1].removeprefix("python")
    exec(code.replace("epochs=1", f"epochs=1, island_backend={NUMPY[1]!r}"), {})
    said, run = capsys.readouterr(), yeto.Run("yeto")
    lines = map(json.loads, (run.folder / "islands/0/metrics.jsonl").read_text().splitlines())
    losses = [line["loss"] for line in lines if "event" not in line]
    assert losses and json.loads(said.out) == losses
    assert "yeto: SUCCEEDED 100%" in said.err and "\r" not in said.err
    assert "64 training examples" in run.logs(island=0) and Path("merged/config.json").exists()
    assert run.export("again")["schema"] == "yeto.export/1"
    assert Path("again/adapter_model.safetensors").exists()


def test_a_run_outlasts_a_timeout_and_keeps_its_identity(job, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "ipykernel", None)
    run = yeto.launch(**job, epochs=100_000, notify="touch told", seq_len=128)
    assert error_of(run.wait, timeout=0).code == "E_TIMEOUT"
    assert "no result" in error_of(yeto.launch, **job, branch_from=run).what
    assert "\ryeto: " in capsys.readouterr().err
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt, match="run continues"):
        patch.setattr("yeto.api.run.ProgressLine.show", Mock(side_effect=KeyboardInterrupt))
        run.wait()
    until(lambda: any("event" not in line for line in run.metrics()), "a step")
    assert (run.folder / "security/notify").read_text().strip() == "touch told"
    run.stop()
    assert run.wait()["state"] == "STOPPED"
    later = yeto.launch(**job, epochs=100_000)
    assert yeto.Run("yeto").folder == later.folder and run.status()["state"] == "STOPPED"
    later.down()
    error = error_of(later.wait)
    assert error.code == "E_RUN_FAILED" and "DOWN" in error.what


def test_paths_start_at_home_and_metrics_end_with_the_result(job, islands, monkeypatch):
    monkeypatch.setenv("HOME", str(islands.folder))
    Path("job.yaml").write_text("output: ~/adapter\nval-data: [~/heldout.jsonl]\n")
    run = yeto.launch(**job | {"model": "~/model"}, config="~/job.yaml", cache_dir=Path("~/cache"))
    status = run.wait()
    scores = [line for line in run.metrics() if line.get("event") == "eval"]
    assert [line["when"] for line in scores if line["when"] != "during"] == ["before", "after"]
    assert scores[-1]["loss"] == status["heldout_loss_latest"]
    steps = [{"ts": 2e9 + n, "step": n, "metrics": {"accuracy": n % 2}} for n in range(30)]
    (run.folder / "islands/0/metrics.jsonl").write_text("\n".join(map(json.dumps, steps)))
    assert run.status()["recent_metrics"] == {"accuracy": 0.5}
    assert run.status()["metrics"] == {"accuracy": 1}
    yeto.merge(run, "~/merged")
    yeto.Run(f"~/{islands.home.name}/runs/yeto").export("~/again")
    assert {"adapter", "cache", "merged", "again"} <= set(os.listdir()) and not Path("~").exists()
    assert "--branch-from" in error_of(yeto.launch, **job | {"model": "~/adapter"}).hint


FAILING_BACKEND = """
import paced_numpy, yeto

class TRAINER(paced_numpy.TRAINER):
    def __init__(self, *arguments):
        raise yeto.YetoError("E_CONFLICT", "the cable is loose", hint="plug it in")
"""


def test_wait_raises_the_error_of_the_island(job, islands, monkeypatch):
    Path("failing.py").write_text(FAILING_BACKEND)
    monkeypatch.setenv("PYTHONPATH", str(islands.folder), prepend=os.pathsep)
    error = error_of(yeto.launch(**job | {"island_backend": "failing"}).wait)
    assert "the cable is loose" in error.what and error.hint.startswith("plug it in")
    assert "resume" not in error.hint and error.hint.count("yeto logs") == 1


def test_wait_ends_when_no_process_of_the_run_is_left(job, islands):
    run = yeto.launch(**job, epochs=100_000, seq_len=128)
    (files := RunOf(islands, "yeto", None)).wait_for_step(1)
    for process in (files.json("controller.json"), files.json("status.json"), files.island(0)):
        os.kill(process["pid"], signal.SIGKILL)
    error = error_of(run.wait)
    assert "CONTROL_LOST" in error.what and "--resume-run" in error.hint


def test_keywords_mean_the_flags(job, islands):
    flags = dict(
        gpu=["local:1xcpu"] * 2, data=["a", Path("b")], tokens=1e9, learning_rate=np.float32(0.5),
        lora_targets=("q_proj", "v_proj"), rslora=True, dora=False, gradient_checkpointing=False,
        template_arg={"think": False, "tag": "-a b"}, warmup_ratio=0.1, val_data=None,
        dry_run=False, wait=None,
    )  # fmt: skip
    line = "--gpu local:1xcpu,local:1xcpu --data a --data b --tokens 1B --lr 0.5 --rslora --no-dora"
    line += " --lora-targets q_proj,v_proj --gradient-checkpointing off --warmup-ratio 0.1"
    typed = [*line.split(), "--template-arg", "think=false", "--template-arg", "tag=-a b"]
    found, expected = (
        yaml.safe_load(islands("launch", "--model=m", "--print-config", *words).stdout)
        for words in (arguments("launch", flags), typed)
    )
    assert found and found == expected


def test_a_function_is_named_if_the_islands_can_import_it():
    assert list(arguments("launch", {"reward_function": [error_of, json.dumps]})) == [
        f"--reward-function={__file__}:error_of", "--reward-function=json:dumps",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("flags", "code", "texts"),
    [
        (dict(lora_rnk=8, epochs="some"), "E_FLAG_UNKNOWN", ["--lora-r", "--epochs"]),
        (dict(gpu="lokal:1xcpu"), "E_CLOUD_UNKNOWN", ["did you mean local"]),
        (dict(output=["a", "b"]), "E_TYPE", ["output does not take"]),
        (dict(output=True), "E_TYPE", ["output does not take"]),
        (dict(dry_run=True), "E_USAGE", ["yeto.shape()"]),
        (dict(output=lambda: 1), "E_TYPE", ["output does not take"]),
        (dict(data=[{"text": "a", "score": np.inf}]), "E_DATA", ["data[0]", "`score`"]),
        (dict(model=Mock(["save_pretrained"])), "E_TYPE", ["not a loaded", "pass that folder"]),
        (dict(template_arg={"a": [{1}]}), "E_TYPE", ["template_arg", "type set"]),
        (dict(data=[{"text": "a"}, "b"]), "E_DATA", ["data[1]", "type str"]),
        (dict(data=[[{"role": "user", "content": "a"}]]), "E_DATA", ['{"messages": ']),
        (dict(data=[]), "E_DATA", ["no rows"]),
        (dict(data={"train": [{"text": "a"}]}), "E_TYPE", ["one split"]),
        (dict(data=[{"text": "a"}, {"text": {1}}]), "E_DATA", ["data[1]", "type set"]),
    ],
)
def test_a_traceback_explains_a_refusal(job, flags, code, texts):
    error = error_of(yeto.launch, **job | flags)
    shown = "".join(traceback.format_exception_only(error))
    assert all(text in shown for text in texts), shown
    assert pickle.loads(pickle.dumps(error)).code == code
    assert error_of(yeto.Run, "yeto").exit_code == 66


def test_shape_returns_a_plan_or_raises():
    code = "import yeto\nfor model in 'llama31-8b', 'llama31-70b':\n"
    code += " print(yeto.shape(model=model, gpu='aws:1xl40s', offline=True)['memory']['fits'])"
    line = [*engine_envs.LOOPBACK_ONLY, sys.executable, "-c", code]
    done = subprocess.run(line, capture_output=True, text=True)
    assert done.stdout == "True\n" and re.search("YetoError: .* GB", done.stderr), done.stderr


def test_rows_keep_their_pixels_and_equal_rows_share_a_file():
    exif = Image.Exif()
    exif[0x0112] = 6  # Rotated.
    Image.effect_noise((6, 4), 50).convert("RGB").save("photo.jpg", exif=exif)
    rows = [{"image": Image.open("photo.jpg"), "ids": np.arange(2)}]
    first, second = as_sources("data", [rows, rows])
    row = json.loads(first.read_text())
    pixels = read_image(first.parent / row["image"])
    assert first == second and row["ids"] == [0, 1] and pixels.size == (4, 6)
    assert pixels.tobytes() == read_image(Path("photo.jpg").read_bytes()).tobytes()


def saved_image(image):
    (rows,) = as_sources("data", [{"image": image}])
    return rows.parent / json.loads(rows.read_text())["image"]


@pytest.mark.parametrize("name", ["photo.jpg", "photo.png", "photo.webp"])
def test_an_unchanged_image_keeps_its_file(name):
    Image.effect_noise((32, 16), 50).convert("RGB").save(name)
    content, waiting, loaded = Path(name).read_bytes(), Image.open(name), Image.open(name)
    loaded.load()
    assert saved_image(loaded).read_bytes() == saved_image(waiting).read_bytes() == content
    if name != "photo.webp":  # Pillow does not tell whether it has decoded one.
        assert waiting.tile, "it was decoded in the caller's memory"
        assert saved_image(Image.open(io.BytesIO(content))).read_bytes() == content


def replace_file(image):
    Image.new("RGB", image.size, "blue").save("other", image.format)
    os.replace("other", image.filename)


EDITS = {
    "one pixel": lambda image: image.putpixel((3, 3), (255, 0, 0)),
    "pixel access": lambda image: image.load().__setitem__((3, 3), (255, 0, 0)),
    "thumbnail": lambda image: image.thumbnail((8, 8)),
    "draft": lambda image: image.draft("L", (8, 4)),
    "alpha": lambda image: image.putalpha(100),
    "orientation": lambda image: image.getexif().update({0x0112: 6}),
    "transparency": lambda image: image.info.update(transparency=(128, 128, 128)),
    "file replaced": replace_file,
    "file replaced after loading": lambda image: (image.load(), replace_file(image)),
}


@pytest.mark.parametrize("name", ["photo.jpg", "photo.png"])
@pytest.mark.parametrize("edit", EDITS)
def test_an_image_that_differs_from_its_file_is_saved_as_pillow_shows_it(name, edit):
    Image.effect_noise((32, 16), 5).convert("RGB").save(name)
    EDITS[edit](image := Image.open(name))
    found = Image.open(saved_image(image))
    shown = [ImageOps.exif_transpose(one).convert("RGBA") for one in (found, image)]
    assert shown[0].size == shown[1].size and shown[0].tobytes() == shown[1].tobytes()


def test_the_chosen_frame_and_palette_are_saved():
    red, blue = (Image.new("RGB", (4, 4), color) for color in ("red", "blue"))
    red.save("frames.png", save_all=True, append_images=[blue])
    (frames := Image.open("frames.png")).seek(1)
    red.quantize().save("palette.png")
    (recolored := Image.open("palette.png")).putpalette([0, 0, 255])
    for image in frames, recolored:
        assert read_image(saved_image(image)).tobytes() == blue.tobytes()
    with Image.open("palette.png") as closed:
        pass
    assert "closed before it was loaded" in error_of(saved_image, closed).what


def test_metrics_come_from_the_tape_where_an_islands_file_lacks_them(tmp_path):
    run = GeneratedRun(tmp_path, "run", 2)
    run.train(2)
    (run.folder / "far/heard").unlink()
    (run.folder / "islands/1/metrics.jsonl").unlink()
    score = {"ts": run.time_of(2), "event": "eval", "step": 20}  # At the time of the last step.
    run.tape({"ts": score["ts"], "event": "metric", "seat": 0, "data": score})
    found = [(m["island"], m["step"], m.get("event")) for m in yeto.Run(run.folder).metrics()]
    assert found == [(0, 10, None), (1, 10, None), (0, 20, None), (1, 20, None), (0, 20, "eval")]


DATASETS = """
import datasets, json, yeto, pyarrow.parquet as pq
from yeto.api.rows import as_sources

rows = [{"question": f"q{n}", "answer": f"a{n}", "image": "photo.png"} for n in range(300)]
whole = datasets.Dataset.from_list(rows).cast_column("image", datasets.Image())
part = whole.shuffle(seed=0).select(range(130))
saved = pq.read_table(*as_sources("data", part)).to_pylist()
assert [row["answer"] for row in saved] == list(part["answer"])
assert saved[-1]["image"]["bytes"] == open("photo.png", "rb").read()
(path,) = as_sources("data", whole.with_transform(lambda batch: {"text": batch["answer"]}))
assert json.loads(path.read_text().splitlines()[7]) == {"text": "a7"}
text = part.with_format("numpy", columns=["question", "answer"])
run = yeto.launch(gpu="local:1xcpu", model="./model", data=text, island_backend="paced_numpy")
run.wait()
assert "130 training examples" in run.logs()
"""


@pytest.mark.slow(reason="installs the datasets library")
def test_a_dataset_is_trained_as_it_is_shown(monkeypatch):
    Image.new("RGB", (6, 4), "red").save("photo.png")
    monkeypatch.setenv("PYTHONPATH", f"{engine_envs.install('datasets')}:{WITH_NUMPY}")
    subprocess.run([*engine_envs.LOOPBACK_ONLY, sys.executable, "-c", DATASETS], check=True)


def test_the_manual_lists_what_is_public():
    listed = set(re.findall(r"`(yeto\.[\w.]+)", PAGE))
    assert all(map(pkgutil.resolve_name, listed))
    methods = [f"Run.{name}" for name in vars(yeto.Run) if name[0] != "_"]
    assert {f"yeto.{name}" for name in (*yeto._PUBLIC, *methods)} <= listed
