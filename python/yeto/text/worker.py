# SPDX-License-Identifier: Apache-2.0
"""The worker process of the cache builder: rows in, token ids and spans out.

A frame is a u32 of its length and that many bytes, little-endian. The first frame is a JSON object
of options and is answered by what is known of tokenizer and template. Each further frame is a batch
of rows, answered in order, or the options with another `parts_cutoff` or `template_fit`, which get
no answer. `src/yeto/data/build` is the other end.
"""

from __future__ import annotations

import dataclasses
import gc
import hashlib
import json
import os
import struct
import sys
from array import array
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from yeto import version
from yeto.bridge.rpc import take_stdout
from yeto.errors import YetoError, install_hint
from yeto.text.pieces import DECODE_HEAD, answer_decode

if TYPE_CHECKING:  # they need packages that may be missing, which the builder must be told
    from yeto.text.sample import Encoder, Result, Sample

# A batch is at most 1 MiB, but for one row that is larger alone.
FRAME_BYTES_MAX = 1 << 30
_OBJECTS_BETWEEN_LOOKS = 200_000
_SPAN = struct.Struct("<IIfBI")
# A row's verdict is 0 for text, or one of the first two. The third is added if counts follow it.
_DROPPED, _WITH_IMAGES, _WITH_COUNTS = 1, 2, 4


def main(arguments: list[str]) -> int:
    """Until stdin ends. Returns the exit code."""
    if arguments:
        sys.stderr.write("usage: python -m yeto.text worker\n")
        return 64
    # One process, one core: the builder starts as many workers as there are cores.
    os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
    requests, replies = sys.stdin.buffer, take_stdout()
    try:
        first = _read_frame(requests)
        if first is None:
            return 0
        try:
            encoder = _open(first)
        except YetoError as error:
            _write_frame(replies, _error(error))  # the builder tells the user
            return 0
        _write_frame(replies, _facts(encoder))
        _change(encoder, first)  # All workers must give the same facts, whenever they start.
        # What is here stays; looking through it again and again costs a tenth of the time.
        gc.freeze()
        gc.set_threshold(_OBJECTS_BETWEEN_LOOKS, 20, 100)
        while (frame := _read_frame(requests)) is not None:
            if frame.startswith(b'{"'):
                _change(encoder, frame)
            else:
                _write_frame(replies, answer(encoder, frame))
    except YetoError as error:
        sys.stderr.write(error.text())
        return error.exit_code
    except BrokenPipeError:  # the builder has gone; nobody is left to tell
        return 0
    return 0


def _change(encoder: Encoder, frame: bytes) -> None:
    options = json.loads(frame)
    encoder.change(options.get("parts_cutoff"), options.get("template_fit", ()))


def answer(encoder: Encoder, frame: bytes) -> bytes:
    """The reply to one batch. Raises YetoError (E_PROTOCOL) if the frame is malformed."""
    if frame.startswith(DECODE_HEAD):
        return answer_decode(encoder.tokenizer.backend, frame)
    rows = _rows(frame)
    try:
        results = encoder.encode(rows)
    except YetoError as error:  # The image processor is loaded at the first image.
        return _error(error)
    parts = (part for result in results for part in _packed(result))
    return b"".join([struct.pack("<I", len(results)), *parts])


# -- frames --------------------------------------------------------------------------------------


def _read_frame(stream: BinaryIO) -> bytes | None:
    head = stream.read(4)
    if not head:
        return None
    size = int.from_bytes(head, "little")
    if len(head) < 4 or size > FRAME_BYTES_MAX:
        raise _malformed(
            f"its length is {size} bytes" if len(head) == 4 else "its length field is truncated"
        )
    body = stream.read(size)
    if len(body) < size:
        raise _malformed(f"the input ended after {len(body)} of {size} bytes")
    return body


def _write_frame(stream: BinaryIO, body: bytes) -> None:
    stream.write(struct.pack("<I", len(body)))
    stream.write(body)
    stream.flush()


def _rows(frame: bytes) -> list[dict[str, Any]]:
    rows: list[dict[str, Any]] = []
    place = 4
    try:
        (count,) = struct.unpack_from("<I", frame)
        for _ in range(count):
            (size,) = struct.unpack_from("<I", frame, place)
            place += 4
            if place + size > len(frame):
                raise _malformed(f"row {len(rows)} of {count} extends past its end")
            rows.append(json.loads(frame[place : place + size]))
            place += size
    except (struct.error, ValueError) as error:
        raise _malformed(f"row {len(rows)}: {error}") from error
    if place != len(frame):
        raise _malformed(f"{len(frame) - place} bytes follow its last row")
    return rows


def _malformed(why: str) -> YetoError:
    return YetoError(
        "E_PROTOCOL",
        f"the tokenizer worker received a malformed frame: {why}",
        "stdin",
        "check that the yeto Python package and the yeto executable have the same version",
    )


