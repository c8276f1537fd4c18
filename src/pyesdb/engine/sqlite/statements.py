"""Named SQL statements, read once from the .sql files of this package."""

from functools import lru_cache
from importlib.resources import files
from typing import Any

Row = tuple[Any, ...]
"""A row as SQLite returns it. The types of its columns depend on the statement."""
Meta = dict[str, Any]
"""The rows of the table `meta`, by key."""

FILES = (
    "schema",
    "formats",
    "machine",
    "periods",
    "read",
    "columns",
    "browse",
    "verify",
    "cut",
    "erase",
    "sandbox",
)
ROWS = 64
"""The number of rows per repeated statement. Each execution releases the GIL, so fewer executions
are better. But more than 64 rows were no faster, and were slower beside a busy thread."""


@lru_cache(maxsize=1)
def texts() -> dict[str, str]:
    """The texts of all statements by name."""
    statements: dict[str, str] = {}
    folder = files("pyesdb.engine.sqlite")
    for name in FILES:
        content = "\n" + (folder / f"{name}.sql").read_text("utf-8")
        for part in content.split("\n-- name: ")[1:]:
            key, _, text = part.partition("\n")
            if key in statements:
                raise KeyError(f"two statements are named {key}")
            statements[key] = text.strip().rstrip(";")
    return statements


def statement(name: str) -> str:
    """The text of a named statement."""
    return texts()[name]


@lru_cache(maxsize=1024)
def repeat_rows(name: str, count: int) -> str:
    """Return a statement with its last row of values, or `IN (?)` item, repeated `count` times."""
    text = statement(name)
    start, end = text.rindex("("), text.rindex(")") + 1
    row = text[start:end]
    if row == "(?)":
        return f"{text[:start]}({', '.join('?' * count)}){text[end:]}"
    return text[:start] + ", ".join([row] * count) + text[end:]
