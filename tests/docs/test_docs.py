# SPDX-License-Identifier: Apache-2.0
"""Goal: the docs say what the code says. Method: links, tables and pages against the source."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest
from shared.paths import ROOT
from shared.runs.command_lines import parse_errors
from shared.runs.doc_page import DocPage

import reference
import tidy

MESSAGES = (ROOT / "src/yeto/wire/messages.h").read_text()
PROTOCOL = (ROOT / "docs/internals/protocol.md").read_text()
PAGES = [ROOT / name for name in tidy.tracked(ROOT) if name.endswith(".md")]
# Two directions of one type, and two types with one list of fields.
HEADER_NAMES = {"LearnerBeat": "HEARTBEAT", "SyncerBeat": "HEARTBEAT", "FinalAck": "FINAL_ACK"}


def test_reference_pages_are_made_from_the_program() -> None:
    assert reference.differing() == [], "run make docs"


def page_name(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


def prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


def links(page: Path, text: str) -> list[tuple[Path, str]]:
    """The file and the anchor of each link to something in the repository."""
    found = re.findall(r"\]\(([^)#\s]*)(?:#([^)]*))?\)", text)
    return [
        ((page.parent / target).resolve() if target else page, anchor)
        for target, anchor in found
        if "://" not in target
    ]


def anchors(page: Path) -> set[str]:
    """As GitHub makes them from the headings."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings}


@pytest.mark.parametrize("page", PAGES, ids=page_name)
def test_links_lead_somewhere(page: Path) -> None:
    for target, anchor in links(page, prose(page)):
        assert target.exists(), f"{page.name} links to {target}"
        assert not anchor or anchor in anchors(target), f"{target.name} has no heading #{anchor}"


def test_the_index_lists_every_page() -> None:
    index = ROOT / "docs/README.md"
    listed = {target for target, _ in links(index, prose(index))}
    manual = [page for page in PAGES if re.match(r"docs/|(\w+/)?\w+\.md", page_name(page))]
    assert len(manual) > 50
    assert [page_name(page) for page in manual if page not in {index, *listed}] == []


def test_pages_have_lower_case_names_in_topic_folders() -> None:
    names = [name for name in tidy.tracked(ROOT) if name.startswith("docs/")]
    others = [name for name in names if not re.fullmatch(r"docs/[a-z]+/[a-z\d_]+\.\w+", name)]
    assert others == ["docs/README.md"]


