# SPDX-License-Identifier: Apache-2.0
"""The worker process: what it says first, what it answers, and how it ends."""

import json
import os
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from shared.models.chat_fixtures import make_tokenizer, talk
from shared.models.template_shapes import SHAPES
from shared.paths import PYTHON_SOURCES
from tokenizers import pre_tokenizers

from yeto.backends.pretrained import load_tokenizer
from yeto.learner.base import BaseFolder
from yeto.text.pieces import text_pieces
from yeto.text.sample import RENDERER, Encoder, TextOptions
from yeto.text.tokenizer import open_tokenizer


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save("qwen", tmp_path_factory.mktemp("tokenizers") / "qwen")


def save(shape: str, path: Path) -> Path:
    """The tokenizer's files and what a model folder says about end tokens; no weights."""
    tokenizer = make_tokenizer(shape)
    tokenizer.save_pretrained(path)
    ends = tokenizer.convert_tokens_to_ids(list(SHAPES[shape].ends))
    (path / "generation_config.json").write_text(json.dumps({"eos_token_id": ends}))
    return path


def frame(body: bytes) -> bytes:
    return struct.pack("<I", len(body)) + body


def batch(*rows: dict[str, Any]) -> bytes:
    texts = [json.dumps(row, ensure_ascii=False).encode() for row in rows]
    return frame(struct.pack("<I", len(rows)) + b"".join(map(frame, texts)))


def work(sent: bytes, *packages: str) -> tuple[list[bytes], str, int]:
    """(frames, log, exit code) of a worker that gets `sent`. `packages` are looked at first."""
    done = subprocess.run(
        [sys.executable, "-m", "yeto.text", "worker"],
        input=sent,
        capture_output=True,
        timeout=120,
        env={**os.environ, "PYTHONPATH": os.pathsep.join([*packages, str(PYTHON_SOURCES)])},
        check=False,
    )
    frames, rest = [], done.stdout
    while rest:
        (size,) = struct.unpack_from("<I", rest)
        frames.append(rest[4 : 4 + size])
        assert len(frames[-1]) == size
        rest = rest[4 + size :]
    return frames, done.stderr.decode(), done.returncode


class Reply:
    """Reads the answer to a batch as the builder does."""

    def __init__(self, body: bytes) -> None:
        self.body, self.place = body, 0

    def take(self, form: str) -> Any:
        values = struct.unpack_from("<" + form, self.body, self.place)
        self.place += struct.calcsize("<" + form)
        return values[0] if len(values) == 1 else values

    def finding(self) -> tuple[str, str]:
        texts = []
        for form in "HI":
            size = self.take(form)
            texts.append(self.body[self.place : self.place + size].decode())
            self.place += size
        return texts[0], texts[1]

    def rows(self) -> Iterator[dict[str, Any]]:
        for _ in range(self.take("I")):
            row: dict[str, Any] = {"notes": [self.finding() for _ in range(self.take("I"))]}
            if self.take("B"):
                yield {**row, "dropped": self.finding()}
                continue
            samples = []
            for _ in range(self.take("I")):
                ids = [self.take("I") for _ in range(self.take("I"))]
                samples.append((ids, [self.take("IIfBI") for _ in range(self.take("I"))]))
            yield {**row, "samples": samples}
        assert self.place == len(self.body)


def test_a_batch_is_answered_in_order_with_what_the_encoder_finds(folder: Path) -> None:
    rows = [
        {"kind": "chat", "messages": talk("a", "b 😀", "c", "d")},
        {"kind": "chat", "messages": talk("a", "")},
        {"kind": "completion", "prompt": "2+2=", "completion": "4"},
    ]
    options = frame(json.dumps({"model": str(folder)}).encode())
    (facts, *replies), log, code = work(options + batch(*rows) + batch() + batch(rows[2]))
    assert code == 0 and log == ""
    said = json.loads(facts)
    tokenizer = open_tokenizer(str(folder))
    assert said["vocabulary"] == tokenizer.vocabulary
    assert said["method"] == "probe" and said["renderer"] == RENDERER
    assert said["stop_texts"] == ["<|endoftext|>", "<|im_end|>"]
    assert said["tokenizer_sha256"] == tokenizer.digest and len(said["template_sha256"]) == 64
    assert said["folder"] == str(folder) and len(said["self_test"]) == 8
    assert said["needs_fit"]
    answers = [list(Reply(reply).rows()) for reply in replies]
    assert [len(rows) for rows in answers] == [3, 0, 1]
    expected = Encoder(tokenizer, TextOptions()).encode(rows)
    for got, result in zip(answers[0], expected, strict=True):
        assert got["notes"] == result.notes and got.get("dropped") == result.dropped
        if result.dropped is None:
            assert got["samples"] == [(s.ids, [tuple(x) for x in s.spans]) for s in result.samples]
    assert answers[0][1]["dropped"][0] == "empty-answer"
    assert answers[2] == [answers[0][2]]


def test_pieces_of_tokens_join_to_their_text(folder: Path) -> None:
    """A character of several tokens belongs to the piece that completes it."""
    backend = open_tokenizer(str(folder)).backend
    ids = backend.encode(" 5 € <|im_end|>\n", add_special_tokens=False).ids
    whole = backend.decode(ids, skip_special_tokens=False)
    cuts = list(range(1, len(ids)))
    request = b"\xff" * 4 + b"".join(
        struct.pack(f"<I{len(numbers)}I", len(numbers), *numbers) for numbers in (ids, cuts)
    )
    options = frame(json.dumps({"model": str(folder)}).encode())
    frames, log, code = work(options + frame(request))
    assert code == 0, log
    assert struct.unpack_from("<II", frames[1]) == (0xFFFFFFFF, len(ids))
    texts = text_pieces(backend, ids, cuts)
    assert "".join(texts) == whole and "€" in texts and "<|im_end|>" in texts
    assert frames[1][8:] == b"".join(frame(text.encode()) for text in texts)


