# SPDX-License-Identifier: Apache-2.0
"""The reward math[:COLUMN][:decimal=comma|point]. Yeto reads references that are numbers, and
Math-Verify reads formulas and compares the answers."""

import ast
import logging
import re
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from decimal import Decimal
from fractions import Fraction
from functools import partial
from typing import Any

from yeto.errors import YetoError
from yeto.rl.rewards._numbers import (
    EULER,
    INDIAN_GROUPS,
    Spelling,
    plain,
    read_number,
    with_plain_numbers,
)
from yeto.rl.rewards.conventions import Sample, answer_of

_MARKS = {"": "", "point": ".", "comma": ","}
_DECIMALS = 6  # That Math-Verify compares by default.
_LIST = re.compile(r"\(?[-−]?[\d.]+(?:,(?!0\d)[\d.]+)+\)?")
_WITH_UNIT = re.compile(r"([-−]?\d+,\d+)\s+[^\W\d][^\d,]*")
# Errors and dates of spreadsheets, missing values, and digits that are no number.
_UNUSABLE = re.compile(
    r"#[#A-Z].*|#|(?i:nan|n/a|null)|[-\s$€]*|[\d\s.'’]+|\d{1,4}([-/])\d\d?\1\d{1,4}"
    r"|\d\d?-(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)"
)
_NO_ANSWER = "is no number or formula"
_BRACKETED = re.compile(r"\([\d.,]+\)")
_BOX = re.compile(r"(?<=\\boxed\{)(?:[^{}]|\{,\})+(?=\})")
# What a question says if its answer may be a list, a tuple, or a formula with Euler's number.
_ASKS_FOR_LIST = re.compile(
    r"\bcommas?\b|\b(?:(?:find|determine|compute|enter|give|list) (?:all|both|the two)|what are"
    r"|roots|solutions|zeros|values|respectively)\b|\bsolve\b.*(?:\^|²|\|)",
    re.IGNORECASE | re.DOTALL,
)
_ASKS_FOR_TUPLE = re.compile(
    r"\$[A-Za-z\\(]|\\\(|\(\d\)|\b(?:point|pair|triple|interval|coordinates|vertex|domain|range)\b"
)
_HAS_EULER = re.compile(r"\be\^|\$e\$|\\?\b(?:ln|exp)\b|\\int|\\sum")


@dataclass(frozen=True)
class Reference:
    """One right answer: a number, a formula, or a `doubt` that says why it cannot be used."""

    text: str
    value: Decimal | None = None
    is_percent: bool = False
    mark: str = ""  # The decimal mark that its spelling shows or suggests.
    doubt: str = ""
    needs_mark: bool = False  # Naming the decimal mark would end the doubt.

    @property
    def number(self) -> Fraction:
        return Fraction(self.value or 0) / (100 if self.is_percent else 1)


@dataclass(frozen=True)
class Notation:
    """What a sample of a source's references shows about the others."""

    has_references: bool = True
    has_decimal_commas: bool = False
    has_formulas: bool = False


@dataclass(frozen=True)
class MathReward:
    column: str = ""
    decimal: str = ""  # The decimal mark, if the user has named it.

    @classmethod
    def named(cls, value: str) -> "MathReward":
        """From what follows `math:`. Raises YetoError (E_CONFIG)."""
        column, _, mark = value.partition("decimal=")
        if mark not in _MARKS:
            hint = "write math:decimal=comma, math:decimal=point, or math:COLUMN:decimal=comma"
            raise YetoError("E_CONFIG", f"decimal cannot be `{mark}`", f"math:{value}", hint)
        return cls(column.removesuffix(":"), _MARKS[mark])

    def answer(self, columns: Mapping[str, Any]) -> Any:
        answer = columns.get(self.column) if self.column else answer_of(columns)
        if not self.column and isinstance(answer, list) and answer is columns.get("solution"):
            return columns.get("final_answer") or answer  # OlympiadBench has both.
        return answer

    def references(
        self, prompt: Any, columns: Mapping[str, Any], notation: Callable[[], Notation] = Notation
    ) -> list[Reference]:
        """Each one is right. `notation` is called only if a reading depends on it."""
        answer = self.answer(columns)
        if isinstance(answer, str) and re.match(r"""\[["']""", answer):  # A list in a CSV file.
            with suppress(ValueError, SyntaxError), warnings.catch_warnings(action="ignore"):
                answer = ast.literal_eval(answer)
        answers = answer if isinstance(answer, list) and answer else [answer]
        # A list of several numbers may be one vector.
        if not all(isinstance(one, str if answers[1:] else str | int | float) for one in answers):
            return [Reference("" if answer is None else repr(answer), doubt=_NO_ANSWER)]
        return [
            read_reference(
                str(one).rpartition("####")[2].strip(),  # As GSM8K ends its solutions.
                _question(prompt),
                self.decimal if isinstance(one, str) else ".",
                notation,
            )
            for one in answers
        ]

    def notation(self, rows: Iterable[tuple[Any, Mapping[str, Any]]]) -> Notation:
        """Of rows that are a prompt and its columns."""
        found = [one for row in rows for one in self.references(*row) if one.text]
        marks = Counter(one.mark for one in found)
        formulas = sum(
            one.value is None and not one.doubt and not {*"\\,"}.isdisjoint(one.text)
            for one in found
        )
        return Notation(bool(found), marks[","] >= max(1, marks["."] + formulas), formulas > 0)

    def load(self) -> Callable[[Sample], float]:
        """Raises ModuleNotFoundError without Math-Verify."""
        import math_verify  # noqa: F401

        # The library's own time limits count wall time, unlike Yeto's; it warns without them.
        logging.getLogger("math_verify").setLevel(logging.ERROR)
        return lambda sample: float(
            any(
                self._is_right(sample, reference)
                for reference in self.references(sample.prompt, sample.columns)
            )
        )

    def _is_right(self, sample: Sample, reference: Reference) -> bool:
        import math_verify
        from sympy import Basic, Float, Rational

        parse = partial(math_verify.parse, parsing_timeout=None)
        verify = partial(math_verify.verify, timeout_seconds=None)
        if reference.doubt and reference.doubt != _NO_ANSWER:
            return False
        if reference.value is None:
            text = with_plain_numbers(reference.text)
            gold = parse(f"${text}$" if is_bare_math(text) else text)
            if reference.doubt or not gold:
                raise YetoError("E_DATA", f"the reference answer {text!r:.80} cannot be read")
            return bool(verify(gold, parse(with_plain_numbers(sample.final_answer))))

        given = parse(self._with_plain_answer(sample, reference))
        if given and isinstance(given[0], Basic):  # Floats are too coarse for 6.02e+23.
            exact = given[0].xreplace({one: Rational(str(one)) for one in given[0].atoms(Float)})
            if verify(Rational(reference.number), exact):
                return True
        # Small numbers are compared to five significant digits. 12.5 is an answer for 12.5%.
        decimals = max(_DECIMALS, 4 - reference.value.adjusted() + 2 * reference.is_percent)
        texts = {as_latex(reference), plain(reference.value)}
        return any(verify(parse(f"${text}$"), given, float_rounding=decimals) for text in texts)

    def _with_plain_answer(self, sample: Sample, reference: Reference) -> str:
        """The response's answer, with its numbers as Math-Verify reads them."""

        def plain_box(box: re.Match[str]) -> str:
            if _BRACKETED.fullmatch(box[0]) and "(" not in reference.text:
                return box[0]  # Outside of accounts, (3) is 3.
            has_comma = "," in box[0] and "," in (self.decimal, reference.mark)
            found = read_reference(box[0].strip(), _question(sample.prompt), "," * has_comma)
            return box[0] if found.value is None else as_latex(found)

        text = _BOX.sub(plain_box, sample.final_answer).replace(r"\$", "")
        return with_plain_numbers(text, has_euler=False)


