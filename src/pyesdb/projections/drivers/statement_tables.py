"""Finds the tables that a statement for SQLite writes to, by its text.

An authorizer would be exact, but would replace one that the application has set on its connections.
"""

import re
from functools import lru_cache

from pyesdb.projections.read_models.interface import Write

_WRITE = re.compile(
    r"""\b(?:(INTO)|(?<!DO )UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM)\s+(?:"?main"?\.)?"""
    r"""((?:"[^"]*")+|`[^`]*`|\[[^]]*]|\w+)""",
    re.IGNORECASE,
)


@lru_cache(maxsize=256)
def find_written(statement: str) -> tuple[Write, ...]:
    """Return the names without their quotes. Other names may be included."""
    return tuple((_unquote(name), bool(into)) for into, name in _WRITE.findall(statement))


def _unquote(name: str) -> str:
    if name[0] == '"':
        return name[1:-1].replace('""', '"')
    return name[1:-1] if name[0] in "`[" else name
