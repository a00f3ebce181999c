# SPDX-License-Identifier: Apache-2.0
"""Images, clips and captions as people save them, and what is refused before training."""

import json
import os
import random
import shutil
import subprocess
import sys
import unicodedata
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image, ImageCms
from shared.diffusion.diffusion_fixtures import (
    diffusion_options,
    picture,
    write_clips,
    write_pictures,
    write_video,
)
from shared.diffusion.media import captions, distance, numbered_clip, numbers, png, read
from shared.hub_server import Hub

from yeto._core.data import DataError
from yeto.errors import YetoError
from yeto.tasks.diffusion import known_files, media, tables
from yeto.tasks.diffusion.buckets import Buckets
from yeto.tasks.diffusion.check import check
from yeto.tasks.diffusion.data import MediaData
from yeto.tasks.diffusion.families import FAMILIES
from yeto.tasks.diffusion.family import Size
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline

assert read  # fixtures


def test_every_way_to_store_a_picture_gives_that_picture(tmp_path):
    upright = picture(1, (96, 64))
    exif = Image.Exif()
    exif[0x0112] = 6  # As a phone stores a picture that was taken on its side.
    upright.rotate(90, expand=True).save(tmp_path / "phone.JPG", exif=exif, quality=98)
    upright.convert("CMYK").save(tmp_path / "print.jpg", quality=98)
    upright.save(tmp_path / "really-webp.png", "WEBP", lossless=True)
    upright.save(
        tmp_path / "profile.png",
        icc_profile=ImageCms.ImageCmsProfile(ImageCms.createProfile("sRGB")).tobytes(),
    )
    upright.save(tmp_path / "bad-profile.png", icc_profile=b"no profile")
    upright.save(tmp_path / "scan.TIFF")
    for path in tmp_path.iterdir():
        assert distance(media.read_image(path), upright) < 2, path.name

    gray = upright.convert("L")
    Image.fromarray(np.asarray(gray).astype(np.uint16) * 257).save(tmp_path / "deep.png")
    assert distance(media.read_image(tmp_path / "deep.png"), gray.convert("RGB")) == 0

    cut_out = Image.new("RGBA", (8, 8), (255, 0, 0, 0))
    cut_out.putpixel((0, 0), (0, 0, 255, 255))
    for mode in ("RGBA", "P"):
        cut_out.convert(mode).save(tmp_path / "alpha.png")
        found = media.read_image(tmp_path / "alpha.png")
        assert (found.getpixel((0, 0)), found.getpixel((4, 4))) == ((0, 0, 255), (255, 255, 255))


