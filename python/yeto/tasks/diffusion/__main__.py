# SPDX-License-Identifier: Apache-2.0
"""The Python side of the diffusion commands. `yeto` has checked the flags and passes them on."""

import argparse
import json
import math
import sys
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from yeto.errors import YetoError
from yeto.learner.cli import exit_code_of
from yeto.learner.options import Options, parse
from yeto.report._output_file import IMAGE_MARK, check_output, write_output
from yeto.terminal import show_controls

_PREVIEWED = 24
_NUMBERS: dict[str, type] = {
    **dict.fromkeys(("count", "seed", "steps", "height", "width", "num_frames"), int),
    **dict.fromkeys(("strength", "guidance", "fps"), float),
}


def _say(*lines: str) -> None:
    for line in lines:
        encoding = sys.stdout.encoding or "utf-8"
        print(show_controls(line).encode(encoding, "replace").decode(encoding), flush=True)


def _data_flags(words: list[str]) -> tuple[argparse.Namespace, Options]:
    parser = argparse.ArgumentParser(allow_abbrev=False)
    parser.add_argument("--o", default="table")
    parser.add_argument("--rows", type=int, default=_PREVIEWED)
    parser.add_argument("--out", default="preview.jpg")
    parser.add_argument("--known")
    parser.add_argument("--lora")
    parser.add_argument("--offline", action="store_true")
    own, rest = parser.parse_known_args(words)
    # With --run-dir the learner's parser does not repeat the warnings that `yeto` has printed.
    return own, parse([*rest, "--check", "--run-dir=."])


def _adapter_flags(words: list[str]) -> dict[str, Any]:
    values: dict[str, Any] = {}
    for word in words:
        flag, _, text = word.removeprefix("--").partition("=")
        name = flag.replace("-", "_")
        value = _NUMBERS.get(name, str)(text)
        values[name] = [*values.get(name, []), value] if name in ("prompt", "model_file") else value
    return values


def check(words: list[str]) -> None:
    from yeto.tasks.diffusion.check import check

    own, options = _data_flags(words)
    found = check(
        replace(options, epochs="auto"), sys.maxsize, bool(options.model_file), launches=False
    )
    if own.o == "table":
        _say(*found["media"], *found["warnings"])
    else:
        print(json.dumps(found, indent=2 if own.o == "json" else None))


