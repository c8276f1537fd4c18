"""The tables that the statements of a `reset` hook name. This module performs no I/O.

The database counts a cascade's rows like any others, so only the statements show what was meant.
"""

import re
from dataclasses import dataclass, field

Cascade = tuple[str, str]
"""A table, and another table whose rows are deleted or updated together with its rows."""

_PART = r"""(?:(?:"[^"]*")+|`[^`]*`|\[[^]]*]|[\w$]+)"""
_TABLE = rf"(?:ONLY\s+)?(?:{_PART}\s*\.\s*)*({_PART})"
_VERB = (
    r"INTO|UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM|TRUNCATE(?:\s+TABLE)?"
    r"|DROP\s+TABLE(?:\s+IF\s+EXISTS)?"
)
_TARGETS = rf"(?i)\b(?:{_VERB})\s+({_TABLE}(?:\s*,\s*{_TABLE})*)"
_QUOTED_OR_COMMENT = r"""(?s)('[^']*'|"[^"]*")|--[^\n]*|/\*.*?\*/"""


@dataclass
class StatementTrace:
    """A driver fills this while `reset` runs. Names are in lower case, and have no schema."""

    named: set[str] = field(default_factory=set[str])
    named_by_orm: set[str] = field(default_factory=set[str])
    """The targets of the statements that an ORM may have generated for a cascade."""
    orm_cascades: set[Cascade] = field(default_factory=set[Cascade])
    is_flushing: bool = False
    """Whether SQLAlchemy's session is generating the current statements."""

    def add(self, statement: str, *, by_orm: bool = False) -> None:
        """Record the tables that a statement changes."""
        names = self.named_by_orm if by_orm or self.is_flushing else self.named
        statement = re.sub(_QUOTED_OR_COMMENT, lambda match: match[1] or " ", statement)
        for targets in re.finditer(_TARGETS, statement):
            for name in re.findall(_TABLE, targets[1], re.IGNORECASE):
                names.add((name[1:-1] if name[0] in '"`[' else name).replace('""', '"').lower())
