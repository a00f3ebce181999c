# SPDX-License-Identifier: Apache-2.0
"""Image rows that would teach the wrong thing are read correctly, or are named."""

import io
from pathlib import Path

import av
import numpy as np
import pytest
from PIL import Image, ImageDraw
from shared.combinations import VARIANT
from shared.models.vision_fixtures import make_vision_model, picture
from shared.models.vision_results import write_rows
from shared.rl.rl_image_checks import image_options

from yeto._core import data
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.dataset import open_dataset
from yeto.learner.options import parse
from yeto.media.images import check_image
from yeto.rl.prompts.prompts import Prompts

pytestmark = pytest.mark.usefixtures("warm_image_workers")
GRAY = np.asarray(picture(16, 16).convert("L"), np.float32)


def saved(image, kind="TIFF", **options):
    image = Image.fromarray(image) if isinstance(image, np.ndarray) else image
    image.save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


def deep_color(scale):
    """A PNG with three channels of 16 bits, which Pillow cannot write."""
    codec = av.CodecContext.create("png", "w")
    codec.width, codec.height, codec.pix_fmt = 16, 16, "rgb48be"
    values = np.dstack([GRAY * scale] * 3).astype(np.uint16)
    packets = codec.encode(av.VideoFrame.from_ndarray(values, "rgb48be")) + codec.encode(None)
    return bytes(packets[0])


def logo(color, side=8, dot=None):
    image = Image.new("RGBA", (16, 16))
    ImageDraw.Draw(image).rectangle((0, 0, side, side), fill=color)
    ImageDraw.Draw(image).point((1, 1), fill=dot or color)
    return saved(image, "PNG")


TWO_FRAMES = dict(save_all=True, append_images=[picture(8, 8, 1)])
FILES = {
    "float to 255": (saved(GRAY), "outside 0 to 1,"),
    "negative float": (saved(GRAY / 128 - 1), "outside 0 to 1,"),
    "not a number": (saved(GRAY * np.nan), "outside 0 to 1,"),
    "large int32": (saved(GRAY.astype(np.int32) << 20), "outside 0 to 65,535"),
    "small int32": (saved(GRAY.astype(np.int32)), "little of the range"),
    "12 bits": (saved(GRAY.astype(np.uint16) * 16, "PNG"), "little of the range"),
    "offset": (saved(GRAY.astype(np.uint16) + 32768, "PNG"), "little of the range"),
    "12-bit color": (deep_color(16), "nearly black"),
    "pages": (saved(picture(8, 8), **TWO_FRAMES), "several pages"),
    "animation": (saved(picture(8, 8), "GIF", **TWO_FRAMES), "several pages"),
    "white logo": (logo("white"), "blank"),
    "white logo with a dot": (logo("white", dot="red"), "blank"),
    "invisible": (logo((255, 0, 0, 0)), "blank"),
    "float to 1": (saved(GRAY / 255), ""),
    "16 bits": (saved(GRAY.astype(np.uint16) * 257, "PNG"), ""),
    "16-bit color": (deep_color(257), ""),
    "black logo": (logo("black"), ""),
    "page with a transparent border": (logo("white", 14, "black"), ""),
    "white file": (logo("white", 16), ""),
    "camera previews": (saved(picture(8, 8), "MPO", **TWO_FRAMES), ""),
}


@pytest.mark.parametrize("name", FILES)
def test_what_conversion_loses_is_found(name):
    file, expected = FILES[name]
    losses = check_image(file).losses
    loss = losses.always or losses.on_white
    assert expected in loss and bool(loss) == bool(expected)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_vision_model(tmp_path_factory.mktemp("model"), "qwen2_vl")


@pytest.fixture
def read(model, tmp_path):
    picture(16, 8).save(tmp_path / "a.png")
    (tmp_path / "logo.png").write_bytes(logo("white"))

    def dataset(rows, *flags, model=model):
        source = f"--data={write_rows(tmp_path / 'rows.jsonl', rows)}"
        common = "--check", f"--cache-dir={tmp_path / 'cache'}", "--max-dropped=100", "--dedup=off"
        return open_dataset(parse([f"--model={model}", source, *common, *flags]))

    return dataset


