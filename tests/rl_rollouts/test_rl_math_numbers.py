# SPDX-License-Identifier: Apache-2.0
"""The reward `math` on references as spreadsheets, programs and data sets write them."""

import csv
import random
from decimal import Decimal
from fractions import Fraction

import pytest
from shared.rl.rl_prompt_fixtures import open_prompts, rl_options, write_jsonl

from yeto.errors import YetoError
from yeto.rl.prompts import prompts as prompts_module
from yeto.rl.rewards import built_in
from yeto.rl.rewards.conventions import Sample

ROOTS = "Find all roots of $x^2 - 3x + 2$."


def score(reference, answer, question="How much?", name="math"):
    response = answer if answer.startswith("So ") else f"\\boxed{{{answer}}}"
    return built_in.load(name)[1]([Sample(question, response, {"answer": reference})], {})


def spellings(value):
    """Each means `value` wherever it stands."""
    grouped, places = f"{value:,f}", max(2, -value.as_tuple().exponent)
    unsigned = f"{abs(value):,.{places}f}"
    money = f"{value:,.{places + (places == 3)}f}"
    yield from (f"{value:f}", repr(float(value)), float(value), f"{value:.12E}", grouped)
    yield from (grouped.replace(",", gap) for gap in " \u00a0\u202f\u2009'’_")
    yield from (f" {grouped}\u00a0", grouped.replace("-", "−"), f"Thus.\n#### {grouped}")
    yield from (f"${money}", f"{money} €", f"USD {money}", money.replace("-", "-£"))
    yield money.translate(str.maketrans(",.", ".,")) + " €"
    yield f"{value * 100:f}%"
    if value < 0:
        yield from (f"({unsigned})", f"(${unsigned})", f"$ ({unsigned})", f"{unsigned}-")


@pytest.mark.parametrize("seed", range(2))
def test_every_spelling_of_a_number_rewards_that_number_and_no_other(seed):
    rng = random.Random(seed)
    for _ in range(8):
        digits = rng.randrange(1, 10 ** rng.randint(1, 9)) * rng.choice((1, -1))
        value = Decimal(digits).scaleb(rng.choice((-12, -7, -3, -2, -1, 0, 0, 3, 15)))
        exact = Fraction(value)
        rights = f"{value:f}", f"\\frac{{{exact.numerator}}}{{{exact.denominator}}}"
        wrongs = (f"{one:f}" for one in (-value, value * 10, value * Decimal("1.001"), value + 1))
        expected = dict.fromkeys(rights, 1) | dict.fromkeys(wrongs, 0)
        for written in spellings(value):
            assert {one: score(written, one) for one in expected} == expected, written
            if "####" not in (text := str(written)):
                assert score(text if "(" in text else rights[0], text) == 1, written


@pytest.mark.parametrize(
    ("reference", "rights", "wrongs"),
    [
        ("1e-05", ["10^{-5}", "So it is 1e-5."], ["e-5", "0", "0.0000104"]),
        ("6.02e+23", [r"6.02 \times 10^{23}"], [r"6.03 \times 10^{23}"]),
        ("1 234", ["1,234", r"1\,234", "So it is 1 234."], ["235"]),
        ("235", ["x = 235", "(235)", r"So it costs \$235."], ["1 234", "($235)"]),
        ("1 234 m", ["1234"], ["235"]),
        ("3 1/2", ["3.5"], ["2"]),
        ("12.5%", [r"12.5\%", "0.125", "12.5"], ["1.25"]),
        ("(1,234)", ["-1234"], ["1234", "(1, 234)"]),
        ("₹1,23,456", ["123456"], ["1, 23, 456"]),
        ("2,5", [], ["2.5", "5, 2", "25"]),
        ("2,5 €", ["2.5", "2,5"], ["5, 2"]),
        ("0.3333333333333333", [r"\frac13"], ["0.33"]),
        ("025", ["25"], ["2.5"]),
        (r"10,\!000", ["10000", "10{,}000"], ["10"]),
        (r"So $\boxed{1\,000}$.", ["1000"], ["0"]),
        (r"So $\boxed{1e-7}$ m.", ["10^{-7}"], ["0.0000002"]),
        ("$2,5$", ["5, 2"], ["2.5"]),
        ("1, 2", ["2, 1"], ["1.2"]),
        ("(1,2)", ["(1, 2)"], ["-1.2", "(2, 1)"]),
        (r"[2,\infty)", [r"[2, \infty)"], [r"(2, \infty)"]),
        ("x=2e-1", ["-1 + 2e"], ["0.2"]),
    ],
)
def test_a_reference_rewards_only_what_it_means(reference, rights, wrongs):
    assert [one for one in rights + wrongs if score(reference, one)] == rights


