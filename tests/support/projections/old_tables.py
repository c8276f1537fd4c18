"""A table of checkpoints that needs its migration, and a role that may not run it."""

from pyesdb.projections.checkpoints.table import ADDED_COLUMNS
from tests.support.projections.kits import Kit


def drop_columns(kit: Kit, first: str = "version") -> None:
    """Drop the column `first`, and the columns after it."""
    columns = list(ADDED_COLUMNS)
    for column in columns[columns.index(first) :]:
        kit.change(f"ALTER TABLE pyesdb_checkpoint DROP COLUMN {column}")


def add_role(kit: Kit) -> str:
    """Return the address of a role that may only change rows. It is named like the schema."""
    role = kit.schema
    kit.change(
        f"CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA {kit.schema} TO {role}; "
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON totals, pyesdb_checkpoint TO {role}"
    )
    return kit.url.replace("postgres@", f"{role}@")