def preview(words: list[str]) -> None:
    from yeto.tasks.diffusion import sheet
    from yeto.tasks.diffusion.examples import Examples
    from yeto.tasks.diffusion.pipeline_folder import Choice, open_pipeline

    own, options = _data_flags(words)
    if Path(own.out).suffix.lower() not in (".jpg", ".jpeg", ".png") or own.rows > 1000:
        what = "a contact sheet is a .jpg or .png file with at most 1000 examples"
        raise YetoError("E_RANGE", what, hint="change --out or --rows")
    out = Path(own.out)
    check_output(out, IMAGE_MARK)
    examples = Examples(options, open_pipeline(Choice.of(options), fetch_weights=False), True)
    every = examples.training + examples.heldout
    if not every:
        raise YetoError("E_DATA", "no file can be trained on", "\n    ".join(examples.warnings()))
    shown = every[:: math.ceil(len(every) / own.rows)]
    rows, tiles = [], []
    for one in shown:
        place = one.entry.place.encode(errors="replace").decode()
        rows.append({"place": place, "size": str(one.size), "caption": one.entry.caption})
        pictures = [*one.controls(), *sheet.some_frames(one.frames(), 3)]
        pictures += [mask.convert("RGB")] if (mask := one.mask()) else []
        tiles.append(sheet.Tile(pictures, f"{place} ({one.size}): {one.entry.caption}"))
    columns = min(len(tiles), 6 // max(len(tile.pictures) for tile in tiles) or 1)
    write_output(out, sheet.marked_file(sheet.draw_sheet(tiles, columns, 256), out.suffix))
    if own.o == "table":
        lines = (f"{row['place']} ({row['size']}): {row['caption']}" for row in rows)
        _say(*lines, *examples.describe(), *examples.warnings(), f"contact sheet: {own.out}")
        folders = (Path(text.partition("#")[0]).resolve() for text in options.recipe["data"])
        if any(map(Path(own.out).resolve().is_relative_to, folders)):
            _say("the sheet lies inside --data; move it away, or it may be trained as an image")
    else:
        answer = {"schema": "yeto.media-preview/1", "sheet": own.out, "examples": rows}
        print(json.dumps(answer, indent=2 if own.o == "json" else None))


def sizes(words: list[str]) -> None:
    from yeto.tasks.diffusion.sizes import find_sizes

    _answer_planner(words, lambda *asked: asdict(find_sizes(*asked)))


def samples(words: list[str]) -> None:
    from yeto.tasks.diffusion.sizes import count_samples

    _answer_planner(words, count_samples)


def _answer_planner(words: list[str], find: Callable[..., dict[str, Any]]) -> None:
    from yeto.tasks.diffusion.sizes import Known

    try:
        own, options = _data_flags(words)
        pipeline, *counts = (own.known or "").split(",")
        known = Known(pipeline, *map(float, counts)) if counts else None
        print(json.dumps(find(options, known, own.offline)))
    except YetoError as error:
        _answer_error(error)


def _answer_error(error: YetoError) -> None:
    print(json.dumps({"error": error.what, "where": error.where, "hint": error.hint}))


def import_lora(words: list[str]) -> None:
    from yeto.tasks.diffusion.lora_file import read_lora, write_adapter
    from yeto.tasks.diffusion.model_check import refuse_unused
    from yeto.tasks.diffusion.noise_range import trained_denoisers
    from yeto.tasks.diffusion.pipeline_folder import Choice, denoiser_shapes, open_pipeline

    try:
        own, options = _data_flags(words)
        base = open_pipeline(Choice.of(options), fetch_weights=False, offline=own.offline)
        shapes, trained = (
            denoiser_shapes(base, own.offline),
            trained_denoisers(options, base.family),
        )
        lora = read_lora(Path(own.lora), base.family, shapes, only=trained)
        problems = refuse_unused(options, lora.problems)
        summary = f"--branch-from: imported {write_adapter(lora, Path(own.out))}"
        print(json.dumps({"notes": [summary, *map(show_controls, problems)]}))
    except YetoError as error:
        _answer_error(error)


def add_comfyui(words: list[str]) -> None:
    from yeto.tasks.diffusion.export import add_comfyui_files

    add_comfyui_files(Path(words[0]))


def sample(words: list[str]) -> None:
    from yeto.tasks.diffusion.adapter import new_folder
    from yeto.tasks.diffusion.request import Request, check_request

    values = _adapter_flags(words)
    out = Path(values.pop("out"))
    request = Request(**values)
    check_request(request, fetch_weights=False)
    new_folder(out)
    from yeto.tasks.diffusion.sampling import write_samples

    for path in write_samples(request, check_request(request, fetch_weights=True), out):
        _say(str(path))


def request(words: list[str]) -> None:
    from yeto.tasks.diffusion.adapter import new_folder
    from yeto.tasks.diffusion.remote import write_request
    from yeto.tasks.diffusion.request import Request

    values = _adapter_flags(words)
    out, folder = Path(values.pop("out")), Path(values.pop("request_dir"))
    flags = write_request(Request(**values), folder)
    new_folder(out)
    print("\n".join(flags))


def export(words: list[str]) -> None:
    from yeto.tasks.diffusion.export import export

    values = _adapter_flags(words)
    places = Path(values["adapter"]), Path(values["out"])
    written = export(
        *places,
        values["style"],
        values["dtype"],
        values.get("diffusion_adapter"),
        values["rounding"],
    )
    _say(*map(str, written))


def main(words: list[str]) -> int:
    known = check, preview, sizes, samples, import_lora, add_comfyui, sample, request, export
    commands = {one.__name__: one for one in known}

    def run() -> int:
        try:
            commands[words[0]](words[1:])
        except OSError as error:
            what = f"a file cannot be read or written: {error.strerror or error}"
            raise YetoError("E_IO", what, str(error.filename or "")) from error
        return 0

    return exit_code_of(run)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
