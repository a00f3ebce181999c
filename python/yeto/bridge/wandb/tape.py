# SPDX-License-Identifier: Apache-2.0
"""The command yeto-wandb-tape."""

import argparse
import os
import sys
import tempfile
from pathlib import Path
from typing import NoReturn

from yeto.bridge.wandb.client import Client, Upload
from yeto.bridge.wandb.source import Outcome, Source, Target, read_outcome, read_run, read_tape
from yeto.errors import YetoError
from yeto.terminal import show_controls

_FINISH_S = 600


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise YetoError("E_USAGE", message, hint="see yeto-wandb-tape --help")


def _parse() -> argparse.Namespace:
    parser = _Parser(
        prog="yeto-wandb-tape",
        description="Uploads a run or a syncer's tape to Weights & Biases, as yeto launch --wandb "
        "does. Rows that W&B has already are skipped, so repeating it adds nothing.",
        allow_abbrev=False,
    )
    parser.add_argument("run", metavar="RUN|TAPE", help="a run's name or folder, or a tape")
    for name, last in (("project", "yeto"), ("entity", "the API key's default")):
        text = f"default: that of the run, else $WANDB_{name.upper()}, else {last}"
        parser.add_argument(f"--wandb-{name}", f"--{name}", dest=name, metavar="NAME", help=text)
    return parser.parse_args()


def _find(word: str) -> tuple[Source, Outcome]:
    home = Path(os.environ.get("YETO_HOME") or Path.home() / ".yeto")
    runs = Path(os.environ.get("YETO_RUNS_DIR") or home / "runs")
    path = Path(word).resolve()
    folders = [path, runs / word]
    if path.is_file() and path.parts[-2:] == ("events", "syncer.jsonl"):
        folders.append(path.parents[1])
    for folder in folders:
        if (folder / "run.json").is_file():
            return read_run(folder.resolve()), read_outcome(folder)
    if path.is_file():
        return read_tape(path), Outcome()
    raise YetoError("E_NOT_FOUND", "there is no such run or tape", word, "list runs: yeto status")


def _upload(options: argparse.Namespace) -> str:
    source, outcome = _find(options.run)
    if source.has_flag and source.target.online and not outcome.over:
        what = f"run {source.group} is not over, and its controller uploads it"
        name = source.group.partition(".")[0]
        hint = f"wait for its end; if its controller has died, first run yeto stop-run {name}"
        raise YetoError("E_CONFLICT", what, hint=hint)
    target = Target(
        options.project or source.target.project or os.environ.get("WANDB_PROJECT"),
        options.entity or source.target.entity or os.environ.get("WANDB_ENTITY"),
    )
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        client = Client(Path(folder), target)
        client.log_in()
        if note := client.verify():
            raise YetoError("E_UNREACHABLE", note, hint="check the network and WANDB_BASE_URL")
        upload = Upload(client, source, _FINISH_S)
        upload.finish(outcome.failed)
    return upload.report()


def main() -> int:
    try:
        print(_upload(_parse()))
    except (YetoError, OSError) as error:
        failure = error if isinstance(error, YetoError) else YetoError("E_IO", str(error))
        sys.stderr.write(show_controls(failure.text()))
        return failure.exit_code
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main())
