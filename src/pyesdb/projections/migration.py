"""The statements for an application whose PostgreSQL role may not create tables."""

import pyesdb
from pyesdb.projections.checkpoints.table import ADDED_COLUMNS, CREATE_INDEX, CREATE_TABLE, TABLE
from pyesdb.projections.read_models.marker import CREATE_VIEW, VIEW, WRITER

# Only its owner may comment on a view, and only a role that may create tables can become the owner.
_CREATE_WRITER = f"""CREATE OR REPLACE FUNCTION {WRITER}(listings text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path FROM CURRENT AS $$ BEGIN
    EXECUTE 'COMMENT ON VIEW {VIEW} IS ' || pg_catalog.quote_literal(listings);
END $$"""


def migration_sql(role: str) -> list[str]:
    """Return the PostgreSQL statements that create PyESDB's objects in a read model.

    Run them in your own migration if the application's role may not create or alter tables. They
    work in the current schema, and keep existing checkpoints, so you can run them again after an
    upgrade.

    Args:
        role: The role that runs the projections. It gets the rights that it needs.
    """
    if not isinstance(role, str) or not role or not role.isprintable():  # pyright: ignore[reportUnnecessaryIsInstance]
        raise pyesdb.RequestError(f"role must be the name of a PostgreSQL role, not {role!r:.60}.")
    quoted = '"' + role.replace('"', '""') + '"'
    return [
        CREATE_TABLE.strip(),
        *(
            f"ALTER TABLE {TABLE} ADD COLUMN IF NOT EXISTS {column} {definition}"
            for column, definition in ADDED_COLUMNS.items()
        ),
        CREATE_INDEX,
        f"GRANT SELECT, INSERT, UPDATE, DELETE ON {TABLE} TO {quoted}",
        CREATE_VIEW.format(VIEW),
        _CREATE_WRITER,
        f"REVOKE ALL ON FUNCTION {WRITER}(text) FROM PUBLIC",
        f"GRANT EXECUTE ON FUNCTION {WRITER}(text) TO {quoted}",
    ]
