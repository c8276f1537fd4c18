"""The findings of `doctor`. Each has an area, a level and advice."""

from collections.abc import Iterable
from typing import Literal

import msgspec

Level = Literal["ok", "hint", "problem"]


class Finding(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of one check. `advice` says what to do, or is empty."""

    area: str
    level: Level
    what: str
    advice: str = ""


class Diagnosis(msgspec.Struct, frozen=True):
    """All findings, in the order of the checks."""

    findings: tuple[Finding, ...]

    @property
    def ok(self) -> bool:
        """True if no finding is a problem. Hints do not count."""
        return all(finding.level != "problem" for finding in self.findings)


def abridge(names: Iterable[str], most: int = 5) -> str:
    """Format the first few names for a message, followed by the number of the others."""
    ordered = sorted(names)
    more = f" and {len(ordered) - most:,} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more
