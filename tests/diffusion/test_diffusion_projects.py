# SPDX-License-Identifier: Apache-2.0
"""The projects of kohya, musubi-tuner and ai-toolkit: every file has a role or is named."""

import json
import os
import shutil

import av
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image
from shared.combinations import variant
from shared.diffusion.diffusion_fixtures import diffusion_options, picture, write_pictures
from shared.diffusion.media import captions, distance, numbered_clip, numbers, png, read
from shared.s3_server import s3
from tokenizers import Tokenizer

from yeto._core import data
from yeto.bridge.dataset_config import DatasetConfig
from yeto.errors import YetoError
from yeto.tasks.diffusion import sources
from yeto.tasks.diffusion.__main__ import preview
from yeto.tasks.diffusion.check import check
from yeto.tasks.diffusion.examples import Examples
from yeto.tasks.diffusion.findings import Findings
from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline
from yeto.tasks.diffusion.sizes import count_samples
from yeto.tasks.diffusion.subsets import read_subsets

assert read and s3  # fixtures


def write(folder, *images, texts=None):
    contents = {name: png(picture(number)) for number, name in enumerate(images)}
    for name, content in (contents | {n: t.encode() for n, t in (texts or {}).items()}).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def roles(examples):
    """Of each file: its caption, repeats, and the last two parts of its mask's path."""
    entries = (one.entry for one in examples.training)
    return {
        e.place: (e.caption, e.repeats, e.mask and "/".join(e.mask.path.parts[-2:]))
        for e in entries
    }


@pytest.fixture
def load(pipelines):
    """As `read`, but without a size flag."""

    def examples_of(place, *flags, model="sd15"):
        options = diffusion_options(pipelines(model), place, *flags)
        return Examples(options, open_pipeline(Choice.of(options), fetch_weights=False))

    return examples_of


@pytest.mark.parametrize("images, masks", [("img", "mask/4_ohwx"), ("train", "masks")])
def test_a_kohya_project_has_masks_and_balanced_class_images(read, tmp_path, images, masks):
    write(
        tmp_path, f"{images}/4_ohwx/1.jpg", f"{masks}/1.png", "reg/1_dog/1.png", "reg/1_dog/2.png"
    )
    assert roles(read(tmp_path, "--strict", "--trigger-word=sks", "--instance-prompt=a pet")) == {
        f"{images}/4_ohwx/1.jpg": ("sks, a pet", 4, f"{masks.split('/')[-1]}/1.png"),
        "reg/1_dog/1.png": ("dog", 2, None),
        "reg/1_dog/2.png": ("dog", 2, None),
    }


def test_folders_are_skipped_and_repeated_as_in_kohya(load, tmp_path):
    trained = {"img/20_sks dog": 20, "img/05_side": 5, "img/3": 3, "img/reg/1_dog": 28}
    skipped = ["img/0_off", "img/20_sks dog/old", "img/rejects", "img/rejects/9_dog"]
    folders = [*trained, *skipped]
    write(tmp_path, *(f"{f}/a.png" for f in folders), texts={f"{f}/a.txt": "x" for f in folders})
    found = load(tmp_path, "--resolution=32", "--strict")
    assert roles(found) == {f"{f}/a.png": ("x", repeats, None) for f, repeats in trained.items()}
    (note,) = found.warnings()
    assert sorted(note.split("as in kohya (4): ")[1].split(";")[0].split(", ")) == skipped


@pytest.mark.parametrize("folders", [["05_side"], ["2024_trip", "5_dog"], ["old", "img/5_dog"]])
def test_a_folder_that_kohya_would_train_differently_is_named(read, tmp_path, folders):
    write(tmp_path, *(f"{folder}/a.png" for folder in folders))
    with pytest.raises(YetoError, match="--strict") as caught:
        read(tmp_path, "--instance-prompt=x", "--strict")
    assert f"trained once (1): {folders[0]};" in caught.value.where


def test_kohya_class_images_need_no_repeats_of_the_subject(read, tmp_path):
    write(tmp_path, "a.png", "reg/1_dog/b.png")
    assert len(read(tmp_path, "--instance-prompt=x", "--strict").training) == 2