def yeto_commands(page: Path) -> list[list[str]]:
    """The words of each `yeto` command in the page's code blocks that has flags to parse."""
    commands = []
    for block in re.findall(r"^ *```.*?\n(.*?)^ *```", page.read_text(), re.MULTILINE | re.DOTALL):
        for line in block.replace("\\\n", " ").splitlines():
            if start := re.match(r" *(?:\$ )?(?:[A-Z_]+=\S+ +)*(?=yeto(-[a-z\d-]+)? )", line):
                commands.append(shlex.split(re.split(r" (?:[#|&]|\d?>)", line[start.end() :])[0]))
    # The last alternative is the output of the first.
    return [one for one in commands if not re.fullmatch(r"--version|--build-id|[\d.]+", one[1])]


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name != "cli.md" and yeto_commands(page)],
    ids=page_name,
)
def test_the_parser_accepts_every_command(page: Path, tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    DocPage(str(page), tmp_path).write_files()
    for words in yeto_commands(page):
        errors = parse_errors(words, tmp_path)
        assert not errors, f"{shlex.join(words)}: {errors}"


@pytest.mark.slow(reason="plans every example")
def test_every_example_with_a_known_model_has_a_plan(tmp_path: Path) -> None:
    """With --offline and an empty home, the planner has only its table of models and prices."""
    table = (ROOT / "src/yeto/fleet/catalogue/models.csv").read_text()
    known = {name for row in re.findall(r"^(.*?),(.*?),causal-lm", table, re.M) for name in row}
    planned = 0
    pages = [page for page in PAGES if page.name != "cli.md"]
    for words in (words for page in pages for words in yeto_commands(page)):
        values = dict(pairwise(words))
        if words[1:2] not in (["launch"], ["shape"]) or values.get("--model") not in known:
            continue
        if "…" in words or re.search("local|ssh", values.get("--gpu", "")):
            continue
        line = [word for word in words[2:] if word not in ("--offline", "--apply")]
        done = subprocess.run(
            ["unshare", "-rn", reference.program(), "shape", "--offline", *line],
            cwd=tmp_path,
            env=os.environ | {"YETO_HOME": str(tmp_path), "HF_HOME": str(tmp_path)},
            capture_output=True,
            text=True,
        )
        assert done.returncode == 0, f"{shlex.join(words)}\n{done.stdout}{done.stderr}"
        planned += 1
    assert planned >= 12


def test_a_wrong_command_in_a_page_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    command = "A=1 yeto launch … --gpu awz:1xl4 --standby-head \\\n --lora-rnk 8 > log  # comment"
    page.write_text(f"```console\n$ {command}\n```\n")
    (words,) = yeto_commands(page)
    errors = " ".join(parse_errors(words, tmp_path))
    assert "no flag --standby-head" in errors and "no flag --lora-rnk" in errors
    assert 'unknown cloud "awz"' in errors


def test_every_rl_flag_is_in_the_reference_or_an_rl_page() -> None:
    pages = [page for page in PAGES if re.search(r"reference/cli|docs/rl", page_name(page))]
    shown = set(re.findall(r"--([\w-]+)", " ".join(page.read_text() for page in pages)))
    tables = " ".join(one.read_text() for one in (ROOT / "src/yeto/config/flags").glob("rl*.def"))
    rows = re.findall(r'YETO_FLAG\(\.name = "([^"]*)"(.*?)\.help', tables, re.DOTALL)
    flags = {name for name, fields in rows if ".is_hidden" not in fields}
    assert len(flags) > 50 and flags - shown == set()


def test_rl_benchmarks_page_explains_every_figure() -> None:
    page = (ROOT / "docs/benchmarks/rl.md").read_text()
    source = "".join(path.read_text() for path in (ROOT / "bench/rl").glob("*.py"))
    names = re.findall(r'"(rl/\w+)"', source)
    assert names and [name for name in names if f"`{name}`" not in page] == []


def fields_in_header(struct: str) -> list[str]:
    found = re.search(rf"struct {struct} \{{(.*?)\n\}};", MESSAGES, re.DOTALL)
    assert found, struct
    return re.findall(r'\bf\("(\w+)"', found[1])


def structs() -> list[str]:
    variant = re.search(r"using Message =\s+std::variant<(.*?)>;", MESSAGES, re.DOTALL)
    assert variant
    return re.split(r",\s*", variant[1].strip())


@pytest.mark.parametrize("struct", structs())
def test_protocol_page_has_the_fields_of_every_message(struct: str) -> None:
    plain = re.sub(r"(?<!^)(?=[A-Z])", "_", struct).upper()
    name = HEADER_NAMES.get(struct, plain)
    rows = [line for line in PROTOCOL.splitlines() if f"| {name} |" in line]
    source = "FinalState" if struct in ("Final", "FinalAck") else struct
    wanted = fields_in_header(source)
    shown = [re.findall(r"`(\w+)`", row) for row in rows]
    assert wanted in shown, f"{name}: the header has {wanted}, the page {shown}"


def test_protocol_page_has_the_numbers_of_the_types() -> None:
    enum = re.search(r"enum class Type[^{]*\{(.*?)\}", MESSAGES, re.DOTALL)
    assert enum
    for word, number in re.findall(r"k(\w+) = (\d+)", enum[1]):
        name = re.sub(r"(?<!^)(?=[A-Z])", "_", word).upper()
        assert f"| {number} | {name} |" in PROTOCOL


# The page's word of each enumeration: the enum and the header that declares it.
ENUMERATIONS = {
    "Role": ("Role", "wire/messages.h"),
    "Phase": ("Phase", "wire/messages.h"),
    "Codec": ("CodecId", "tensor/dtype.h"),
    "Transfer kind": ("TransferKind", "wire/messages.h"),
    "Outcome": ("Outcome", "wire/messages.h"),
    "Leave reason": ("LeaveReason", "wire/messages.h"),
    "Finish mode": ("FinishMode", "wire/messages.h"),
    "Refusal code": ("RefuseCode", "wire/messages.h"),
    "Data action": ("DataAction", "wire/messages.h"),
    "Schedule kind": ("ScheduleKind", "wire/messages.h"),
    "dtype": ("DType", "tensor/dtype.h"),
    "Merge mode": ("MergeMode", "tensor/layout.h"),
}
SHORTER = {"broadcast": "bcast"}


def enumerators(enum: str, header: str) -> dict[int, str]:
    text = (ROOT / "src/yeto" / header).read_text()
    body = re.search(rf"enum class {enum} : [^{{]*\{{(.*?)\}}", text, re.DOTALL)
    assert body, enum
    found = {}
    for word, number in re.findall(r"k(\w+) = (\d+)", body[1]):
        plain = re.sub(r"(?<!^)(?=[A-Z])", " ", word).lower()
        found[int(number)] = SHORTER.get(plain, plain)
    return found


@pytest.mark.parametrize("word", ENUMERATIONS)
def test_protocol_page_has_every_enumeration(word: str) -> None:
    text = PROTOCOL.replace("\n", " ")
    shown = re.search(rf"\b{word}: (0 [^.;]*|1 [^.;]*)[.;]", text)
    assert shown, word
    items = [item.strip().split(" ", 1) for item in shown[1].split(",")]
    assert {int(n): name.lower() for n, name in items} == enumerators(*ENUMERATIONS[word])


def test_protocol_page_names_every_enumeration_of_the_messages() -> None:
    declared = set(re.findall(r"enum class (\w+)", MESSAGES)) - {"Type"}
    assert declared <= {enum for enum, _ in ENUMERATIONS.values()}


def test_protocol_page_has_the_settings() -> None:
    body = re.search(r"struct Settings \{(.*?)template", MESSAGES, re.DOTALL)
    assert body
    kinds = {"double": "f64", **{f"std::uint{n}_t": f"u{n}" for n in (8, 16, 32, 64)}}
    declared = re.findall(r"^  ([\w:]+) (\w+) = ", body[1], re.MULTILINE)
    line = next(row for row in PROTOCOL.splitlines() if row.startswith("`settings` is "))
    shown = re.findall(r"`(\w+)` (u\d+|f64)", line)
    assert shown == [(name, kinds[kind]) for kind, name in declared]
    assert [name for name, _ in shown] == fields_in_header("Settings")


@pytest.mark.parametrize(
    "struct",
    [
        "Training",
        "Schedule",
        "GradientPull",
        "GradientPush",
        "SampleCounts",
        "Conventions",
        "IslandState",
    ],
)
def test_protocol_page_has_the_fields_of_gradient_exchange(struct):
    rows = [re.findall(r"`(\w+)`", row) for row in PROTOCOL.splitlines()]
    assert fields_in_header(struct) in rows


def test_protocol_page_has_the_bounds() -> None:
    text = PROTOCOL.replace("\n", " ")
    limits = dict(re.findall(r'f\("(\w+)", s\.\w+, Max\{(\w+)\}\)', MESSAGES))
    assert f"METRIC {limits['json']}" in text and f"live seats {limits['live']}" in text
    assert f"contract {limits['contract']} pairs" in text
    assert f"run id and names {limits['run_id']}" in text
    assert f"other texts {limits['reason']}" in text
    most = re.search(r"kMaxFragments = (\d+)", (ROOT / "src/yeto/tensor/layout.h").read_text())
    assert most and f"lists of fragments {most[1]}" in text


def test_tape_page_has_every_event_and_key() -> None:
    source = (ROOT / "src/yeto/sync/server/records_json.cc").read_text()
    page = (ROOT / "docs/formats/tape.md").read_text()
    writer = source[source.index("struct RecordWriter") : source.index("Json seat_json")]
    writer += source[source.index("std::string tape_run_line") : source.index("seq_of_tape_line")]
    names = re.findall(r'tape_json\(\s*head,\s*"(\w+)"', writer)
    keys = re.findall(r'out\["(\w+)"\]|\{\{?"(\w+)", ', writer)
    assert "round" in names
    for word in {*names, *(first or second for first, second in keys)}:
        assert f"`{word}`" in page or f'"{word}"' in page, word


def test_run_folder_page_has_every_file() -> None:
    source = (ROOT / "src/yeto/fleet/run/run_paths.h").read_text()
    page = (ROOT / "docs/formats/run_folder.md").read_text()
    for name in re.findall(r'"([\w.]+(?:\.\w+)?)"', source):
        assert name in page, name


def test_snapshot_page_has_every_file_and_key() -> None:
    page = (ROOT / "docs/formats/snapshot.md").read_text()
    written = (ROOT / "python/yeto/learner/snapshots/snapshot.py").read_text()
    body = written[written.index("manifest = {") : written.index("sync_folder(folder)")]
    keys = re.findall(r'"(\w+)":', body)
    named = (ROOT / "python/yeto/learner/snapshots/checkpointer.py").read_text()
    files = re.findall(r'"([\w-]+\.(?:safetensors|json))"', named)
    assert {"schema", "recipe"} <= set(keys) and len(files) >= 2
    for word in {*keys, *files} - {"adapter_model.safetensors"}:
        assert f"`{word}`" in page, word


def test_make_help_names_every_target() -> None:
    makefile = (ROOT / "Makefile").read_text()
    phony = re.search(r"^\.PHONY: (.*)$", makefile, re.MULTILINE)
    assert phony
    shown = subprocess.run(["make", "help"], cwd=ROOT, capture_output=True, text=True, check=True)
    for target in set(phony[1].split()) - {"help"}:
        assert f"make {target}" in shown.stdout


def test_checkpoint_page_has_every_key() -> None:
    source = (ROOT / "src/yeto/sync/jobs/manifest_json.cc").read_text()
    source += (ROOT / "src/yeto/sync/jobs/checkpoint.cc").read_text()
    page = (ROOT / "docs/formats/checkpoint.md").read_text()
    keys = re.findall(r'json\["(\w+)"\] =|out\["(\w+)"\] =|\{"(\w+)", ', source)
    for key in {next(filter(None, groups)) for groups in keys}:
        assert f"`{key}`" in page, key


def test_the_reference_describes_a_shared_flag_once():
    page = (ROOT / "docs/reference/cli.md").read_text()
    assert page.count("\n  --train-reasoning ") == page.count("\n  --lora-dropout ") == 1