def _packed(result: Result) -> list[bytes | memoryview]:
    parts: list[bytes | memoryview] = [struct.pack("<I", len(result.notes))]
    parts += [_finding(rule, text) for rule, text in result.notes]
    parts.append(_packed_verdict(result))
    if result.dropped is not None:
        return [*parts, _finding(*result.dropped)]
    parts.append(struct.pack("<I", len(result.samples)))
    for number, sample in enumerate(result.samples):
        parts += _packed_sample(sample)
        if result.images:
            parts.append(struct.pack("<I", len(result.images[number])))
            for begin, end, image in result.images[number]:
                parts += [struct.pack("<5I", begin, end, *image.size, len(image.data)), image.data]
    return parts


def _packed_verdict(result: Result) -> bytes:
    verdict = _DROPPED if result.dropped is not None else _WITH_IMAGES if result.images else 0
    shortened = result.shortened_outputs, result.shortened_others
    counts = result.whole_tokens, *shortened, result.dropped_targets
    return struct.pack("<B4I", verdict + _WITH_COUNTS, *counts) if any(counts) else bytes([verdict])


def _packed_sample(sample: Sample) -> list[bytes | memoryview]:
    ids = sample.ids if isinstance(sample.ids, array) else array("I", sample.ids)
    if sys.byteorder == "big":
        ids.byteswap()
    return [
        struct.pack("<I", len(ids)),
        memoryview(ids),
        struct.pack("<I", len(sample.spans)),
        *(_SPAN.pack(*span) for span in sample.spans),
    ]


def _finding(rule: str, text: str) -> bytes:
    name, said = rule.encode(), text.encode(errors="replace")
    return struct.pack("<H", len(name)) + name + struct.pack("<I", len(said)) + said


# -- the first frame -----------------------------------------------------------------------------


def _open(frame: bytes) -> Encoder:
    try:
        options = json.loads(frame)
    except ValueError as error:
        raise _malformed(f"the options are not valid JSON: {error}") from error
    try:
        return _encoder(options)
    except ImportError as error:
        raise YetoError(
            "E_SETUP",
            f"tokenization needs the package {error.name}",
            "python -m yeto.text worker",
            install_hint("data"),
        ) from error


def _encoder(options: Any) -> Encoder:
    from yeto.text.sample import Encoder, TextOptions
    from yeto.text.tokenizer import open_tokenizer

    names = {field.name for field in dataclasses.fields(TextOptions)} | {"model", "parent"}
    if not isinstance(options, dict) or "model" not in options or set(options) - names:
        raise YetoError(
            "E_USAGE",
            "the tokenizer worker expects a JSON object of options that includes `model`",
            "the first frame",
            "known: " + ", ".join(sorted(names)),
        )
    model = options.pop("model")
    options.pop("template_fit", None)
    if parent := options.pop("parent", None):
        from pathlib import Path

        from yeto.text._parent_files import with_parent_files

        folder = Path(open_tokenizer(model).place)
        arguments = options.get("template_args", {})
        words = [f"{name}={json.dumps(value)}" for name, value in arguments.items()]
        model = str(with_parent_files(folder, Path(parent), options, words))
    return Encoder(open_tokenizer(model), TextOptions(**options))


def _facts(encoder: Encoder) -> bytes:
    from yeto.text.chat_model import chat_model
    from yeto.text.sample import RENDERER
    from yeto.text.tokenizer import context_length, optional_json

    tokenizer, template = encoder.tokenizer, encoder.template
    stops = sorted(template.closing_ids if template else tokenizer.end_ids)
    tool_source = encoder.templates.tool_source
    return _json(
        {
            "vocabulary": tokenizer.vocabulary,
            "context": context_length(optional_json(Path(tokenizer.place, "config.json"))) or 0,
            "tokenizer_sha256": tokenizer.digest,
            "template_sha256": template.digest if template else "",
            "tool_template_sha256": tool_source
            and hashlib.sha256(tool_source.encode()).hexdigest(),
            "image_refusal": encoder.images.refusal,
            "processor_sha256": encoder.images.digest,
            "method": template.method if template else "none",
            "chat_model": chat_model(tokenizer, template)._asdict(),
            "begin_id": tokenizer.begin_id,
            "stop_ids": stops,
            # Those of them that end generation; the others only close earlier turns.
            "end_ids": sorted(template.stop_ids if template else tokenizer.end_ids),
            "stop_texts": [tokenizer.text_of(token_id) for token_id in stops],
            "knows_developer": template.knows_developer if template else False,
            "versions": {name: version(name) for name in ("tokenizers", "transformers")},
            "renderer": RENDERER,
            "self_test": [dataclasses.asdict(t) for t in template.self_test] if template else [],
            # Where the files lie, so that further workers need not ask the hub.
            "folder": tokenizer.place,
            "needs_fit": encoder.needs_fit,
        }
    )


def _error(error: YetoError) -> bytes:
    names = ("code", "what", "where", "hint")
    return _json({"error": {name: getattr(error, name) for name in names}})


def _json(value: dict[str, Any]) -> bytes:
    return json.dumps(value, ensure_ascii=False).encode(errors="replace")