def test_the_question_or_the_user_says_what_a_comma_means():
    assert score("1,2", "2, 1", ROOTS) and not score("1,2", "1.2", ROOTS)
    assert score("(3,100)", "(3, 100)", "Find the vertex.")
    answers = "2.5", "5, 2"
    assert [score("2,5", one, name="math:decimal=comma") for one in answers] == [1, 0]
    assert [score("2,5", one, name="math:answer:decimal=point") for one in answers] == [0, 1]
    assert score("1.234", "1234", name="math:decimal=comma")
    with pytest.raises(YetoError, match="decimal cannot be"):
        built_in.load("math:decimal=dot")


def table(tmp_path, references, *flags, reward="math"):
    with (path := tmp_path / "a.csv").open("w", newline="") as file:
        rows = ([f"Task {number}?", one] for number, one in enumerate(references))
        csv.writer(file).writerows([["question", "answer"], *rows])
    return open_prompts(rl_options(path, f"--reward-function={reward}", "--check", *flags))


def test_an_ambiguous_reference_is_skipped_and_named(tmp_path):
    prompts = table(tmp_path, ["1e-05", "2,5", "1,234", "1.5", "2.25"])
    said = "\n".join(prompts.describe())
    assert "a.csv:3: the reference `2,5` may be 2.5 or a list" in said and "1 skipped" in said
    assert [one.columns["answer"] for one in prompts.in_order()][:2] == ["1e-05", "1,234"]


def test_a_table_with_decimal_commas_is_refused_until_the_user_names_them(tmp_path):
    references = ["2,5", "1,234", "1.234", "7", "0,25 €"]
    with pytest.raises(YetoError, match="cannot score 3 of 5") as raised:
        table(tmp_path, references)
    assert "a.csv:4: the reference `1.234` may be 1.234 or 1234" in raised.value.where
    assert all(one in raised.value.hint for one in ("math:decimal=comma", "--max-dropped 60"))
    assert len(table(tmp_path, references, reward="math:decimal=comma")) == 5
    assert len(table(tmp_path, references, "--max-dropped=60")) == 2
    assert len(table(tmp_path, references, "--accept-inputs")) == 5


@pytest.mark.parametrize("cell", ["", "#DIV/0!", "nan", "2024-01-02", "2-Jan", "1 2 3", "(12)"])
def test_a_cell_that_is_no_clear_answer_is_skipped(tmp_path, cell):
    assert len(table(tmp_path, [r"\frac12", cell, "7"])) == 2


def test_the_references_of_common_data_sets_are_all_kept(tmp_path):
    references = ["1,2", "-1,2,3", "(1,2)", "(3,100)", "[0,1)", r"10,\!000", "Add.\n#### 1,234"]
    rows = [{"problem": ROOTS, "final_answer": one} for one in [*references, "1.414", "033", 7]]
    options = rl_options(write_jsonl(tmp_path / "p.jsonl", rows), "--reward-function=math")
    assert len(open_prompts(options)) == len(rows)


def test_an_island_never_draws_an_ambiguous_row_that_it_did_not_check(tmp_path, monkeypatch):
    monkeypatch.setattr(prompts_module, "ROWS_CHECKED_AT_START", 1)
    rows = [{"prompt": "How much?", "answer": one} for one in ("1", "2,5", "3")]
    path = write_jsonl(tmp_path / "p.jsonl", rows)
    prompts = open_prompts(rl_options(path, "--reward-function=math"))
    assert {prompts.at(position).columns["answer"] for position in range(9)} == {"1", "3"}
    assert {prompts.usable_row_at(position) for position in range(9)} == {0, 2}