def test_a_path_that_is_matched_by_its_end_is_printed(read, tmp_path):
    def config(path):
        texts = {"d.toml": f"[[datasets]]\nimage_dir = '{path}'", "images/a.txt": "x"}
        return write(tmp_path, "images/a.png", texts=texts) / "d.toml"

    assert "D:/dogs/images as images" in read(config(r"D:\dogs\images"), "--strict").warnings()[-1]
    with pytest.raises(YetoError, match="--strict") as caught:
        read(config("dogs/images"), "--strict")
    assert "dogs/images as images" in caught.value.where


def test_json_caption_files_give_their_caption(read, tmp_path):
    texts = {"i/a.json": '{"caption": "a\ndog"}', "i/b.json": '{"style": 1}', "i/c.json": "{"}
    texts["job.yaml"] = "config: {process: [{datasets: [{folder_path: i, caption_ext: json}]}]}"
    write(tmp_path, "i/a.png", "i/b.png", "i/c.png", texts=texts)
    found = read(tmp_path / "job.yaml", "--max-dropped=50")
    assert captions(found) == {"i/a.png": "a dog", "i/b.png": '{"style": 1}'}
    said = "\n".join(found.warnings())
    assert "whole text is trained (1): i/b.json" in said and "c.json is not valid JSON" in said


def test_a_subset_indexes_only_its_own_files(read, tmp_path, monkeypatch):
    counts = []
    index = sources.SideFiles
    monkeypatch.setattr(sources, "SideFiles", lambda d, s: counts.append(len(d)) or index(d, s))
    config = "".join(f"[[datasets]]\nimage_dir = '{name}'\n" for name in "abc")
    write(tmp_path, "a/1.png", "b/1.png", "c/1.png", texts={"d.toml": config})
    assert len(read(tmp_path / "d.toml", "--instance-prompt=x").training) == 3
    assert counts == [1, 1, 1]


def test_an_image_that_turns_blank_is_named(read, tmp_path):
    logo = Image.new("RGBA", (64, 64))
    logo.paste("white", (8, 8, 24, 24))
    logo.save(tmp_path / "logo.png")
    assert read(tmp_path, "--instance-prompt=x", "--strict", "--alpha-mask").training
    picture(0).convert("F").save(tmp_path / "float.tif")
    with pytest.raises(YetoError, match="--strict") as caught:
        read(tmp_path, "--instance-prompt=x", "--strict")
    assert "made white (1): logo.png" in caught.value.where
    assert "black or white (1): float.tif" in caught.value.where


def test_a_source_has_its_own_caption_and_regularization_switch(read, tmp_path):
    write(tmp_path, "reg/a.png", "dogs/b.png", "dogs/c.png")
    more = f"--data={tmp_path}/dogs#reg=true,caption=a dog", "--trigger-word=sks"
    found = read(f"{tmp_path}/reg#reg=false,caption=Reg", *more)
    assert captions(found) == {"a.png": "sks, Reg", "b.png": "a dog"}
    assert "not used (1): c.png" in found.warnings()[-1]


def test_files_beside_an_image_are_not_trained_as_images(read, tmp_path):
    write(tmp_path, "a/1.png", "a/1-masklabel.png", "a/_controls/1.depth.jpg")
    write(tmp_path, "lora/samples/step-000010-0a1b2c.jpg")
    found = read(tmp_path, "--instance-prompt=x")
    assert roles(found) == {"a/1.png": ("x", 1, "a/1-masklabel.png")}


def test_captioned_photos_of_masks_are_images(read, tmp_path):
    write(tmp_path, "hats/1.png", "masks/1.png", texts={"hats/1.txt": "hat", "masks/1.txt": "mask"})
    assert list(roles(read(tmp_path, "--strict")).values()) == [("hat", 1, None), ("mask", 1, None)]