def test_a_later_check_reads_only_changed_files(read, tmp_path, monkeypatch):
    (data := tmp_path / "data").mkdir()
    for number in range(3):
        Image.effect_noise((512, 512), 50).save(data / f"{number}.jpg", quality=95)
        (data / f"{number}.txt").write_text("noise")
    monkeypatch.setattr(known_files, "_SETTLED_NS", 0)
    hashed, decoded = Mock(wraps=known_files.file_digest), Mock(wraps=media.check_image)
    monkeypatch.setattr(known_files, "file_digest", hashed)
    monkeypatch.setattr(media, "check_image", decoded)

    def checked(cache="cache"):
        hashed.reset_mock(), decoded.reset_mock()
        examples = read(data, "--max-dropped=50", f"--cache-dir={tmp_path / cache}")
        paths = [call.args[0] for call in hashed.mock_calls + decoded.mock_calls]
        return examples, [path.name for path in paths if path.suffix == ".jpg"]

    assert len(checked()[1]) == 6
    (data / "0.txt").write_text("edited")
    examples, names = checked()
    assert names == [] and captions(examples)["0.jpg"] == "edited"
    assert examples.digest() == checked("empty cache")[0].digest()

    facts, content = (data / "1.jpg").stat(), (data / "1.jpg").read_bytes()
    (data / "1.jpg").write_bytes(content[: len(content) // 2].ljust(len(content), b"\xff"))
    os.utime(data / "1.jpg", ns=(facts.st_atime_ns, facts.st_mtime_ns))  # As rsync -t does.
    examples, names = checked()
    assert names == ["1.jpg"] * 2
    assert [(one.place, one.rule) for one in examples.problems] == [("1.jpg", "broken")]


def test_captions_are_found_in_any_script_case_and_encoding(read, tmp_path):
    names = {"猫 1.PNG": "猫 1.TXT", "café.png": unicodedata.normalize("NFD", "café.txt")}
    names |= {"a.b.jpeg": "a.b.caption", "sub/قطة.webp": "sub/قطة.txt", "\udcff.png": "\udcff.txt"}
    (tmp_path / "sub").mkdir()
    for number, (name, text) in enumerate(names.items()):
        picture(number).save(tmp_path / name)
        encoding = ("utf-8", "utf-8-sig", "utf-16")[number % 3]
        (tmp_path / text).write_text(f"ねこ {number}\r\n", encoding=encoding)
    (tmp_path / "._a.b.jpeg").write_bytes(b"what macOS leaves behind")
    assert captions(read(tmp_path)) == {name: f"ねこ {n}" for n, name in enumerate(names)}


@pytest.mark.parametrize("kind", ["jsonl", "csv", "semicolons", "musubi", "parquet"])
def test_tables_give_files_and_captions(read, tmp_path, kind):
    folder = tmp_path / "set"
    (folder / "images").mkdir(parents=True)
    texts = ['a "disc", yellow', "two\nlines"]
    for number in range(2):
        picture(number).save(folder / f"images/{number}.png")
    place, flags = folder, []
    if kind == "jsonl":
        rows = [{"file_name": f"images/{n}.png", "text": text} for n, text in enumerate(texts)]
        (folder / "metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    elif kind == "musubi":
        rows = [
            {"image_path": f"/elsewhere/set/images/{n}.png", "caption": text}
            for n, text in enumerate(texts)
        ]
        (place := folder / "train.jsonl").write_text("\n".join(map(json.dumps, rows)))
    elif kind == "parquet":
        import pyarrow.parquet

        cells = [{"bytes": png(picture(n)), "path": None} for n in range(2)]
        table = pyarrow.table({"photo": cells, "about": texts})
        pyarrow.parquet.write_table(table, place := tmp_path / "train.parquet")
        flags = ["--image-column=photo", "--caption-column=about"]
    else:
        text = 'File_Name|Caption\r\nimages\\0.png|"a ""disc"", yellow"\r\n'
        text += 'images/1.png|"two\nlines"\r\n'
        (folder / "metadata.csv").write_text(
            text.replace("|", "," if kind == "csv" else ";"), "utf-8-sig"
        )
    found = read(place, *flags).training
    assert [one.entry.caption for one in found] == texts
    assert [distance(one.frames()[0], picture(n)) for n, one in enumerate(found)] == [0, 0]


def test_a_table_cannot_name_files_outside_its_folder(read, tmp_path):
    picture().save(tmp_path / "secret.png")
    write_pictures(tmp_path / "set", 1)
    rows = [
        {"file_name": name, "text": "x"} for name in ("../secret.png", f"{tmp_path}/secret.png")
    ]
    (tmp_path / "set/metadata.jsonl").write_text("\n".join(map(json.dumps, rows)))
    examples = read(tmp_path / "set", "--max-dropped=100")
    assert [problem.rule for problem in examples.problems] == ["missing", "missing"]
    assert list(captions(examples)) == ["0.png"]


@settings(derandomize=True)
@given(st.sampled_from([".csv", ".jsonl", ".parquet"]), st.text('{}[]":,;\n\r\\ax0\0', max_size=40))
def test_any_table_gives_rows_or_a_clear_error(tmp_path_factory, suffix, text):
    path = tmp_path_factory.getbasetemp() / f"fuzzed{suffix}"
    path.write_text(text)
    try:
        assert all(isinstance(row, dict | str) for _, row in tables.read_table(path, [], []))
    except YetoError as error:
        assert error.code == "E_DATA" and path.name in error.text()


def test_damaged_media_gives_a_picture_or_a_named_problem(tmp_path):
    picture().save(tmp_path / "a.jpg")
    write_video(tmp_path / "a.mp4", [picture(n) for n in range(4)])
    dice, refused = random.Random(0), 0
    for name, reader in ("a.jpg", media.read_image), ("a.mp4", media.probe_clip):
        for _ in range(60):
            content = bytearray((tmp_path / name).read_bytes())
            for _ in range(dice.randrange(1, 20)):
                content[dice.randrange(len(content))] = dice.randrange(256)
            (tmp_path / "damaged").write_bytes(content)
            try:
                assert reader(tmp_path / "damaged").width > 0
            except media.MediaError:
                refused += 1
    assert refused > 10


def test_kohya_folders_repeat_and_name_their_pictures(read, tmp_path, pipelines):
    for number, folder in enumerate(("3_sks dog", "2024_holiday")):
        (tmp_path / folder).mkdir()
        picture(number).save(tmp_path / folder / "a.png")
    (tmp_path / "2024_holiday/a.txt").write_text("a beach")
    examples = read(tmp_path)
    assert captions(examples) == {"2024_holiday/a.png": "a beach", "3_sks dog/a.png": "sks dog"}
    assert "1 files 3 times" in examples.describe()[-1]
    options = diffusion_options(pipelines("sd15"), tmp_path, "--epochs=1")
    base = open_pipeline(Choice.of(options), fetch_weights=False)
    feed = MediaData(options, base, examples).feed((0, 1), None)
    visited = [step.bins[0].example.entry.caption for step in iter(feed.next, None)]
    assert sorted(visited) == ["a beach", "sks dog", "sks dog", "sks dog"]


def test_one_caption_for_all_and_a_trigger_word(read, tmp_path):
    for number, text in enumerate(["", "[trigger] asleep", "a sks, awake", "two tasks"]):
        picture(number).save(tmp_path / f"{number}.png")
        (tmp_path / f"{number}.txt").write_text(text)
    found = read(tmp_path, "--instance-prompt=a dog", "--trigger-word=sks")
    assert list(captions(found).values()) == [
        "sks, a dog",
        "sks asleep",
        "a sks, awake",
        "sks, two tasks",
    ]


def test_a_trigger_word_is_no_caption(read, tmp_path):
    write_pictures(tmp_path, 2)
    (tmp_path / "1.txt").unlink()
    with pytest.raises(YetoError, match="1 of 2 files"):
        read(tmp_path, "--trigger-word=sks")


def test_captions_and_repeats_that_go_unused_get_a_warning(read, tmp_path):
    folder = write_pictures(tmp_path / "10_dog", 1)
    (folder / "metadata.csv").write_text("file_name,description\n0.png,a dog\n")
    repeats, column = read(folder).warnings()
    assert "#repeat=10" in repeats and "description; use --prompt-column" in column


def test_cogvideox_trains_at_the_size_of_its_checkpoint():
    def largest(*flags, **config):
        family = FAMILIES["CogVideoXPipeline"]({"transformer": config})
        return Buckets(diffusion_options("m", "d", *flags), family).largest

    assert largest() == [Size(720, 480, 49)]
    assert largest("--resolution=256") == [Size(256, 256, 49)]
    assert largest(patch_size_t=2) == [Size(576, 576, 49)]
    with pytest.raises(YetoError, match="only the size 720x480x49"):
        largest("--num-frames=33", use_learned_positional_embeddings=True)


def test_unfit_files_are_named_before_training(read, tmp_path):
    write_pictures(tmp_path, 2)
    (tmp_path / "cut.png").write_bytes(png(picture(5))[:200])
    (tmp_path / "iphone.HEIC").write_bytes(b"\0\0\0\x18ftypheic" + bytes(40))
    picture(size=(12, 12)).save(tmp_path / "icon.png")
    Image.new("1", (10000, 9000)).save(tmp_path / "map.png")
    write_video(tmp_path / "film.mp4", [picture()] * 3)
    for name in ("cut", "iphone", "icon", "map", "film"):
        (tmp_path / f"{name}.txt").write_text("x")
    picture(6).save(tmp_path / "bare.png")
    picture(7).save(tmp_path / "latin.png")
    (tmp_path / "latin.txt").write_bytes("café".encode("latin-1"))
    rules = {
        "bare.png": "uncaptioned", "cut.png": "broken", "film.mp4": "video", "icon.png": "tiny",
        "iphone.HEIC": "broken", "latin.png": "uncaptioned", "map.png": "oversized",
    }  # fmt: skip
    with pytest.raises(YetoError, match="7 of 9 files") as refused:
        read(tmp_path)
    assert all(name in refused.value.where for name in rules)
    examples = read(tmp_path, "--max-dropped=80")
    assert {problem.place: problem.rule for problem in examples.problems} == rules
    assert len(examples.training) == 2
    with pytest.raises(YetoError, match="7 of 9 files"):
        read(tmp_path, "--max-dropped=80", "--strict")


@pytest.mark.parametrize("pipeline", FAMILIES)
def test_buckets_keep_aspect_and_area_at_real_sizes(pipeline):
    family = FAMILIES[pipeline]({})
    buckets = Buckets(diffusion_options("m", "d", "--resolution=512,1024"), family)
    for width, height in (4032, 3024), (1080, 1920), (1000, 1000), (3000, 1000), (9000, 10):
        for side, (w, h) in zip(
            (512, 1024), buckets.shapes(media.Probe(width, height)), strict=True
        ):
            assert w % family.size_multiple == h % family.size_multiple == 0
            assert 0.75 * side**2 <= w * h <= side**2
            assert w / h == pytest.approx(min(4, width / height), rel=0.1)


def test_a_picture_is_cropped_to_its_bucket_at_each_resolution(read, tmp_path):
    image = Image.new("RGB", (400, 128), "red")
    image.paste("blue", (100, 0, 300, 128))
    image.save(tmp_path / "wide.png")
    prompt = "--instance-prompt=x"
    found = read(tmp_path, prompt, "--resolution=64,128").training
    assert [str(one.size) for one in found] == ["96x32", "208x64"]
    (square,) = read(tmp_path, prompt, "--no-bucket-by-shape").training
    assert square.frames()[0].getcolors() == [(64 * 64, (0, 0, 255))]
    assert square.crop == (128, 400, 0, 68)
    (whole,) = read(tmp_path, prompt, "--height=64", "--width=64", "--resize-mode=stretch").training
    assert whole.frames()[0].getpixel((2, 2)) == (255, 0, 0) and whole.crop == (128, 400, 0, 0)


@pytest.mark.parametrize("name", ["a.MP4", "a.mkv", "a.mov", "a.avi"])
def test_clips_are_resampled_and_cut_by_the_familys_frame_rule(read, tmp_path, name):
    codec = (
        {"codec": "mpeg4", "qmin": "1", "qmax": "1"}
        if name.endswith("avi")
        else {"crf": "0", "g": "7"}
    )
    numbered_clip(tmp_path / name, 60, 30, **codec)
    flags = ["--instance-prompt=x", "--fps=15", "--num-frames=9"]

    def cut(*more, model="wan21"):
        return [numbers(one) for one in read(tmp_path, *flags, *more, model=model).training]

    assert cut() == [list(range(0, 18, 2))]
    assert cut("--frame-extraction=chunk") == [list(range(n, n + 18, 2)) for n in (0, 18, 36)]
    assert cut("--frame-extraction=uniform") == [[0, 8, 14, 22, 28, 36, 44, 50, 58]]
    assert [len(cut("--num-frames=49", model=model)[0]) for model in ("wan21", "ltx")] == [29, 25]


def test_stills_gifs_and_turned_clips_train_a_video_model(read, tmp_path):
    picture().save(tmp_path / "still.png")
    frames = [picture(n) for n in range(5)]
    frames[0].save(tmp_path / "loop.gif", save_all=True, append_images=frames[1:], duration=100)
    upright = picture(3, (48, 80))
    write_video(tmp_path / "phone.mov", [upright.rotate(90, expand=True)] * 5, 10, rotation=-90)
    found = read(tmp_path, "--instance-prompt=x", "--fps=10", model="wan21").training
    assert [one.size for one in found] == [Size(64, 64, 5), Size(48, 80, 5), Size(64, 64, 1)]
    assert distance(found[1].frames()[0], upright) < 6


def test_a_clip_that_is_cut_off_or_names_other_files_is_broken(tmp_path):
    dice = np.random.default_rng(0)
    noise = [Image.fromarray(dice.integers(0, 255, (64, 64, 3), np.uint8)) for _ in range(40)]
    whole = write_video(tmp_path / "whole.mkv", noise).read_bytes()
    (tmp_path / "cut.mkv").write_bytes(whole[: len(whole) // 2])
    (tmp_path / "list.mp4").write_text("ffconcat version 1.0\nfile whole.mkv\n")
    for name in ("cut.mkv", "list.mp4"):
        with pytest.raises(media.MediaError):
            media.probe_clip(tmp_path / name)


def test_heldout_pictures_are_never_trained_on_even_as_copies(read, tmp_path):
    write_pictures(tmp_path / "a", 8)
    write_pictures(tmp_path / "a/copies", 8)
    examples = read(tmp_path / "a", "--val-rows=3", "--resolution=32,64")
    trained, heldout = (
        {e.entry.file.digest for e in p} for p in (examples.training, examples.heldout)
    )
    assert (len(trained), len(heldout), trained & heldout) == (5, 3, set())
    write_pictures(tmp_path / "b", 2)
    assert len(read(tmp_path / "a", f"--val-data={tmp_path}/b").training) == 12


def test_the_digest_follows_what_is_trained_and_not_where_it_lies(read, tmp_path):
    first = read(write_pictures(tmp_path / "a")).digest()
    assert read(write_pictures(tmp_path / "b")).digest() == first
    (tmp_path / "b/0.txt").write_text("another caption")
    others = [read(tmp_path / "b"), read(tmp_path / "a", "--resolution=32")]
    others += [read(tmp_path / "a", flag) for flag in ("--trigger-word=x", "--max-rows=3")]
    assert len({first, *(one.digest() for one in others)}) == 5


@pytest.mark.parametrize(
    "model, flags, said",
    [
        ("sd15", ["--resolution=70"], "needs a multiple of 16"),
        ("sd15", ["--resolution=64x64"], "takes up to 16 numbers"),
        ("sd15", ["--num-frames=9"], "needs a video model"),
        ("sd15", ["--flow-shift=3"], "needs a flow-matching model"),
        ("sd15", ["--first-frame"], "cannot start from a first frame"),
        ("sd15", ["--lora-targets=q_proj"], "matches no linear layer"),
        ("sd15", ["--tuning=full"], "does not apply to diffusion"),
        ("sd15", ["--seq-len=64"], "does not apply to diffusion"),
        ("sd15", ["--height=64"], "must be given together"),
        ("sd15", ["--val-rows=4"], "nothing is left to train on"),
        ("sd15", ["--seats=5"], "too few for 5 islands"),
        ("sd15", ["--data=https://localhost/pictures"], "cannot be read from a web address"),
        ("sd15", ["--data-columns=text=a"], "does not apply to diffusion"),
        ("sd15", ["--clip-skip=3"], "has 2 layers"),
        ("wan21", ["--max-token-length=150"], "is for SD 1.5"),
        ("wan21", ["--num-frames=16"], r"needs 4n \+ 1 frames"),
        ("cogvideox", ["--num-frames=13"], r"needs 8n \+ 1 frames"),
        ("wan21-i2v", [], "4 of 4 files"),
        ("flux-kontext", [], "4 of 4 files"),
    ],
)
def test_what_cannot_work_is_refused_by_the_check(pipelines, tmp_path, model, flags, said):
    with pytest.raises((YetoError, DataError), match=said):
        check(
            diffusion_options(pipelines(model), write_pictures(tmp_path), "--resolution=64", *flags)
        )


@pytest.mark.parametrize("flag", ["--early-stop=patience=2", "--load-best-model-at-end"])
def test_a_stored_run_with_other_noise_levels_may_still_select(pipelines, tmp_path, flag):
    flags = "--resolution=64", "--val-rows=1", flag, "--accept-inputs"
    options = diffusion_options(pipelines("flux2"), write_pictures(tmp_path), *flags)
    assert check(options)["samples"] == 3


def test_control_pictures_are_not_passed_over(read, tmp_path):
    write_pictures(tmp_path, control=True)
    with pytest.raises(YetoError, match="has a control image, but"):
        read(tmp_path)
    found = read(tmp_path, model="flux-kontext").training
    assert [distance(one.control(), picture(100 + n)) for n, one in enumerate(found)] == [0] * 4


def test_an_unknown_pipeline_and_a_damaged_one_are_refused(pipelines, tmp_path):
    model = shutil.copytree(pipelines("sd15"), tmp_path / "model")
    options = diffusion_options(model, write_pictures(tmp_path / "data"), "--resolution=64")
    weights = model / "vae/diffusion_pytorch_model.safetensors"
    os.truncate(weights, weights.stat().st_size - 1)
    with pytest.raises(YetoError, match="weight file is damaged"):
        check(options)
    index = model / "model_index.json"
    index.write_text(index.read_text().replace("StableDiffusionPipeline", "ChromaPipeline"))
    with pytest.raises(YetoError, match="ChromaPipeline belongs to no supported"):
        check(options)


def test_a_submitter_without_torch_checks_hub_models_and_datasets(pipelines, tmp_path):
    import pyarrow.parquet

    hub, model = Hub(), pipelines("wan21")
    files = {str(p.relative_to(model)): p.read_bytes() for p in model.rglob("*") if p.is_file()}
    hub.add("org/wan", files | {"whole.safetensors": b"a single-file copy"})
    rows = [{"file_name": name, "text": "x"} for name in ("train/toy test.png", "test/b.png")]
    listed = "\n".join(map(json.dumps, rows)).encode()
    pictures = {row["file_name"]: png(picture(n)) for n, row in enumerate(rows)}
    commit = hub.add("org/folder", {"metadata.jsonl": listed, "README.md": b"", **pictures})
    clip = (write_clips(tmp_path / "clips", 1) / "0.mp4").read_bytes()
    table = pyarrow.table({"video": [{"bytes": clip, "path": "0.mp4"}], "text": ["x"]})
    pyarrow.parquet.write_table(table, tmp_path / "part")
    hub.add("org/table", {"data/train-00000-of-00001.parquet": (tmp_path / "part").read_bytes()})

    def run(*words):
        code = "import sys, runpy; sys.modules.update(torch=None, diffusers=None); "
        code += "runpy.run_module('yeto.tasks.diffusion', run_name='__main__')"
        command = [sys.executable, "-c", code, *words, "--model-kind=diffusion", "--model=org/wan"]
        environment = hub.environment(tmp_path / "hub") | {"YETO_HOME": str(tmp_path)}
        done = subprocess.run(
            [*command, "--resolution=64"], env=environment, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    found = run("check", "--data=org/folder", "--data=org/table", "--o=json")
    assert found["media"][0] == "1 images and 1 clips to train on, 0 held out, 0 left out"
    assert "test/b.png" in "".join(found["warnings"])
    assert found["sources"][0]["revision"] == commit
    assert found["model_revision"] == hub.commit("org/wan")
    assert not any(".safetensors" in request for request in hub.requests)
    local = open_pipeline(Choice(str(model)), fetch_weights=False)
    assert run("sizes", "--data=.")["parameters"] == local.parameters
