# SPDX-License-Identifier: Apache-2.0
"""Rows with images, from their files to packed sequences. The processor is the reference."""

import base64
import io
import json
import os
import shutil
import subprocess
import sys
import threading
from dataclasses import replace
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path

import numpy as np
import pyarrow
import pytest
from PIL import Image
from pyarrow import parquet
from shared.combinations import VARIANT
from shared.models.vision_fixtures import (
    VISION_FAMILIES,
    make_vision_model,
    picture,
    whole_processor,
)

from yeto._core import data
from yeto.errors import YetoError
from yeto.learner.base import open_base
from yeto.learner.checks import check
from yeto.learner.dataset import open_dataset, plan
from yeto.learner.options import parse
from yeto.media.images import MediaError, check_image, read_image
from yeto.text.conversation import RowRefused, with_parts
from yeto.text.images import ImageReader, prompt_images
from yeto.text.render import Renderer
from yeto.text.sample import Encoder, TextOptions
from yeto.text.tokenizer import open_tokenizer

pytestmark = pytest.mark.usefixtures("warm_image_workers")
WIDE, TALL = picture(24, 8), picture(8, 20, 1)
PLACE = {"type": "image"}


def png(image, **options):
    image.save(file := io.BytesIO(), "PNG", **options)
    return file.getvalue()


def text(words):
    return {"type": "text", "text": words}


def chat(*contents, **columns):
    roles = ["user", "assistant"] * len(contents)
    pairs = zip(roles, contents, strict=False)
    return {"messages": [{"role": role, "content": one} for role, one in pairs], **columns}


def write(path, *rows):
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.Table.from_pylist(list(rows)), path)
    else:
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return f"--data={path}"


def reference(model, row, images):
    processor = whole_processor(model)
    rendered = processor.tokenizer.apply_chat_template(row["messages"], tokenize=False)
    return processor(
        text=[rendered], images=[images], add_special_tokens=False, return_tensors="pt"
    )


def options(model, *flags):
    cache = f"--cache-dir={model.parent / 'cache'}"
    return parse([f"--model={model}", "--check", cache, "--max-dropped=100", *flags])


def findings(dataset):
    return {
        Path(row["row"]).name: row["text"]
        for rule in dataset.summary["rules"]
        for row in rule["first"]
        if rule["rule"] != "duplicate"
    }


