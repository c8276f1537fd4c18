"""The tables that the statements of a `reset` hook name. This module performs no I/O.

The database counts a cascade's rows like any others, so only the statements show what was meant.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import cast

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
_VALUE = r"(?:'(?P<text>[^']*)'|\?|%s|%\(\w+\)s|[:$]\w+)(?:::\w+)?"
_CONDITION = rf"\s+WHERE\s+(?:{_PART}\s*\.\s*)*{_PART}\s*=\s*{_VALUE}"
_PLAIN_DELETION = (
    rf"(?is)\s*DELETE\s+FROM\s+{_TABLE}(?P<condition>{_CONDITION})?(?:\s+RETURNING\b.*|[\s;]*)"
)


@dataclass
class StatementTrace:
    """A driver fills this while `reset` runs. Names are in lower case, and have no schema."""

    named: set[str] = field(default_factory=set[str])
    named_by_orm: set[str] = field(default_factory=set[str])
    """The targets of the statements that an ORM may have generated for a cascade."""
    orm_cascades: set[Cascade] = field(default_factory=set[Cascade])
    is_flushing: bool = False
    """Whether SQLAlchemy's session is generating the current statements."""
    store_id: str = ""
    emptied: set[str] = field(default_factory=set[str])
    """The targets of a DELETE that has no condition, or only compares a column with `store_id`."""

    def add(self, statement: str, parameters: object = None, *, by_orm: bool = False) -> None:
        """Record the tables that a statement changes."""
        names = self.named_by_orm if by_orm or self.is_flushing else self.named
        statement = re.sub(_QUOTED_OR_COMMENT, lambda match: match[1] or " ", statement)
        for targets in re.finditer(_TARGETS, statement):
            for name in re.findall(_TABLE, targets[1], re.IGNORECASE):
                names.add(_to_plain_name(name))
        if deletion := re.fullmatch(_PLAIN_DELETION, statement):
            values = _list_values(parameters) or [deletion["text"]]
            if deletion["condition"] is None or values == [self.store_id]:
                self.emptied.add(_to_plain_name(deletion[1]))


def _to_plain_name(name: str) -> str:
    return (name[1:-1] if name[0] in '"`[' else name).replace('""', '"').lower()


def _list_values(parameters: object) -> list[object]:
    if isinstance(parameters, Mapping):
        return list(cast("Mapping[str, object]", parameters).values())
    if isinstance(parameters, list | tuple):
        return list(cast("list[object]", parameters))
    return []
