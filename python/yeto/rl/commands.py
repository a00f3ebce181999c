# SPDX-License-Identifier: Apache-2.0
"""`yeto rl ledger`, `samples` and `releases`. The native program checks the command line, finds the
run, and starts `python -m yeto.rl.commands COMMAND --name=value...`."""

import argparse
import json
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from dataclasses import asdict, dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Any

from yeto.errors import EXIT_CODES, YetoError, install_hint
from yeto.learner.log import log
from yeto.rl.ports import Store
from yeto.rl.releases import list_releases, verify_releases
from yeto.rl.samples import Episode, Group
from yeto.rl.stores import trainer_store
from yeto.rl.transport.buffer import read_counts, read_segments
from yeto.terminal import show_controls
from yeto.text.tokenizer import open_tokenizer

_FATES = ("trained", "filtered", "stale", "duplicate", "failed", "invalid", "waiting")
_OUTCOMES = {
    "finished": "finished",
    "limit": "at a limit",
    "abandoned": "abandoned",
    "lost": "lost",
}
_SHOWN_EPISODES, _SHOWN_CHARACTERS, _PARQUET_GROUP_ROWS = 20, 60, 256
_RECENT_TRAINERS, _RECENT_GROUPS, _RECENT_GROUP_EPISODES = 4, 6, 8
_RECENT_TOKENS, _RECENT_SAMPLE_TOKENS = 50_000, 16_384

Decode = Callable[[Sequence[int]], str]
Stores = Mapping[int, Store]  # By trainer island.


@dataclass(frozen=True)
class SampleRow:
    """One sample with its episode's result. An episode without samples has one empty row."""

    segment: str
    position: int
    episode: int
    sample: int
    reward: float | None
    components: dict[str, float]
    finish: str
    error: str | None
    prompt: str | None  # The text before the first generated token; None without a tokenizer.
    response: str | None  # The text from there on, with tool results.
    ids: list[int]
    loss_mask: list[bool]
    logprobs: list[float]
    versions: list[dict[str, int]]


def _print(text: str) -> None:
    print(show_controls(text))


def _print_json(arguments: argparse.Namespace, schema: str, value: dict[str, Any]) -> None:
    print(json.dumps({"schema": schema} | value, indent=2 if arguments.o == "json" else None))


