# SPDX-License-Identifier: Apache-2.0
"""What the check says about files, columns and settings that are not used as they may be meant."""

from collections.abc import Iterable

from yeto.errors import YetoError


class Findings:
    """Names, grouped by the sentence that applies to them. --strict refuses the warnings."""

    def __init__(self) -> None:
        self._groups: dict[tuple[str, str, bool], dict[str, None]] = {}
        self.refusal: YetoError | None = None
        self.unapplied: list[str] = []  # Settings of a dataset config.

    def refuse(self, what: str, name: str, hint: str) -> None:
        """For what would train something else than the user means. The check raises the first."""
        self.refusal = self.refusal or YetoError("E_DATA", what, name, hint)

    def note(self, what: str, names: Iterable[str], hint: str = "") -> None:
        self._groups.setdefault((what, hint, False), {}).update(dict.fromkeys(names))

    def warn(self, what: str, names: Iterable[str], hint: str = "") -> None:
        """For what could change the result."""
        self._groups.setdefault((what, hint, True), {}).update(dict.fromkeys(names))

    def lines(self, most: int, only_warnings: bool = False) -> list[str]:
        """Each shows at most `most` names."""
        out = []
        for (what, hint, is_warning), names in self._groups.items():
            if names and (is_warning or not only_warnings):
                shown = ", ".join(list(names)[:most]) + (", ..." if len(names) > most else "")
                line = f"{what} ({len(names):,}): {shown}" + (f"; {hint}" if hint else "")
                out.append(line.encode(errors="replace").decode())
        return out