DIGITS = base64.b64encode(png(WIDE)).decode()
STRUCT = {"bytes": png(WIDE), "path": "elsewhere.png"}
PARTS = [
    {"type": "image", "image": "wide.png"},
    {"type": "image", "path": "wide.png"},
    {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{DIGITS}"}},
    {"type": "input_image", "image_url": "wide.png"},
    {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": DIGITS}},
]
TRL_ROW = chat([PLACE, text("What?")], "Noise.", images=["wide.png"])
TURNS = [{"from": "human", "value": "<image>What?"}, {"from": "gpt", "value": "Noise."}]
FORMS = {
    "openai.jsonl": [
        TRL_ROW,
        chat("<image>What?", "Noise.", images=["wide.png"]),
        chat("What?", "Noise.", image={"bytes": None, "path": "wide.png"}),
        chat("What?", "Noise.", image="turned.png"),
        {
            "messages": [
                {"role": "user", "content": "What?", "images": [DIGITS]},
                TRL_ROW["messages"][1],
            ]
        },
        *(chat([part, text("What?")], "Noise.") for part in PARTS),
    ],
    "llava.jsonl": [{"conversations": TURNS, "image": "wide.png"}],
    "alpaca.jsonl": [{"instruction": "What?", "output": "Noise.", "images": '["wide.png"]'}],
    "completion.jsonl": [{"prompt": "What?", "completion": "Noise.", "image": "wide.png"}],
    "metadata.jsonl": [{"file_name": "wide.png", "question": "What?", "answer": "Noise."}],
    "hub.parquet": [chat([PLACE | {"index": 0}, text("What?")], [text("Noise.")], images=[STRUCT])],
}
FAULTS = {
    "gone.png does not exist": chat("q", "a", image="gone.png"),
    "cut.png is broken": chat("q", "a", image="cut.png"),
    "huge.png is oversized": chat("q", "a", image="huge.png"),
    "thin.png cannot be used": chat("q", "a", image="thin.png"),
    "in the row is broken": chat("q", "a", image="data:image/png;base64,AAAA"),
    "outside the data's folder": chat("q", "a", image="../wide.png"),
    "lists 1 image, but has 2 image markers": chat("<image><image>", "a", image="wide.png"),
    "lists 2 images, but has 1 image marker": chat([PLACE], "a", images=["wide.png"] * 2),
    "lists 0 images, but has 1 image marker": chat([PLACE], "a"),
    "an assistant message has an image": chat("q", [PARTS[0]]),
    "`photo` is not used": chat("q", "a", photo="wide.png"),
    "has `videos`": chat("q", "a", videos=["a.mp4"]),
    'type "input_audio"': chat([{"type": "input_audio"}], "a"),
    "marker has no image, and is kept as text": chat("Is <image> SVG?", "Yes."),
}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return make_vision_model(tmp_path_factory.mktemp("images") / "model", "qwen3_5")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("rows")
    WIDE.save(folder / "wide.png")
    TALL.save(folder / "tall.png")
    (exif := Image.Exif())[0x0112] = 6
    WIDE.rotate(90, expand=True).save(folder / "turned.png", exif=exif)
    (folder / "cut.png").write_bytes(png(WIDE)[:200])
    Image.new("1", (9000, 9000)).save(folder / "huge.png")
    picture(900, 2).save(folder / "thin.png")
    return folder


@pytest.fixture(scope="module")
def flags(folder):
    files = FORMS | {"faults.jsonl": FAULTS.values()}
    files["long.jsonl"] = [
        chat("q" * 200 + "<image>", "a", image="tall.png"),
        chat("<image>", "a" * 200, image="tall.png"),
    ]
    return [write(folder / name, *rows) for name, rows in files.items()]


@pytest.fixture(scope="module")
def dataset(model, flags):
    return open_dataset(options(model, *flags))


def test_every_form_gives_the_tokens_and_pixels_of_the_processor(model, dataset):
    wanted = reference(model, TRL_ROW, [WIDE])
    for row in range(sum(map(len, FORMS.values()))):
        (image,), place = dataset.row_images(row), dataset.cache.place(row)
        assert dataset.cache.row(row)[0].tolist() == wanted["input_ids"][0].tolist(), place
        assert np.array_equal(image.pixels()["pixel_values"], wanted["pixel_values"]), place
    assert Path(dataset.summary["cache"]).read_bytes().count(png(WIDE)) == 1


def test_each_fault_is_named_with_its_row(dataset):
    found = findings(dataset)
    assert len(found) == len(FAULTS)
    for number, words in enumerate(FAULTS, 1):
        assert words in found[f"faults.jsonl:{number}"]


@pytest.mark.parametrize("overlong", ["drop", "left", "right", "split"])
def test_packed_rows_keep_whole_images_when_they_are_cut(model, flags, dataset, overlong):
    mixed = cut = False
    chosen = options(model, *flags, f"--overlong={overlong}")
    for length in range(19 if overlong == "left" else 60, 250, 7):
        for one in dataset.with_images(plan(replace(chosen, seq_len=length), dataset).packed()):
            is_image = one.ids == dataset.processor.token_id
            counts = np.add.reduceat(is_image, one.cu_seqlens[:-1], dtype=int).tolist()
            assert counts == [sum(image.tokens for image in row) for row in one.images]
            assert not one.weights[is_image].any()
            mixed |= any(counts) and not all(counts)
            cut |= all(counts) and len(dataset.cache.row(one.rows[0])[0]) > length
    assert mixed and cut == (overlong in ("left", "right"))


def test_the_check_warns_of_long_rows_and_large_data(model, flags, dataset, monkeypatch):
    monkeypatch.setattr(check, "LARGE_CACHE_BYTES", 0)
    base = open_base(str(model), fetch_weights=False)
    said = str(check.check_inputs(options(model, *flags, "--seq-len=100"), base)["warnings"])
    assert "lower --image-max-tokens" in said and "--disk-size" in said


@pytest.mark.parametrize("orientation", range(10))
@pytest.mark.parametrize("progressive", [False, True])
def test_the_fast_check_of_a_jpeg_agrees_with_reading_it(orientation, progressive):
    (exif := Image.Exif())[0x0112] = orientation
    picture(67, 65).save(file := io.BytesIO(), "JPEG", exif=exif, progressive=progressive)
    assert check_image(file.getvalue())[0] == read_image(file.getvalue()).size
    with pytest.raises(MediaError, match="truncated"):
        check_image(file.getvalue()[:-50])


@VARIANT
def test_captions_and_pairs_of_turns_need_their_column_named(model, tmp_path):
    WIDE.save(tmp_path / "wide.png")
    write(tmp_path / "metadata.jsonl", {"file_name": "wide.png", "text": "Noise."})
    with pytest.raises(data.DataError, match="output=COLUMN to train on captions"):
        open_dataset(options(model, f"--data={tmp_path}"))
    turns = [{"user": "What?", "assistant": "Noise.", "source": "a"}]
    both = (
        f"--data={tmp_path}",
        write(model.parent / "c.parquet", {"images": [STRUCT], "texts": turns}),
    )
    found = open_dataset(
        options(model, *both, "--data-columns=output=text,messages=texts", "--strict")
    )
    for number, row in enumerate([chat([PLACE], "Noise."), TRL_ROW]):
        assert (
            found.cache.row(number)[0].tolist()
            == reference(model, row, [WIDE])["input_ids"][0].tolist()
        )


def test_other_backends_and_families_are_refused_by_name(model, flags, dataset, llama_folder):
    with pytest.raises(YetoError, match="images, which the megatron backend"):
        open_dataset(options(model, *flags, "--island-backend=megatron"))
    with pytest.raises(data.DataError, match="not supported for llama models"):
        open_dataset(options(llama_folder, flags[0]))


@pytest.mark.parametrize("family", VISION_FAMILIES)
def test_placeholders_expand_as_in_the_processor_and_are_never_trained(family, tmp_path):
    expect_ids_of_processor(make_vision_model(tmp_path, family))


def expect_ids_of_processor(model):
    keys = {"a" * 64: WIDE, "b" * 64: TALL}
    places = {
        key: {"name": "", "data": base64.b64encode(png(one)).decode()} for key, one in keys.items()
    }
    a, b = (f"\0{key}\0" for key in keys)
    row = chat(f"Is\n{a}{b} it?", "One.", f"{b}\nAnd?", "Two.", kind="chat", images=places)
    parts = chat(
        [text("Is\n"), PLACE, PLACE, text(" it?")], "One.", [PLACE, text("\nAnd?")], "Two."
    )
    wanted = reference(model, parts, [WIDE, TALL, TALL])["input_ids"][0].tolist()
    tokenizer = open_tokenizer(str(model))
    for chosen in ({}, {"train_on": "all"}, {"reasoning": "expand"}):
        encoder = Encoder(tokenizer, TextOptions(**chosen))
        (result,) = encoder.encode([row])
        assert result.dropped is None and not result.notes
        assert list(result.samples[-1].ids) == wanted
        trained = [i for ids, spans in result.samples for s in spans for i in ids[s.begin : s.end]]
        assert encoder.images.processor.token_id not in trained
        if "train_on" not in chosen:
            assert tokenizer.backend.decode(trained).replace(" ", "") == "One.Two."
    assert [len(images) for images in result.images] == [2, 3]
    row["messages"][0]["content"] += encoder.images.processor.marker  # It stays text.
    assert encoder.encode([row])[0].dropped is None


def test_a_template_that_takes_only_parts_gets_them():
    source = (
        "{% for p in messages[0].content %}{{ '#' if p.type == 'image' else p.text }}{% endfor %}"
    )
    assert Renderer(source, {}).text(chat("Hello")["messages"]) == "Hello"


def test_rl_prompts_differ_by_their_images(model, folder, tmp_path):
    rows = [
        {"prompt": "What?", "image": "wide.png"},
        {"prompt": "What?", "image": "tall.png"},
        {"prompt": chat([PARTS[2], text("What?")])["messages"]},
        {"prompt": "What?", "image": "gone.png"},
        {"prompt": "What?", "task": {"image": "ubuntu"}},
    ]
    recipe = options(model, write(folder / "prompts.jsonl", *rows)).recipe
    with open(tmp_path / "table", "wb") as file:
        table = data.read_prompts(recipe, file.fileno())
    assert table["image_rows"] == 4 and len(set(table["prompt_keys"])) == 5
    stored, ends, reader = (tmp_path / "table").read_bytes(), table["offsets"], ImageReader(model)

    def read(number):
        _, column, row, found = json.loads(stored[ends[number] : ends[number + 1]])
        return prompt_images(row[column], found, reader)

    for number, size in enumerate([WIDE.size, TALL.size, WIDE.size]):
        messages, (image,) = read(number)
        assert with_parts(messages) == TRL_ROW["messages"][:1] and image.size == size
    with pytest.raises(RowRefused, match="does not exist"):
        read(3)


@VARIANT
def test_both_sides_of_a_pair_have_the_image(model, folder):
    prompt, good = TRL_ROW["messages"]
    bad = good | {"content": "A cat."}
    rows = [
        {"prompt": [prompt], "chosen": [good], "rejected": [bad], "images": ["wide.png"]},
        {"chosen": [prompt, good], "rejected": [prompt, bad], "images": ["wide.png"]},
        {"prompt": "What?", "chosen": "Noise.", "rejected": "A cat.", "image": "wide.png"},
    ]
    found = open_dataset(
        options(model, write(folder / "pairs.jsonl", *rows), "--training-mode=dpo")
    )
    for row, answer in enumerate([good, bad] * 3):
        wanted = reference(model, {"messages": [prompt, answer]}, [WIDE])["input_ids"][0]
        assert found.cache.row(row)[0].tolist() == wanted.tolist()
        assert found.cache.image_file(row, 0) == png(WIDE)


@VARIANT
def test_the_digest_follows_pixels_and_settings_but_not_the_folder(model, tmp_path):
    def digest(name, image, model=model):
        (tmp_path / name).mkdir(exist_ok=True)
        image.save(tmp_path / name / "wide.png")
        rows = write(tmp_path / name / "rows.jsonl", TRL_ROW, chat("q", "a"))
        return open_dataset(options(model, rows)).cache.digest

    first = digest("a", WIDE)
    other = shutil.copytree(model, tmp_path / "model")  # It has another cache folder too.
    assert digest("b", WIDE, other) == first
    path = other / "preprocessor_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"do_normalize": False}))
    assert len({first, digest("a", picture(24, 8, 5)), digest("b", WIDE, other)}) == 3
    path.unlink()
    with pytest.raises(data.DataError, match="image processor cannot be loaded"):
        digest("b", WIDE, other)


@VARIANT
def test_a_url_is_fetched_only_if_allowed(model, folder):
    asked = []

    class Files(SimpleHTTPRequestHandler):
        def log_request(self, *_):
            asked.append(self.path)

    with HTTPServer(("127.0.0.1", 0), partial(Files, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        urls = (f"http://127.0.0.1:{server.server_port}/{n}.png?key=secret" for n in ("wide", "no"))
        rows = write(
            folder / "urls.jsonl", *(chat("q", "a", image=u) for u in urls), chat("q", "a")
        )
        refused = findings(open_dataset(options(model, rows)))
        assert "--allow-image-urls" in refused["urls.jsonl:1"] and not asked
        found = open_dataset(options(model, rows, "--allow-image-urls"))
        server.shutdown()
    assert found.cache.image_file(0, 0) == png(WIDE)
    assert findings(found)["urls.jsonl:2"].endswith("/no.png cannot be read: HTTP status 404")


@VARIANT
def test_check_and_preview_show_images(model, flags, tmp_path):
    def yeto(*words):
        program = os.environ.get("YETO_BIN", Path(sys.executable).with_name("yeto"))
        line = [program, "data", *words, f"--model={model}", f"--cache-dir={tmp_path}"]
        return subprocess.run(line, capture_output=True, text=True)

    assert "[image 24x8, 12 tokens]<|vision_end|>What?" in yeto("preview", flags[1]).stdout
    checked = yeto("check", flags[-2])
    assert checked.returncode and "faults.jsonl:2: the image cut.png is broken" in checked.stderr