def _print_table(head: str, rows: Iterable[Sequence[object]]) -> None:
    cells = [head.split(), *(["-" if v is None else str(v) for v in row] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    for row in cells:
        _print("  ".join(map(str.ljust, row, widths)).rstrip())


def _urls(stores: Stores) -> str:
    return ", ".join(store.url for store in stores.values())


def _ledger(arguments: argparse.Namespace, stores: Stores) -> int:
    ledgers, missing = {}, 0
    outcomes = {}
    for island, store in stores.items():
        try:
            ledgers[island], outcomes[island] = read_counts(store.child("buffer"))
        except YetoError as error:
            if error.code != "E_NOT_FOUND" or missing + 1 == len(stores):
                raise
            missing += 1
    counts = {key: sum(one[key] for one in ledgers.values()) for key in (*_FATES, "received")}
    total, received = sum(counts[fate] for fate in _FATES), counts["received"]
    balances = all(sum(one[f] for f in _FATES) == one["received"] for one in ledgers.values())
    each = {island: ledgers.get(island) for island in stores if len(stores) > 1}
    known = list(filter(None, outcomes.values()))
    episodes = {key: sum(one[key] for one in known) for key in _OUTCOMES} if known else None
    if arguments.o != "table":
        more = {"episodes": episodes} | ({"islands": each} if each else {})
        _print_json(arguments, "yeto.rl-ledger/1", {**counts, "balances": balances, **more})
    else:
        head = "FATE GROUPS" + "".join(f" ISLAND-{island}" for island in each)
        rows = [(f, counts[f], *(one and one[f] for one in each.values())) for f in _FATES]
        _print_table(head, rows)
        if episodes:
            _print("episodes: " + ", ".join(f"{n} {_OUTCOMES[key]}" for key, n in episodes.items()))
        verdict = "balances" if balances else "does NOT balance"
        _print(f"the ledger {verdict}: {received} groups received, {total} accounted for")
    return 0 if balances else EXIT_CODES["E_DAMAGED"]


def _releases(arguments: argparse.Namespace, stores: Stores) -> int:
    for store in stores.values() if arguments.verify else ():
        verify_releases(store.child("releases"))
    releases = [
        (island, release)
        for island, store in stores.items()
        for release in list_releases(store.child("releases"))
    ]
    if arguments.o != "table":
        listed = [asdict(one) | {"island": island} for island, one in releases]
        _print_json(arguments, "yeto.rl-releases/1", {"releases": listed})
    elif releases:
        skip = 0 if len(stores) > 1 else 1
        rows = [(at, one.version, one.kind, one.bytes or None, one.key) for at, one in releases]
        _print_table(
            "ISLAND " * (1 - skip) + "VERSION KIND BYTES KEY", (row[skip:] for row in rows)
        )
    else:
        _print(f"no releases in {_urls(stores)}")
    return 0


def _samples(arguments: argparse.Namespace, stores: Stores) -> int:
    decode = _decoder(arguments)
    limit = arguments.limit
    if limit is None and arguments.out is None and arguments.position is None:
        limit = _SHOWN_EPISODES
    episodes = _episodes(arguments, stores)
    rows = (row for one in islice(episodes, limit) for row in _rows(*one, decode))
    if arguments.out is not None:
        count = _export(rows, arguments.out)
        if arguments.o == "table":
            _print(f"wrote {count} samples to {arguments.out}")
        else:
            written = {"file": str(arguments.out), "samples": count}
            _print_json(arguments, "yeto.rl-samples-export/1", written)
        return 0
    found = list(rows)
    if arguments.o == "json":
        _print_json(arguments, "yeto.rl-samples/1", {"samples": list(map(vars, found))})
    elif arguments.o == "jsonl":
        for row in found:
            _print_json(arguments, "yeto.rl-sample/1", vars(row))
    elif not found:
        _print(
            f"no such samples in {_urls(stores)}; a run keeps trained ones with --rl-keep-samples"
        )
    elif arguments.position is None:
        _print_table("POSITION EPISODE REWARD FINISH TOKENS VERSIONS RESPONSE", map(_brief, found))
    else:
        for row in found:
            _show(row, decode)
    if next(episodes, None):
        log.warning(f"only the first {limit} episodes are shown; --limit N shows more")
    return 0


def _recent(arguments: argparse.Namespace, stores: Stores) -> int:
    """For the dashboard: a JSON list of the newest samples, with the text of each token."""
    decode = _decoder(arguments)
    episodes = (
        (island, (segment, group.position, index, episode))
        for island, store in islice(stores.items(), _RECENT_TRAINERS)
        for segment, group in islice(
            read_segments(store.child("buffer"), newest_first=True), _RECENT_GROUPS
        )
        for index, episode in enumerate(group.episodes[:_RECENT_GROUP_EPISODES])
    )
    rows = ((island, row) for island, one in episodes for row in _rows(*one, None))
    shown, tokens = [], 0
    for island, row in rows:
        if tokens > _RECENT_TOKENS:
            break
        ids = row.ids[:_RECENT_SAMPLE_TOKENS]
        tokens += len(ids) + 100
        rollout = {
            "island": island,
            "length": len(row.ids),
            "trained": sum(row.loss_mask),
            "ids": ids,
            "pieces": _pieces(ids, decode) if decode else None,
            "loss_mask": list(map(int, row.loss_mask[: len(ids)])),
            "logprobs": [round(value, 3) for value in row.logprobs[: len(ids)]],
        }
        shown.append(vars(row) | rollout)
    print(json.dumps(sorted(shown, key=lambda one: -one["position"])))
    return 0


def _pieces(ids: Sequence[int], decode: Decode) -> list[str]:
    """The text that each token adds. A character of several tokens belongs to the last of them."""
    pieces, context, begin = [], 0, 0
    for end in range(1, len(ids) + 1):
        text = decode(ids[context:end])
        if text.endswith("\ufffd") and end - begin < 4 and end < len(ids):
            pieces.append("")
        else:
            pieces.append(text[len(decode(ids[context:begin])) :])
            context, begin = begin, end
    return pieces


def _decoder(arguments: argparse.Namespace) -> Decode | None:
    delivered = arguments.run_dir / "artifacts"
    own = str(delivered) if (delivered / "tokenizer.json").is_file() else arguments.model
    try:
        backend = open_tokenizer(arguments.tokenizer or own).backend
    except YetoError as error:
        if arguments.tokenizer:
            raise
        log.warning(f"samples have no text, because {error.what}; pass --tokenizer MODEL")
        return None
    return lambda ids: backend.decode(ids, skip_special_tokens=False)


def _episodes(
    arguments: argparse.Namespace, stores: Stores
) -> Iterator[tuple[str, int, int, Episode]]:
    rescore = _rescorer(arguments.learner_flag, arguments.run_dir) if arguments.replay else None
    segments = (one for store in stores.values() for one in read_segments(store.child("buffer")))
    for segment, group in segments:
        chosen = [
            index
            for index, episode in enumerate(group.episodes)
            if arguments.episode in (None, index)
            and (episode.reward is None or not arguments.failed)
        ]
        if chosen and arguments.position in (None, group.position):
            episodes = rescore(group) if rescore else group.episodes
            yield from ((segment, group.position, index, episodes[index]) for index in chosen)


def _rescorer(learner_flags: Sequence[str], run: Path) -> Callable[[Group], Sequence[Episode]]:
    from yeto.learner.base import open_model
    from yeto.learner.options import parse
    from yeto.rl.prompts.prompts import Prompts
    from yeto.rl.rewards import replay
    from yeto.rl.user.user_packages import prepare_rewards

    with redirect_stdout(sys.stderr):  # The log must not get into JSON output.
        options = parse(learner_flags)
        prepare_rewards(options, run)
        prompts = Prompts(options, open_model(options, fetch_weights=False))

    def rescore(group: Group) -> Sequence[Episode]:
        with redirect_stdout(sys.stderr):
            return replay(options, prompts, group)

    return rescore


def _rows(
    segment: str, position: int, index: int, episode: Episode, decode: Decode | None
) -> Iterator[SampleRow]:
    result = (episode.reward, dict(episode.components), episode.finish, episode.error or None)
    if not episode.samples:
        yield SampleRow(segment, position, index, 0, *result, None, None, [], [], [], [])
    for number, sample in enumerate(episode.samples):
        ids = sample.ids.tolist()
        start = sample.versions[0].begin if sample.versions else len(ids)
        texts = (decode(ids[:start]) if decode else None, decode(ids[start:]) if decode else None)
        tokens = (ids, sample.loss_mask.tolist(), sample.logprobs.tolist())
        versions = [span._asdict() for span in sample.versions]
        yield SampleRow(segment, position, index, number, *result, *texts, *tokens, versions)


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _brief(row: SampleRow) -> Sequence[object]:
    text = f"error: {_quoted(row.error)}" if row.error else row.response and _quoted(row.response)
    if text and not row.error and len(text) > _SHOWN_CHARACTERS:
        text = text[:_SHOWN_CHARACTERS] + "…"
    versions = ",".join(map(str, sorted({span["version"] for span in row.versions})))
    reward = None if row.reward is None else f"{row.reward:.4g}"
    return row.position, row.episode, reward, row.finish, sum(row.loss_mask), versions or None, text


def _show(row: SampleRow, decode: Decode | None) -> None:
    """One line for each trained token, and one for each stretch of masked tokens."""
    reward = "none" if row.reward is None else f"{row.reward:.4g}"
    parts = "".join(f", {name} {value:.4g}" for name, value in row.components.items())
    _print(f"position {row.position}, episode {row.episode}, sample {row.sample} in {row.segment}")
    _print(f"finish {row.finish}, reward {reward}{parts}")
    if row.error:
        _print(f"error: {_quoted(row.error)}")
    if row.response is not None:
        _print(f"response: {_quoted(row.response)}")
    version = {at: s["version"] for s in row.versions for at in range(s["begin"], s["end"])}

    def text(ids: list[int]) -> str:
        return _quoted(decode(ids)) if decode else str(ids)

    lines: list[Sequence[object]] = []
    for trained, stretch in groupby(range(len(row.ids)), row.loss_mask.__getitem__):
        places = list(stretch)
        if trained:
            for at in places:
                token, logprob = row.ids[at], f"{row.logprobs[at]:.4f}"
                lines.append((at, "trained", token, logprob, version[at], text([token])))
        else:
            masked = text(row.ids[places[0] : places[-1] + 1])
            lines.append((f"{places[0]}-{places[-1]}", "masked", None, None, None, masked))
    _print_table("TOKEN MASK ID LOG-PROB VERSION TEXT", lines)
    _print("")


def _export(rows: Iterator[SampleRow], path: Path) -> int:
    """Writes the file whole or not at all, and returns the number of rows."""
    write = {".jsonl": _write_jsonl, ".parquet": _write_parquet}.get(path.suffix)
    if write is None:
        raise YetoError("E_USAGE", "--out must end in .jsonl or .parquet", str(path))
    if os.path.lexists(path):
        raise YetoError("E_CONFLICT", "the file exists", str(path), "remove it or name another one")
    partial = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            count = write(rows, partial)
            partial.rename(path)
        finally:
            partial.unlink(missing_ok=True)
    except OSError as error:
        raise YetoError("E_IO", f"cannot write the samples: {error}", str(path)) from None
    return count


def _write_jsonl(rows: Iterator[SampleRow], path: Path) -> int:
    with path.open("w", encoding="utf-8") as file:
        return sum(file.write(json.dumps(vars(row), ensure_ascii=False) + "\n") > 0 for row in rows)


def _write_parquet(rows: Iterator[SampleRow], path: Path) -> int:
    try:
        import pyarrow as pa
        from pyarrow.parquet import ParquetWriter
    except ImportError:
        hint = f"{install_hint('data')}, or write a .jsonl file"
        raise YetoError("E_SETUP", "Parquet files need pyarrow", hint=hint) from None
    text, whole = pa.string(), pa.int64()
    span = pa.struct({"begin": whole, "end": whole, "version": whole})
    schema = pa.schema({
        "segment": text, "position": whole, "episode": whole, "sample": whole,
        "reward": pa.float64(), "components": pa.map_(text, pa.float64()), "finish": text,
        "error": text, "prompt": text, "response": text, "ids": pa.list_(pa.int32()),
        "loss_mask": pa.list_(pa.bool_()), "logprobs": pa.list_(pa.float32()),
        "versions": pa.list_(span),
    })  # fmt: skip
    count = 0
    with ParquetWriter(path, schema) as writer:
        while some := list(map(vars, islice(rows, _PARQUET_GROUP_ROWS))):
            writer.write_table(pa.Table.from_pylist(some, schema))
            count += len(some)
    return count


def main(argv: Sequence[str] | None = None) -> int:
    commands = {"ledger": _ledger, "samples": _samples, "releases": _releases, "recent": _recent}
    parser = argparse.ArgumentParser(prog="python -m yeto.rl.commands")
    parser.add_argument("command", choices=commands)
    parser.add_argument("--run-dir", type=Path, required=True)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--learner-flag", action="append")
    parser.add_argument("--verify")
    parser.add_argument("--o", default="table")
    for name in ("run-id", "model", "store", "snapshot-store", "tokenizer", "failed", "replay"):
        parser.add_argument(f"--{name}")
    for name in ("position", "episode", "limit", "island", "trainers"):
        parser.add_argument(f"--{name}", type=int)
    arguments = parser.parse_args(argv)
    try:
        place = arguments.store, arguments.run_dir, arguments.run_id
        islands = range(arguments.trainers or 1) if arguments.island is None else [arguments.island]
        stores = {island: trainer_store(*place, island) for island in islands}
        return commands[arguments.command](arguments, stores)
    except YetoError as error:
        if arguments.o == "table":
            sys.stderr.write(show_controls(error.text()))
        else:
            where = dict.fromkeys(("source", "flag", "value", "offset", "length"))
            entry = {"code": error.code, "what": error.what, "where": where}
            more = {"why": error.where or None, "hint": [error.hint] if error.hint else []}
            _print_json(arguments, "yeto.error/1", {"errors": [entry | more]})
        return error.exit_code


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # As other programs end before `| head`.
    sys.exit(main())