def as_latex(reference: Reference) -> str:
    if reference.value is None:
        return reference.text
    return plain(reference.value) + r"\%" * reference.is_percent


def is_bare_math(text: str) -> bool:
    """Whether it is a formula without delimiters, and no text that contains one."""
    return not re.search(r"\\boxed|\\\[|\\\(|\$.+\$", text)


def read_reference(
    text: str, question: str, decimal: str = "", notation: Callable[[], Notation] = Notation
) -> Reference:
    """`decimal` is the decimal mark, if it is known."""
    if not is_bare_math(text):
        return _read_latex(text)
    digits = with_unit[1] if (with_unit := _WITH_UNIT.fullmatch(text)) else text
    number = read_number(digits)
    if number is None or (with_unit and "," not in number.values):
        return Reference(text, doubt=_NO_ANSWER * bool(_UNUSABLE.fullmatch(text)))
    if EULER.fullmatch(text) and _HAS_EULER.search(question):
        return Reference(text, doubt="may have an exponent, or Euler's number")
    if number.is_bare and (other := _other_reading(digits, number, question, decimal, notation)):
        return replace(other, text=text)
    values = number.values
    if len(values) == 1:
        ((mark, value),) = values.items()
        return Reference(text, value, number.is_percent, mark)
    if values["."] != values[","] and not decimal and notation().has_decimal_commas:
        both = f"{plain(values['.'])} or {plain(values[','])}"
        doubt = f"may be {both}, since other references have a decimal comma"
        return Reference(text, doubt=doubt, needs_mark=True)
    return Reference(text, values[decimal or "."], number.is_percent)


def _read_latex(text: str) -> Reference:
    """In a box or between dollar signs, 2,5 is a list, (12) is 12, and e is Euler's number."""
    boxes = _BOX.findall(text) if text.count(r"\boxed") == 1 else []
    inner = boxes[0] if boxes else text[1:-1] if text[0] == text[-1] == "$" else ""
    if inner and is_bare_math(inner) and "(" not in inner and not EULER.fullmatch(inner):
        if (found := read_reference(inner, "", ".")).value is not None:
            return replace(found, mark="")
    return Reference(text)


def _other_reading(
    text: str, number: Spelling, question: str, decimal: str, notation: Callable[[], Notation]
) -> Reference | None:
    """None if the text is just this number. It may also be a list or a tuple."""
    values, is_list, formula = number.values, bool(_LIST.fullmatch(text)), Reference(text)
    value = plain(values["."] if "." in values else values[","])
    either = Reference(text, doubt=f"may be {value} or a list", needs_mark=True)
    if is_list and "." not in values:  # 2,5
        if decimal:
            return formula if decimal == "." else None
        if number.is_bracketed or _ASKS_FOR_LIST.search(question):
            return either if notation().has_decimal_commas else formula
        return None if "." in text else replace(either, mark=",")
    if number.is_bracketed:  # (1,234)
        is_asked = _ASKS_FOR_TUPLE.search(question)
        if is_asked and is_list:
            return formula
        if "." not in text and (is_asked or notation().has_formulas):
            return Reference(text, doubt=f"may be {value}, as in accounts, or a formula")
    elif re.fullmatch(INDIAN_GROUPS, text):  # 1,10,100
        if _ASKS_FOR_LIST.search(question):
            return formula
        return None if decimal else either
    return None


def _question(prompt: Any) -> str:
    last = prompt[-1] if isinstance(prompt, list | tuple) and prompt else prompt
    return str(last.get("content") if isinstance(last, Mapping) else last)
