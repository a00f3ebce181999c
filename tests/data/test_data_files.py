# SPDX-License-Identifier: Apache-2.0
"""Tables and damaged files through the real executable and a small tokenizer."""

import gzip
import json

from shared.data.data_command import FAMILIES, data, marked

__all__ = ["data"]  # a fixture


def test_a_table_gives_the_rows_of_its_json_twin(data):
    model = data.model(FAMILIES[0])
    rows = [{"prompt": "a; b\nc", "completion": " 007"}, {"prompt": "d", "completion": " NA"}]
    table = '\ufeffExport;\r\n\r\nprompt;completion\r\n"a; b\nc"; 007\r\nd; NA\r\n'
    (data.folder / "tables").mkdir()
    (data.folder / "tables" / "rows.CSV.gz").write_bytes(gzip.compress(table.encode()))
    twin = data.json("preview", "--model", model, "--data", data.rows(*rows))["rows"]
    done = data("preview", "--model", model, "--data", "tables", "-o", "json")
    read = json.loads(done.stdout)["rows"]
    assert [row["pieces"] for row in read] == [row["pieces"] for row in twin]
    assert "007" in marked(read[0])
    assert "tables/rows.CSV.gz:4" in done.stdout and "tables/rows.CSV.gz:6" in done.stdout
    assert done.stderr.count("the header is on line 3") == 1


def test_bad_rows_of_every_kind_of_file_are_named_and_the_rest_is_used(data):
    good = range(30)
    (data.folder / "a.csv").write_bytes(
        b"id,text\n1,Caf\xe9\n2,one, two\n" + "".join(f"{i},a {i}\n" for i in good).encode()
    )
    (data.folder / "b.jsonl").write_text(
        '{"text": NaN}\n' + "".join(f'{{"text": "b {i}"}}\n' for i in good)
    )
    (data.folder / "held.txt").write_text("first line\nsecond line\n")
    words = ["--model", data.model(FAMILIES[0]), "--data", "[ab].*", "--val-data", "held.txt"]
    done = data("check", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "62 of 65 rows" in done.stdout
    for named in ("a.csv:2: a byte that is not UTF-8", "a.csv:3: the row has 3 cells", "b.jsonl:1"):
        assert named in done.stdout
    assert data("check", *words, "--strict").returncode == 65


def test_strict_refuses_rows_between_two_stray_quotes(data):
    (data.folder / "a.csv").write_text('id,text\n1,"He said\n2,two\n3,that is {all}"\n4,four\n')
    words = ["--model", data.model(FAMILIES[0]), "--data", "a.csv"]
    done = data("check", *words)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "a.csv:2: lines 2 to 4 look like rows" in done.stdout
    assert "1 row noted by rule csv" in done.stdout
    assert data("check", *words, "--strict").returncode == 65


def test_the_same_bytes_as_table_and_as_text_do_not_share_a_cache(data):
    paths = set()
    for name in ("rows.csv", "rows.txt"):
        (data.folder / name).write_text("text\none two\nthree\n")
        done = data("build", "--model", data.model(FAMILIES[0]), "--data", name)
        assert done.returncode == 0, done.stderr
        paths |= set((data.folder / "home" / "cache").glob("**/*.ytc"))
    assert len(paths) == 2