def test_caption_files_with_other_spellings_are_read(read, tmp_path):
    texts = {"1.png.txt": "a", "4.txt.txt": "b", "img_3.txt": "c", "x.txt": "d"}
    write(tmp_path, "1.png", "4.png", "IMG_3.JPG", "X.png", "x.png", texts=texts)
    found = read(tmp_path, "--instance-prompt=none")
    assert list(captions(found).values()) == ["a", "b", "c", "none", "d"]
    assert found.warnings() == ["files without a caption, trained as 'none' (1): X.png"]


@pytest.mark.parametrize(
    "images, texts, named",
    [
        ([], {"2.txt": "x"}, "2.txt"),
        variant([], {"1.txt": "long " * 30}, "1.png (122 tokens)"),
        ([], {"2.CR2": "x"}, "2.CR2"),
        variant(["mask/2.png"], {}, "mask/2.png"),
        variant(["2.png", "mask/2.png"], {}, "without one (1): 1.png"),
        variant(["5_a mask/2.png", "img_masks/2.png"], {}, "(1): img_masks; loss masks"),
        variant(["5_dog/2.png"], {}, "skipped, as in kohya (1): .;"),
        variant(["train/2.png"], {}, "no split, not read (1): 1.png"),
        ([], {"metadata.csv": "file_name,text,before\n1.png,a,1.png"}, "before"),
        variant(
            [],
            {"metadata.csv": "file_name,text\n1.png,a", "a.csv": "image,text\n1.png,b"},
            "a.csv:2",
        ),
    ],
)
def test_what_could_change_the_result_is_named_and_strict_refuses_it(
    pipelines, tmp_path, images, texts, named
):
    write(tmp_path, "1.png", *images, texts=texts)
    flags = pipelines("sd15"), tmp_path, "--resolution=64", "--instance-prompt=x"
    assert named in "\n".join(check(diffusion_options(*flags))["warnings"])
    with pytest.raises(YetoError, match="--strict") as refused:
        check(diffusion_options(*flags, "--strict"))
    assert named in refused.value.where


@pytest.mark.parametrize(
    "images, texts, named",
    [
        (["1.png"], {"1.txt": "[trigger] runs"}, "--trigger-word"),
        (["1.png", "a/1.png", "mask/1.png"], {}, "fits several images"),
        (["1.png", "1_mask.png", "gas_mask.png"], {}, "1_mask.png"),
        (["gas_mask.png", "img/1.png", "img_masks/1.png"], {}, "img_masks/1.png"),
        (["reg/1.png"], {"reg/1.txt": "x"}, "#reg=false"),
        (
            ["a/1.png"],
            {"a.toml": "[[datasets]]\nsubsets=[{image_dir='a'}, {image_dir='b/a'}]"},
            "a, b/a",
        ),
    ],
)
def test_a_clear_mistake_is_refused_unless_resumed(pipelines, tmp_path, images, texts, named):
    write(tmp_path, *images, texts=texts)
    flags = pipelines("sd15"), tmp_path, "--resolution=64", "--instance-prompt=x"
    with pytest.raises(YetoError) as refused:
        check(diffusion_options(*flags))
    assert named in refused.value.text()
    assert check(diffusion_options(*flags, f"--run-dir={tmp_path}"))["rows"]


@pytest.mark.parametrize("rows", [1, 3])
def test_a_source_that_is_cut_short_names_only_the_files_without_a_role(read, tmp_path, rows):
    write(tmp_path, "1.png", "2.png", "3.png", texts={f"{n}.txt": "x" for n in (1, 2, 3, 9)})
    (warning,) = read(tmp_path, f"--max-rows={rows}").warnings()
    assert "not used (1): 9.txt" in warning


def test_masks_that_are_painted_cut_out_or_black(read, tmp_path):
    write(tmp_path, "1.png", "2.png", "3.png")
    wanted, cutout = Image.new("L", (64, 64)), picture()
    wanted.paste(255, (16, 16, 48, 48))
    cutout.putalpha(wanted)
    painted = wanted.convert("RGBA")
    painted.putpixel((0, 0), (0, 0, 0, 0))
    for number, mask in enumerate([painted, cutout, wanted.point(bool)], 1):
        mask.save(tmp_path / f"{number}-masklabel.png")
    found = read(tmp_path, "--instance-prompt=x")
    assert [distance(one.mask(), wanted) for one in found.training[:2]] == [0, 0]
    assert "nothing is learned (1): 3.png" in found.warnings()[-1]


