"""Finds the tables that a statement for SQLite writes to, by its text.

An authorizer would be exact, but would replace one that the application has set on its connections.
"""

import re
from functools import lru_cache

from pyesdb.projections.read_models.interface import Write

_NAME = r"""(?:"[^"]*")+|`[^`]*`|\[[^]]*]|\w+"""
_WRITE = re.compile(
    r"""\b(?:(INTO)|(?<!DO )UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM)\s+(?:"?main"?\.)?"""
    rf"(?:({_NAME})\.)?({_NAME})",
    re.IGNORECASE,
)


@lru_cache(maxsize=256)
def find_written(statement: str) -> tuple[Write, ...]:
    """Return the names without quotes, and with any schema but main. Others may be included."""
    return tuple(
        (".".join(_unquote(part) for part in parts if part), bool(into))
        for into, *parts in _WRITE.findall(statement)
    )


def _unquote(name: str) -> str:
    if name[0] == '"':
        return name[1:-1].replace('""', '"')
    return name[1:-1] if name[0] in "`[" else name
