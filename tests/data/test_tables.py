# SPDX-License-Identifier: Apache-2.0
"""CSV, TSV and text files give the cells that were saved, or name the line that cannot be read."""

import csv
import gzip
import io
import json
import os
import random
import tracemalloc
from dataclasses import dataclass, field

import pyarrow
import pytest

from yeto.errors import YetoError
from yeto.text import tables

KNOWN = json.dumps(["prompt", "completion", "instruction", "input", "output", "text"])
CELLS = [
    ["007", " 1.10"],
    ["TRUE", "NA"],
    ['Say "hi", twice; or\tnot|', "line one\nline two\r\n\nlast, "],
    ["Café 你好 😀", "back\\slash\\n"],
    ["# not a comment", ""],
]
ROWS = [{"prompt": prompt, "completion": completion} for prompt, completion in CELLS]
GOOD = "".join(f"q{i},a{i}\n" for i in range(5))


@dataclass
class Read:
    by_line: dict = field(default_factory=dict)
    dropped: dict = field(default_factory=dict)
    noted: dict = field(default_factory=dict)
    notices: list = field(default_factory=list)

    @property
    def rows(self):
        return list(self.by_line.values())


@pytest.fixture
def read(tmp_path):
    def read(content, name="rows.csv", row_bytes_max=1 << 20):
        path = tmp_path / "download"  # Only the name says what the file is.
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        out = io.BytesIO()
        tables.write_tables([str(row_bytes_max), KNOWN, str(path), name], out)
        *lines, end, _ = out.getvalue().decode(errors="surrogateescape").split("\n")
        assert end == "."
        result = Read()
        for line in lines:
            rest = line.lstrip("0123456789")
            if rest[0] == "{":
                result.by_line[int(line.removesuffix(rest))] = json.loads(rest)
            elif rest[0] == "?":
                result.dropped[int(line.removesuffix(rest))] = rest
            elif rest[0] == "~" and rest != line:
                number, (note, brace, row) = int(line.removesuffix(rest)), rest.partition("{")
                result.noted[number], result.by_line[number] = note, json.loads(brace + row)
            elif rest[0] == "~":
                result.notices.append(rest)
        return result

    return read


def saved(rows=CELLS, header=("prompt", "completion"), **options):
    out = io.StringIO(newline="")
    csv.writer(out, **options).writerows([header, *rows])
    return out.getvalue()