def test_a_metadata_file_tells_equal_names_apart_by_their_folders(read, tmp_path):
    rows = {rf"D:\set\{name}\1.png": {"caption": name} for name in "ab"}
    config = "".join(f"[[datasets]]\nimage_dir='{n}'\nmetadata_file='m.json'\n" for n in "abc")
    texts = {"m.json": json.dumps(rows), "set.toml": config}
    found = read(write(tmp_path, "a/1.png", "b/1.png", "c/1.png", texts=texts) / "set.toml")
    assert captions(found) == {"a/1.png": "a", "b/1.png": "b"}
    assert "not used (1): c/1.png" in found.warnings()[-1]


def test_a_configs_folder_without_images_is_refused_with_the_cause(read, tmp_path):
    config = "[[datasets]]\nsubsets=[{image_dir='img/5_a'}, {image_dir='reg', is_reg=true}]"
    texts = {"a.toml": config, "b.toml": "[[datasets]]\nimage_dir='img'", "reg/old.npz": ""}
    write(tmp_path, "img/5_a/1.png", texts=texts)
    with pytest.raises(YetoError, match="reg has no images"):
        read(tmp_path / "a.toml")
    with pytest.raises(YetoError, match="nothing is left") as refused:
        read(tmp_path / "b.toml")
    assert "a subfolder needs its own subset" in refused.value.where


def test_a_launch_refuses_a_setting_that_is_not_applied(pipelines, tmp_path):
    config = "[[datasets]]\nimage_directory='.'\ncolor_aug=true"
    write(tmp_path, "1.png", texts={"set.toml": config})
    flags = pipelines("sd15"), tmp_path, "--resolution=64", "--instance-prompt=x"
    with pytest.raises(YetoError, match="not applied: color_aug"):
        check(diffusion_options(*flags))
    for found in (
        check(diffusion_options(*flags, "--allow-unused-tensors"), tensors=False),
        check(diffusion_options(*flags), tensors=False, launches=False),
    ):
        assert "color_aug" in "\n".join(found["warnings"])


def test_a_configs_batch_size_needs_its_flag_only_at_launch(pipelines, tmp_path):
    config = "[[datasets]]\nimage_dir='1_a'\nresolution=64\nbatch_size=2"
    flags = pipelines("sd15"), write(tmp_path, "1_a/1.png", texts={"a.toml": config}), "--strict"
    check(diffusion_options(*flags), launches=False)
    check(diffusion_options(*flags, "--micro-batch-size=2"))
    with pytest.raises(YetoError, match="--strict"):
        check(diffusion_options(*flags))


def test_the_preview_warns_of_a_sheet_among_the_images(pipelines, tmp_path, capsys):
    flags = f"--model={pipelines('sd15')}", f"--data={write(tmp_path / 'set', '1_a/1.png')}"
    for out in "a.jpg", "set/a.jpg":
        preview([*flags, "--model-kind=diffusion", "--resolution=64", f"--out={tmp_path / out}"])
        assert ("inside --data" in capsys.readouterr().out) == (out != "a.jpg")


def test_captions_are_measured_with_a_tokenizer_in_the_form_of_sdxls(pipelines, tmp_path):
    folder = shutil.copytree(pipelines("sd15"), tmp_path / "model") / "tokenizer"
    Tokenizer.from_file(str(folder / "tokenizer.json")).model.save(str(folder))
    (folder / "tokenizer.json").unlink()
    write(tmp_path / "set", "1.png", texts={"1.txt": "long " * 35})
    flags = folder.parent, tmp_path / "set", "--resolution=64"
    assert "1.png (142 tokens)" in "".join(check(diffusion_options(*flags))["warnings"])
    check(diffusion_options(*flags, "--strict", "--max-token-length=150"))


