"""What a store file says, whatever its pages look like: every table in a fixed order, hashed."""

from hashlib import blake2b
from typing import Any


def tables(connection: Any) -> list[str]:
    found = connection.execute(
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'sqlite_%' "
        "ORDER BY name"
    ).fetchall()
    return [name for (name,) in found if name != "recent_tag"]


def rows(connection: Any, table: str) -> list[tuple[Any, ...]]:
    """All rows of a table, whichever events are recent, in an order that no page decides."""
    described = connection.execute(f"PRAGMA table_info({table})").fetchall()
    columns = ", ".join(row[1] for row in described if row[1] not in ("recent", "record"))
    source = table
    if connection.execute("PRAGMA user_version").get >= 3:
        source = {"event_tag": "by_tag", "command": "records"}.get(table, table)
    return connection.execute(f"SELECT {columns} FROM {source} ORDER BY {columns}").fetchall()


def dump(connection: Any) -> list[str]:
    """Every row of every table, as text."""
    return [f"{table} {row!r}" for table in tables(connection) for row in rows(connection, table)]


def logical_digest(connection: Any) -> dict[str, str]:
    """A digest over each table."""
    found: dict[str, str] = {}
    for table in tables(connection):
        hashed = blake2b(digest_size=16)
        for row in rows(connection, table):
            hashed.update(ascii(row).encode())  # `repr` depends on the version of Python
            hashed.update(b"\n")
        found[table] = hashed.hexdigest()
    return found