@pytest.mark.parametrize("separator", ",;\t|")
@pytest.mark.parametrize("quoting", [csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
@pytest.mark.parametrize("name", ["rows.csv", "rows.TSV", "rows.txt"])
def test_cells_stay_the_text_that_was_saved(read, separator, quoting, name):
    result = read(saved(delimiter=separator, quoting=quoting), name)
    assert result == Read(dict(zip([2, 3, 4, 8, 9], ROWS, strict=True)))


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_text_from_a_spreadsheet(read, encoding):
    assert read(saved(delimiter="\t").encode(encoding), "rows.txt").rows == ROWS


@pytest.mark.parametrize("end", ["\n", "\r", "\r\n"])
def test_any_line_end_and_empty_rows(read, end):
    lines = ["prompt,completion", "a,b", "", "  ", ",", "c,d"]
    assert read(end.join(lines)) == Read(
        {2: {"prompt": "a", "completion": "b"}, 6: {"prompt": "c", "completion": "d"}}
    )


@pytest.mark.parametrize(
    "above",
    [
        "sep=;\n",
        "Training data, March\n\n",
        "Training data;\n;\n",
        "Exported;2024-01-02\nBy;Ann\n",
        "Text\n",
        "# from the help desk\n",
        "In;Out\n",
    ],
)
def test_lines_above_the_header_are_skipped(read, above):
    result = read(above + saved(delimiter=";"))
    assert result.rows == ROWS and not result.dropped
    header = above.count("\n") + 1
    assert min(result.by_line) == header + 1
    if not above.startswith("sep="):
        assert result.notices == [
            f"~rows.csv: the header is on line {header}; earlier lines are skipped"
        ]


def test_a_header_of_unknown_names_is_found_by_its_width(read):
    result = read("Fragen;\n\nFrage;Antwort\nEins, zwei?;drei, vier\nArt?;text\nFünf?;1,5\n")
    assert result.rows == [
        {"Frage": "Eins, zwei?", "Antwort": "drei, vier"},
        {"Frage": "Art?", "Antwort": "text"},
        {"Frage": "Fünf?", "Antwort": "1,5"},
    ]


def test_a_table_inside_a_cell_does_not_decide_the_layout(read):
    cell = "Results:\n| input | output | text |\n" + "| a | b | c |\n" * 30
    assert read(saved([["1", cell]] * 2, ["id", "text"])).rows == [{"id": "1", "text": cell}] * 2


def test_commas_in_a_single_column_are_text(read):
    rows = read('text\nOne, two\n"Three\nfour, five"\nSix, seven\n').rows
    assert rows == [{"text": "One, two"}, {"text": "Three\nfour, five"}, {"text": "Six, seven"}]
    assert read("story\nOne\nTwo, three\nFour\n").rows[1] == {"story": "Two, three"}


def test_headings_are_trimmed_and_empty_ones_get_names(read):
    assert read(",prompt ,,completion,\n0,a,,b,\n1,c,note,d,\n").rows == [
        {"index": "0", "prompt": "a", "completion": "b"},
        {"index": "1", "prompt": "c", "column 3": "note", "completion": "d"},
    ]


def test_a_heading_that_occurs_twice_is_refused(read):
    with pytest.raises(YetoError, match=r"rows.csv:1: columns 1 and 3 .* same heading `prompt`"):
        read("prompt,completion,prompt\na,b,c\n")


def test_spaces_after_separators_are_skipped_only_if_the_header_has_them(read):
    assert read('prompt, completion\na, "b, c"\n').rows == [{"prompt": "a", "completion": "b, c"}]
    assert read("prompt,completion\na, b\n").rows == [{"prompt": "a", "completion": " b"}]


def test_rows_may_all_end_with_a_separator(read):
    assert read("prompt,completion\na,b,\nc,d,\n").rows[1] == {"prompt": "c", "completion": "d"}


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("one, two,three", "the row has 3 cells, but the header has 2: `one, two,three`"),
        ("one, two,", "the row has 3 cells"),
        ("alone", "the row has 1 cell, but"),
        ("prompt,completion", "repeats the header"),
    ],
)
@pytest.mark.parametrize("after", [GOOD, GOOD + 'q,"a, b"\n' + GOOD, ""])
def test_a_bad_row_is_named_and_the_others_are_read(read, line, cause, after):
    result = read(f"prompt,completion\n{GOOD}{line}\n{after}")
    assert list(result.dropped) == [7] and cause in result.dropped[7]
    assert list(result.by_line) == [*range(2, 7), *range(8, 8 + after.count("\n"))]


def test_bytes_of_another_encoding_are_passed_on(read):
    assert read("text\nCafé\n".encode("cp1252")).rows == [{"text": "Caf\udce9"}]


@pytest.mark.parametrize(
    "cell", ["x" * (3 << 20), "a line of prose\n" * 200_000], ids=["one", "many"]
)
def test_a_row_above_the_limit_is_refused_with_its_line(read, cell):
    with pytest.raises(YetoError, match="rows.csv:3: the row is larger than --max-row-bytes"):
        read(saved([["a", "b"], ["q", cell], ["c", "d"]]))