def test_one_split_and_one_table_count_but_a_resumed_run_keeps_its_data(load, tmp_path):
    texts = {
        "train/metadata.csv": "file_name,text\n1.png,new",
        "train/a.csv": "image,text\n1.png,old",
    }
    write(tmp_path, "train/1.png", "train/mask/1.png", "test/2.png", texts=texts)
    picture(7).save(tmp_path / "train/phone.HEIC", quality=95)
    flags = "--resolution=64", "--instance-prompt=x", "--max-dropped=50"
    row, phone = load(tmp_path, *flags).training
    assert row.entry.caption == "new" and distance(phone.frames()[0], picture(7)) < 6
    assert list(captions(load(f"{tmp_path}#split=test", *flags))) == ["test/2.png"]


def test_many_images_beside_a_train_folder_are_refused_until_the_split_is_named(read, tmp_path):
    write(tmp_path, "train/1.png", "new/2.png", "new/3.png")
    flags = "--resolution=64", "--instance-prompt=x"
    refusal = read(tmp_path, *flags).sources[0].findings.refusal
    assert "whether 2 files belong" in refusal.what and "#split=train" in refusal.hint
    assert not read(f"{tmp_path}#split=train", *flags).sources[0].findings.refusal


def test_a_topic_is_no_split_and_held_out_images_need_no_train_split(load, tmp_path):
    write(tmp_path, "a/strength_training/1.png", "a/yoga/2.png", "b/val/3.png", "b/test/4.png")
    flags = "--resolution=64", "--instance-prompt=x", f"--val-data={tmp_path}/b"
    examples = load(tmp_path / "a", *flags)
    assert (len(examples.training), len(examples.heldout)) == (2, 2)


def test_several_control_images_keep_their_order(read, tmp_path):
    row = {"image_path": "t/a.png", "control_path_10": "c/a_10.png", "control_path_2": "c/a_2.png"}
    row |= {"tags": "x"}
    texts = {"rows.jsonl": json.dumps(row)}
    texts["set.toml"] = "[[datasets]]\nimage_directory='t'\ncontrol_directory='c'"
    texts["configs/rows.toml"] = "[[datasets]]\nimage_jsonl_file='rows.jsonl'"
    write(tmp_path, "c/a_2.png", "c/a_10.png", "t/a.png", texts=texts)
    flags = "--instance-prompt=x", "--strict", "--data-columns=ignore=tags"
    for name in texts:
        (one,) = read(tmp_path / name, *flags, model="flux2-klein").training
        assert [distance(image, picture(n)) for n, image in enumerate(one.controls())] == [0, 0]
    with pytest.raises(YetoError, match="has 2 control images"):
        read(tmp_path, *flags, model="flux-kontext")


def test_a_kohya_config_gives_the_same_data_here_and_from_a_nodes_copy(load, tmp_path):
    config = rf"""
        [general]
        caption_extension = ".tags"
        shuffle_caption = false
        [[datasets]]
        resolution = [96, 48]
        enable_bucket = false
        num_repeats = 3
        [[datasets.subsets]]
        image_dir = '{tmp_path}/own/9_a'
        conditioning_data_dir = 'cutouts'
        caption_prefix = "photo,"
        [[datasets.subsets]]
        image_dir = 'D:\lora\dogs'
        is_reg = true
        class_tokens = "dog"
        [[datasets]]
        resolution = 32
        [[datasets.subsets]]
        image_dir = "../more"
        metadata_file = "meta.json"
    """
    texts = {"set/a.toml": config, "9_a/1.tags": "ohwx"}
    texts["set/meta.json"] = json.dumps({"C:\\more\\3.png": {"caption": "a", "tags": "b"}})
    write(
        tmp_path / "own", "9_a/1.png", "cutouts/1.png", "set/dogs/2.png", "more/3.png", texts=texts
    )
    here = load(place := tmp_path / "own/set/a.toml", "--strict")
    assert roles(here) == {
        "../9_a/1.png": ("photo, ohwx", 3, "cutouts/1.png"),
        "dogs/2.png": ("dog", 4, None),
        "../more/3.png": ("a, b", 1, None),
    }
    assert [str(one.size) for one in here.training] == ["96x48", "96x48", "32x32"]
    (tmp_path / "node/security").mkdir(parents=True)
    for name in data.find_media(bytes(place))["names"]:
        path = os.path.normpath(place.parent / name.decode())
        os.makedirs(os.path.dirname(copy := f"{tmp_path}/node/inputs{path}"), exist_ok=True)
        shutil.move(path, copy)
    there = load(f"{tmp_path}/node/inputs{place}", "--strict")
    assert (there.digest(), there.records()) == (here.digest(), here.records())


