"""The table of checkpoints, and its migration.

PyESDB 0.1.0 created six columns, and each of the next three releases added two. A takeover adds
those that are missing, so all statements that write may assume every column.
"""

from collections.abc import Collection, Iterable

import pyesdb
from pyesdb.projections.errors import MigrationRequired
from pyesdb.projections.read_models.interface import (
    ReadModel,
    iter_sql_states,
)

TABLE = "pyesdb_checkpoint"

CREATE_TABLE = f"""
CREATE TABLE IF NOT EXISTS {TABLE} (
    name TEXT NOT NULL,
    store TEXT NOT NULL,
    incarnation BIGINT NOT NULL,
    created TEXT NOT NULL,
    position BIGINT NOT NULL,
    owner TEXT NOT NULL,
    PRIMARY KEY (name, store)
)"""
ADDED_COLUMNS = {
    "version": "BIGINT NOT NULL DEFAULT 0",
    "selections": "TEXT",
    "built": "BIGINT",
    "failure": "TEXT",
    "handled": "TEXT",
    "losses": "TEXT",
}
"""A new table gets them from the migration too. PostgreSQL's grants cover added columns."""
CREATE_INDEX = (
    f"CREATE INDEX IF NOT EXISTS {TABLE}_release "
    f"ON {TABLE} (name, version, length(selections)) WHERE selections IS NOT NULL"
)
"""Serves `Checkpoint.newest_release`. It is partial, so that no plan prefers it to the key."""
STORES = "string_to_array(:stores, chr(10))"
"""The ids in a parameter from `join_lines`."""
_DUPLICATE_COLUMN = "42701"
_SERIALIZATION_FAILURE = "40001"


def list_columns(missing: Collection[str] = ()) -> str:
    """Return the columns of a SELECT. A missing one has the value that the migration gives it."""
    columns = ["store", "incarnation", "created", "position", "owner"]
    for column in ADDED_COLUMNS:
        if column not in missing:
            columns.append(column)
        elif column == "version":
            columns.append("0")
        else:
            columns.append("NULL")
    return ", ".join(columns)


def join_lines(values: Iterable[str | int]) -> str:
    """Encode a list as a string parameter, which all drivers bind in the same way."""
    return "\n".join(map(str, values))


async def find_missing_columns(model: ReadModel) -> list[str] | None:
    """Return the columns that the table lacks, or None if there is no table. This takes no lock."""
    row = await model.fetch(model.dialect.count_column_pairs)
    if row is None:
        return None
    return list(ADDED_COLUMNS)[2 * row[0] :]


async def lock_schema(model: ReadModel) -> None:
    """Keep other projections from creating or altering tables until this transaction ends.

    On PostgreSQL, two concurrent CREATE ... IF NOT EXISTS statements conflict.
    """
    if model.dialect.lock_schema:
        await model.fetch(model.dialect.lock_schema)


async def create_or_migrate(model: ReadModel) -> None:
    """Make the table complete. Call `lock_schema` first. Raises MigrationRequired.

    The transaction must not have read a table that lacks columns. Its lock would deadlock with
    another transaction that adds them.
    """
    dialect = model.dialect
    missing = await find_missing_columns(model)
    if missing is None:
        if not (await model.fetch(dialect.may_create))[0]:
            raise MigrationRequired(
                f"Projections need the table {TABLE}, which this database user may not create. "
                "Run the statements of pyesdb.projections.migration_sql(role) in a migration."
            )
        await model.execute(CREATE_TABLE)
        missing = await find_missing_columns(model)  # PostgreSQL's cache may have hidden the table
    if missing:
        await _add_columns(model, missing)
    # CREATE INDEX blocks all batches, so only do it while the table is locked anyway
    is_locked = missing or dialect.has_one_writer
    if is_locked and await model.fetch(dialect.wants_index):
        await model.execute(CREATE_INDEX)


async def _add_columns(model: ReadModel, missing: list[str]) -> None:
    may_alter = await model.fetch(model.dialect.may_alter)
    if may_alter is None:  # the table is newer than the transaction's snapshot
        raise _stale_snapshot_error()
    if not may_alter[0]:
        raise MigrationRequired(
            f"The table {TABLE} lacks the columns {', '.join(missing)}, which this database user "
            "may not add. Nothing was changed. Run the statements of "
            "pyesdb.projections.migration_sql(role) as the table's owner."
        )
    try:
        for column in missing:
            await model.execute(f"ALTER TABLE {TABLE} ADD COLUMN {column} {ADDED_COLUMNS[column]}")
    except Exception as error:
        if _DUPLICATE_COLUMN in iter_sql_states(error):
            raise _stale_snapshot_error() from error
        raise


def _stale_snapshot_error() -> pyesdb.Unavailable:
    """Under REPEATABLE READ, the catalog hides what was committed while `lock_schema` waited."""
    return pyesdb.Unavailable(
        f"Another transaction has just created or migrated the table {TABLE}. Nothing was changed. "
        "Try again.",
        sqlstate=_SERIALIZATION_FAILURE,  # so that a takeover is repeated
    )