@pytest.mark.parametrize("line", ['q,"never closed', '"Hi" she said,a', 'q,"one\ntwo "2" end"'])
@pytest.mark.parametrize(("name", "separator"), [("rows.csv", ","), ("rows.tsv", "\t")])
@pytest.mark.parametrize("after", [GOOD, GOOD + 'q,"a b"\n' + GOOD, ""])
def test_a_wrong_quote_is_refused_with_its_line(read, line, name, separator, after):
    with pytest.raises(YetoError, match=f"{name}:7: a quote is not closed") as caught:
        read(f"prompt,completion\n{GOOD}{line}\n{after}".replace(",", separator), name)
    assert 'written as ""' in caught.value.hint


@pytest.mark.slow(reason="reads a large file")
def test_memory_depends_on_the_row_and_not_on_the_file(tmp_path):
    row_bytes = 1 << 20
    path = tmp_path / "rows.csv"
    path.write_text(saved([["q", "x" * row_bytes]] * 50))
    tracemalloc.start()
    try:
        with open(os.devnull, "wb") as out:
            tables.write_tables([str(32 << 20), KNOWN, str(path), path.name], out)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 20 * row_bytes


def test_each_line_of_a_text_file_is_a_row(read):
    result = read('\ufeffOne, "two".\r\n\r\n\tThree, four\nprompt', "notes.txt")
    lines = {1: 'One, "two".', 3: "\tThree, four", 4: "prompt"}
    assert result.by_line == {number: {"text": text} for number, text in lines.items()}
    assert "each line" in result.notices[0]


def test_compressed_tables(read):
    content = saved().encode()
    assert read(gzip.compress(content), "rows.csv.gz").rows == ROWS
    assert read(pyarrow.compress(content, "zstd", asbytes=True), "rows.csv.zst").rows == ROWS


@pytest.mark.parametrize("unit", [b"x", b"\n", b"a,b\n", b'"'])
def test_an_endless_compressed_table_is_refused(read, unit):
    frame = pyarrow.compress(unit * (1 << 20), "zstd", asbytes=True)
    with pytest.raises(YetoError, match=r"rows\.csv\.zst: the compressed file expands to more"):
        read(frame * 4000, "rows.csv.zst")


@pytest.mark.parametrize(
    ("content", "name", "cause"),
    [
        (b"PK\x03\x04....", "rows.csv", "Excel workbook"),
        (b'{"text": "a"}\n', "rows.txt", "the file holds JSON"),
        ("text\na".encode("utf-16")[:-1], "rows.csv", "not valid UTF-16"),
        (b"\n" * 3000 + b"text\na\n", "rows.csv", "no header"),
    ],
    ids=["workbook", "json", "utf-16", "blank"],
)
def test_a_file_that_is_no_table_is_named(read, content, name, cause):
    with pytest.raises(YetoError, match=cause):
        read(content, name)


def test_random_tables_are_read_back_and_random_damage_never_crashes(read):
    rng = random.Random(0)
    pieces = ["a", "b c", " ", ",", ";", "\t", '"', "\n", "\r\n", "é", "text", "\0", "sep=", "\x1f"]

    def text(most):
        return "".join(rng.choices(pieces, k=rng.randint(0, most)))

    for _ in range(500):
        cells = [["q" + text(5), text(5)] for _ in range(rng.randint(1, 8))]
        content = saved(cells, delimiter=rng.choice(",;\t"))
        assert [list(row.values()) for row in read(content).rows] == cells, content
        at = rng.randrange(len(content))
        for damaged in (content[:at] + text(3) + content[at + 1 :], text(30)):
            try:
                read(damaged, rng.choice(["a.csv", "a.tsv", "a.txt"]))
            except YetoError as error:
                assert error.code == "E_DATA"


@pytest.mark.parametrize(("name", "separator"), [("rows.csv", ","), ("rows.tsv", "\t")])
def test_rows_between_two_stray_quotes_are_named(read, name, separator):
    text = f'prompt,completion\n{GOOD}q,"Well he said\nq,a\nq,that is all"\n'
    result = read(text.replace(",", separator), name)
    assert list(result.noted) == [7] and "lines 7 to 9 look like rows" in result.noted[7]
    assert result.by_line[7]["completion"].endswith("that is all")