def row(question, answer="Noise.", image="a.png", **columns):
    return {"question": question, "answer": answer, "image": image, **columns}


def findings(dataset):
    names = "image", "empty-prompt", "preference"
    rules = (one for one in dataset.summary["rules"] if one["rule"] in names)
    rows = (one for rule in rules for one in rule["first"])
    return {int(Path(one["row"]).name.split(":")[1]): one["text"] for one in rows}


TAGGED = row("See <img>a.png</img> here", image=None)
ROWS = [
    {"answer": "Noise.", "image": "a.png"},
    row("See <image> here"),
    TAGGED,
    row("Where?", "<bbox>1 2 3 4</bbox>"),
    row("Find <ref-object>", objects={"ref": ["dog"]}),
    row("Where?", "<bbox>"),
    row("Which?", "<image>"),
    row("<|image_1|>What?"),
    row("What?", image="logo.png"),
]


def test_placeholders_and_blank_images_are_read_or_named(read):
    dataset = read(ROWS)
    found = findings(dataset)
    expected = {
        1: "no question", 5: "<ref-object> is not filled", 6: "answer has the placeholder <bbox>",
        7: "answer has the placeholder <image>", 8: "kept as text", 9: "logo.png becomes blank",
    }  # fmt: skip
    assert found.keys() == expected.keys()
    assert all(text in found[number] for number, text in expected.items())
    assert dataset.summary["images"] == 6
    assert dataset.cache.row(1)[0].tolist() == dataset.cache.row(2)[0].tolist()
    assert dataset.row_images(1) == dataset.row_images(2)


@VARIANT
def test_strict_refuses_each(read):
    for doubtful in (ROWS[0], *ROWS[4:]):
        with pytest.raises(data.DataError, match="--strict"):
            read([ROWS[1], doubtful], "--strict")


@VARIANT
def test_the_file_of_a_tag_is_part_of_the_cache_key(read, tmp_path, llama_folder):
    before = read([TAGGED], "--strict").row_images(0)
    picture(16, 8, 1).save(tmp_path / "a.png")
    assert read([TAGGED], "--strict").row_images(0) != before
    assert "not supported for llama" in findings(read([TAGGED], model=llama_folder))[1]


@VARIANT
def test_both_sides_of_a_pair_are_checked(read):
    pair = {"question": "What?", "chosen": "A", "rejected": "B", "image": "a.png"}
    tagged = pair | {"question": TAGGED["question"], "image": None}
    unasked = {name: pair[name] for name in pair if name != "question"}
    rows = [pair, tagged, pair | {"rejected": "<bbox>"}, unasked, pair | {"image": "logo.png"}]
    dataset = read(rows, "--training-mode=dpo")
    assert findings(dataset).keys() == {3, 4, 5}
    assert "the pair has no prompt" in findings(dataset)[4]
    assert dataset.row_images(2) == dataset.row_images(3) != []


@pytest.mark.usefixtures("read")
def test_rl_prompts_have_the_same_checks(model, tmp_path):
    def prompts(prompt, *flags):
        options = image_options(model, write_rows(tmp_path / "rl.jsonl", [prompt]), *flags)
        return Prompts(options, open_base(str(model), fetch_weights=False))

    blank = {"prompt": "<img>logo.png</img>What?"}
    assert "rl.jsonl:1: the image logo.png becomes blank" in "\n".join(prompts(blank).describe())
    grounding = {"prompt": "Find <ref-object>", "image": "a.png", "objects": {"ref": ["dog"]}}
    for prompt, text in ((blank, "becomes blank"), (grounding, "not filled in")):
        with pytest.raises(YetoError) as caught:
            prompts(prompt, "--strict")
        assert text in caught.value.text()
