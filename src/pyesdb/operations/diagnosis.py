"""Findings of `doctor`: each with its area, its level, and what to do."""

from collections.abc import Iterable
from typing import Literal

import msgspec

Level = Literal["ok", "hint", "problem"]


class Finding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of one check. `advice` says what to do, "" if nothing."""

    area: str
    level: Level
    what: str
    advice: str = ""


class Diagnosis(msgspec.Struct, frozen=True):
    """All findings, in the order of the checks."""

    findings: tuple[Finding, ...]

    @property
    def ok(self) -> bool:
        """Whether there is no problem; hints do not count."""
        return all(finding.level != "problem" for finding in self.findings)


def name_list(names: Iterable[str], most: int = 5) -> str:
    """Format names for a message: the first ones, and how many more there are."""
    ordered = sorted(names)
    more = f" and {len(ordered) - most:,} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more
