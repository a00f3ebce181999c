# SPDX-License-Identifier: Apache-2.0
"""Reads numbers as spreadsheets, programs and people write them."""

import re
from dataclasses import dataclass
from decimal import Decimal

_CHARACTERS_MAX = 1000
# LaTeX's escapes, the kinds of minus, and the invisible marks around numbers in some locales.
_REPLACED = {r",\!": "_", "{,}": ",", r"\,": " ", "\\ ": " ", r"\$": "$", r"\%": "%", "％": "%"}
_REPLACED |= dict.fromkeys("−–‐‑－", "-") | dict.fromkeys("\u200b\u200e\u200f\ufeff", "")
_CURRENCY = re.compile(
    r"(?:\b(?:US|AU?|CA?|HK|NZ|R))?[$¢-¥\u20a0-\u20c0￥元円]"
    r"|\b(?:USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|BRL|SEK|NOK|DKK|PLN|RUB|kr|zł|Kč|Fr|Rs)\b\.?"
)
_NUMBER = re.compile(
    r"'?(?P<before>\D*?)(?P<digits>(?<![^\W\d])[.,]?\d(?:[\d.,_'’\s]*\d)?\.?|\d+)"
    r"(?P<exponent>[eE][+-]?\d{1,3})?(?P<after>\D*)"
)
_SIGNS = {"#": "", "+#": "", "-#": "-", "#-": "-", "(#)": "-"}
INDIAN_GROUPS = r"[1-9]\d?(?:,\d\d)+,\d{3}"
# By the decimal mark. The other mark, a space, an apostrophe or an underscore may group digits.
_DIGITS = {
    mark: re.compile(
        rf"(?P<whole>[1-9]\d{{0,2}}(?P<gap>[{other}_'’\s])\d{{3}}(?:(?P=gap)\d{{3}})*{indian}|\d*)"
        rf"(?:[{mark}](?P<fraction>\d*))?"
    )
    for mark, other, indian in [(".", ",", f"|{INDIAN_GROUPS}"), (",", ".", "")]
}

_START = r"(?<![\w.,^/}])"
_SPACED = re.compile(rf"{_START}[1-9]\d{{0,2}}(?:(?:[^\S\n]|['’]|\\[, ])\d{{3}})+(?![\d/])")
_MIXED = re.compile(rf"{_START}(\d{{1,9}}) (\d{{1,9}})/(\d{{1,9}})(?![\w/]|\.\d)")
_EXPONENT = re.compile(rf"{_START}\d+(?:\.\d+)?[eE][+-]?\d{{1,3}}(?!\w|\.\d)")
EULER = re.compile(r"-?(?!1e)\d+e[+-][1-9]")  # In a formula, 2e-1 is twice e, minus 1.


@dataclass(frozen=True)
class Spelling:
    values: dict[str, Decimal]  # By each decimal mark with which the digits make sense.
    is_percent: bool
    is_bare: bool  # It has no currency or percent sign.
    is_bracketed: bool  # Which accounts use for a negative number.


def read_number(text: str) -> Spelling | None:
    """None unless the whole text is one number."""
    if len(text) > _CHARACTERS_MAX:
        return None
    for old, new in _REPLACED.items():
        text = text.replace(old, new)
    if not (found := _NUMBER.fullmatch(text)):
        return None
    shape, currencies = _CURRENCY.subn("", f"{found['before']}#{found['after']}")
    is_percent = "%" in shape
    shape = "".join(shape.replace("%", "", 1).split())
    if shape not in _SIGNS:
        return None
    values = {}
    for mark, pattern in _DIGITS.items():
        if digits := pattern.fullmatch(found["digits"]):
            whole, fraction = re.sub(r"\D", "", digits["whole"]), digits["fraction"] or ""
            values[mark] = Decimal(f"{_SIGNS[shape]}0{whole}.{fraction}{found['exponent'] or ''}")
    is_bare = not (currencies or is_percent)
    return Spelling(values, is_percent, is_bare, shape == "(#)") if values else None


def plain(value: Decimal) -> str:
    """Without an exponent or trailing zeros."""
    text = f"{value:f}"
    return text.rstrip("0").rstrip(".") if "." in text else text


def with_plain_numbers(text: str, has_euler: bool = True) -> str:
    """Rewrites the numbers in a text that LaTeX would take for a sum or a product: 1 234, 3 1/2
    and 1e-05. If the text `has_euler`'s number, 2e-1 stays."""

    def exponent(found: re.Match[str]) -> str:
        return found[0] if has_euler and EULER.fullmatch(found[0]) else plain(Decimal(found[0]))

    text = _SPACED.sub(lambda found: re.sub(r"\D", "", found[0]), text.replace("−", "-"))
    text = _MIXED.sub(lambda one: f"{int(one[1]) * int(one[3]) + int(one[2])}/{one[3]}", text)
    return _EXPONENT.sub(exponent, text)