def test_options_are_obeyed(folder: Path) -> None:
    options = {"model": str(folder), "reasoning": "expand", "train_on": "assistant"}
    row = {"kind": "chat", "messages": talk("a", "b", "c", "d")}
    (_, reply), _, code = work(frame(json.dumps(options).encode()) + batch(row))
    assert code == 0 and len(next(Reply(reply).rows())["samples"]) == 2


@pytest.mark.parametrize(
    "options, code, text",
    [
        ({"model": "/nowhere/at-all"}, "E_MODEL", "does not exist"),
        ({"model": "FOLDER", "reasoning": "keep", "train_on": "all"}, "E_CONFLICT", "no option"),
        ({"model": "FOLDER", "colour": 1}, "E_USAGE", "expects a JSON object"),
        ({"model": "FOLDER", "chat_template": "{{"}, "E_MODEL", "not valid Jinja"),
    ],
)
def test_options_that_cannot_be_served_are_answered_by_an_error(
    folder: Path, options: dict[str, Any], code: str, text: str
) -> None:
    options = {k: str(folder) if v == "FOLDER" else v for k, v in options.items()}
    (reply,), _, status = work(frame(json.dumps(options).encode()))
    error = json.loads(reply)["error"]
    assert error["code"] == code and text in error["what"] and error["hint"] and status == 0


@pytest.mark.parametrize(
    "sent, text",
    [
        (b"\5\0", "its length field is truncated"),
        (b"\5\0\0\0ab", "2 of 5 bytes"),
        (b"\xff\xff\xff\xff", "its length is 4294967295"),
        (frame(b"\1\0\0\0" + b"\x09\0\0\0{}"), "row 0 of 1 extends past its end"),
        (frame(b"\1\0\0\0" + frame(b"{")), "row 0: "),
        (frame(b"\0\0\0\0more"), "4 bytes follow"),
        (frame(b""), "row 0: "),
    ],
)
def test_a_malformed_frame_ends_the_worker(folder: Path, sent: bytes, text: str) -> None:
    options = frame(json.dumps({"model": str(folder)}).encode())
    frames, log, code = work(options + sent)
    assert len(frames) == 1 and code == 69
    assert (
        log.startswith("error[E_PROTOCOL]: the tokenizer worker received a malformed frame")
        and text in log
    )


def test_a_missing_package_is_named(tmp_path: Path) -> None:
    (tmp_path / "jinja2.py").write_text("raise ImportError('gone', name='jinja2')")
    (reply,), _, code = work(frame(b'{"model": "any"}'), str(tmp_path))
    error = json.loads(reply)["error"]
    assert code == 0 and error["code"] == "E_SETUP" and error["what"].endswith("package jinja2")
    assert "yeto[data]" in error["hint"]


def test_no_input_is_no_error() -> None:
    assert work(b"") == ([], "", 0)


def test_the_worker_imports_no_framework(folder: Path) -> None:
    code = (
        "import sys; from yeto.text import worker; from yeto.text.tokenizer import open_tokenizer;"
        "from yeto.text.sample import *; Encoder(open_tokenizer(sys.argv[1]), TextOptions());"
        "print(sorted({'torch', 'numpy', 'transformers', 'huggingface_hub'} & set(sys.modules)))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, str(folder)],
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(PYTHON_SOURCES)},
        check=True,
    )
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize("shape", sorted(SHAPES))
def test_files_alone_give_the_tokenizer_that_transformers_gives(shape: str, tmp_path: Path) -> None:
    ours = open_tokenizer(str(save(shape, tmp_path / shape)))
    theirs = make_tokenizer(shape)
    assert ours.template == theirs.chat_template
    assert ours.named == {k: v for k, v in theirs.special_tokens_map.items() if isinstance(v, str)}
    text = f"hello, {theirs.eos_token} 😀 there\n\n" + "".join(SHAPES[shape].plain)
    wanted = theirs(text, add_special_tokens=False)["input_ids"]
    assert ours.backend.encode(text, add_special_tokens=False).ids == wanted
    begins = theirs("a")["input_ids"][0] == theirs.bos_token_id
    assert ours.begin_id == (theirs.bos_token_id if begins else None)


def test_numbers_are_cut_as_in_the_file(tmp_path: Path) -> None:
    """Transformers 5 forgets the rule for digits of models that name the GPT-2 class."""
    tokenizer = make_tokenizer("smollm2")
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [pre_tokenizers.Digits(individual_digits=True), pre_tokenizers.ByteLevel(False)]
    )
    tokenizer.save_pretrained(tmp_path)
    config = json.loads((tmp_path / "tokenizer_config.json").read_text())
    config["tokenizer_class"] = "GPT2Tokenizer"
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config))
    wanted = tokenizer("in 12", add_special_tokens=False)["input_ids"]
    base = BaseFolder(tmp_path, "local", "smol", None, {}, (), {})
    assert load_tokenizer(base)("in 12", add_special_tokens=False)["input_ids"] == wanted
    ours = open_tokenizer(str(tmp_path))
    assert ours.backend.encode("in 12", add_special_tokens=False).ids == wanted