def test_a_config_that_only_lies_in_the_folder_names_nothing_outside(read, tmp_path):
    texts = {"set/dataset.toml": "[[datasets]]\nimage_directory = '../other'"}
    with pytest.raises(YetoError, match="other was not found"):
        read(write(tmp_path, "set/1.png", "other/2.png", texts=texts) / "set")


def test_the_plan_has_the_sizes_and_caches_of_a_config(pipelines, tmp_path):
    def sizes(*flags):
        options = diffusion_options(pipelines("sd15"), tmp_path, "--instance-prompt=a, b", *flags)
        return count_samples(options, None, True)["sample_sizes"]

    write(tmp_path, "1.png")
    plain, flipped = sizes("--resolution=64"), sizes("--resolution=64", "--flip-aug")
    config = "[[datasets]]\nimage_directory='.'\nresolution=64\nflip_aug=true"
    write(tmp_path, texts={"set.toml": config})
    assert sizes() == flipped
    assert plain["cache_bytes"] < flipped["cache_bytes"] < sizes("--shuffle-caption")["cache_bytes"]


def test_a_job_of_ai_toolkit_gives_its_datasets(load, tmp_path):
    sets = [{"folder_path": "a", "caption_ext": "txt", "resolution": [32, 64], "mask_path": "m"}]
    job = {"job": "extension", "config": {"process": [{"trigger_word": "sks", "datasets": sets}]}}
    write(tmp_path, "a/b/1.png", "m/1.png", texts={"job.yaml": json.dumps(job), "a/b/1.txt": "x"})
    found = load(tmp_path / "job.yaml", "--strict")
    assert roles(found) == {"a/b/1.png": ("sks, x", 1, "m/1.png")}
    assert [one.size.width for one in found.training] == [32, 64]


@pytest.mark.parametrize(
    "how, more, cuts",
    [  # First frames and lengths, as musubi-tuner's manual draws them for 40 frames.
        ("head", "target_frames=[1,13,25]", [(0, 25), (0, 13), (0, 1)]),
        ("chunk", "target_frames=[13,25]", [(0, 25), (0, 13), (13, 13), (26, 13)]),
        ("slide", "target_frames=[25]\nframe_stride=10", [(0, 25), (10, 25)]),
        ("uniform", "target_frames=[13]\nframe_sample=4", [(0, 13), (9, 13), (18, 13), (27, 13)]),
        ("full", "max_frames=31", [(0, 29)]),
    ],
)
def test_a_musubi_config_cuts_clips(read, tmp_path, how, more, cuts):
    numbered_clip(tmp_path / "a.mp4", 40, 16, crf="0")
    config = f"[[datasets]]\nvideo_directory='.'\nframe_extraction='{how}'\n{more}"
    found = read(write(tmp_path, texts={"a.toml": config, "a.txt": "x"}), "--strict", model="wan21")
    assert [(numbers(one)[0], one.size.frames) for one in found.training] == cuts
    assert how != "head" or "62 % of the clips' 2.5 s are trained" in found.describe()


KEYS = "image_dir", "subsets", "resolution", "num_repeats", "is_reg", "control_path", "caption_ext"
VALUES = (
    "'.'",
    "-1",
    "nan",
    "true",
    "[1, 2, 3]",
    "[{}]",
    "{}",
    "['']",
    '"\\u0000"',
    "2020-01-01",
    "[",
)


@settings(derandomize=True, deadline=None)
@given(st.dictionaries(st.sampled_from(KEYS), st.sampled_from(VALUES), max_size=2))
def test_any_config_gives_subsets_or_a_clear_error(tmp_path_factory, values):
    lines = (f"{key} = {value}" for key, value in ({"image_dir": "'.'"} | values).items())
    path = tmp_path_factory.getbasetemp() / "fuzzed.toml"
    path.write_text("\n".join(["[[datasets]]", *lines]))
    try:
        assert read_subsets(DatasetConfig(path), Findings())
    except YetoError as error:
        assert (error.code, error.where) == ("E_DATA", str(path))


@pytest.mark.parametrize(
    "transfer, signals",
    [  # ITU-R BT.2408's levels of an 18 % gray card and of reference white.
        ("arib-std-b67", (0.38, 0.75)),
        ("smpte2084", (0.38, 0.58)),
    ],
)
def test_hdr_clips_are_tone_mapped_except_in_a_resumed_run(load, tmp_path, transfer, signals):
    row = np.repeat(np.array([0, *signals, 1]) * 65535, 16).astype(np.uint16)
    frame = av.VideoFrame.from_ndarray(np.tile(row[None, :, None], (64, 1, 3)), "rgb48le")
    tags = {
        "color_trc": transfer,
        "color_primaries": "bt2020",
        "colorspace": "bt2020nc",
        "crf": "0",
    }
    with av.open(str(tmp_path / "a.mov"), "w") as container:
        stream = container.add_stream("libx264", rate=16, options=tags)
        stream.width, stream.height, stream.pix_fmt = 64, 64, "yuv420p10le"
        container.mux([*stream.encode(frame), *stream.encode()])
    flags = tmp_path, "--resolution=64", "--instance-prompt=x"
    now = load(*flags, model="wan21").training[0]
    gray = 255 * (26 / 203) ** (1 / 2.4)
    assert np.asarray(now.frames()[0], int)[8, 8::16, 1] == pytest.approx(
        [0, gray, 244, 254], abs=3
    )


@pytest.mark.parametrize("name", ["a.webp", "a.png"])
def test_an_animation_is_a_clip_for_a_video_model(read, tmp_path, name):
    first, *rest = (Image.new("RGB", (64, 64), (4 * n,) * 3) for n in range(3))
    first.save(
        tmp_path / name, save_all=True, append_images=rest, duration=[100, 300, 100], lossless=True
    )
    (clip,) = read(tmp_path, "--instance-prompt=x", "--fps=10", model="wan21").training
    assert numbers(clip) == [0, 1, 1, 1, 2]


@pytest.mark.slow(reason="starts an S3 server")
def test_a_bucket_gives_what_its_folder_gives(read, s3, tmp_path, monkeypatch):
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    s3.check_signatures(False)
    write_pictures(tmp_path / "3_ohwx dög [1] 5%", 2)
    config = "[[datasets]]\nimage_directory='/x/3_ohwx dög [1] 5%'\nnum_repeats=2"
    s3.put("set/empty/", b"")
    for texts in {}, {"a.toml": config, "3_ohwx dög [1] 5%/0.txt": "changed"}:
        for path in write(tmp_path, texts=texts).rglob("*.*"):
            s3.put(f"set/{path.relative_to(tmp_path)}", path.read_bytes())
        far, here = read("s3://runs/set/", "--strict"), read(tmp_path)
        assert (roles(far), far.sources[0].digest) == (roles(here), here.sources[0].digest)
    assert read("s3://runs/set/a.toml").digest() == here.digest()
    with pytest.raises(YetoError, match="no images, clips or tables at this URL"):
        read("s3://runs/nothing")


def test_strict_refuses_to_skip_most_pictures(read, tmp_path):
    write(tmp_path, "5_dog/a.png", "photos/a.png", "photos/b.png")
    with pytest.raises(YetoError, match="--strict") as caught:
        read(tmp_path, "--instance-prompt=x", "--strict")
    assert "as in kohya (1): photos;" in caught.value.where
