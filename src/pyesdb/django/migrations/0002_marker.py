"""Creates the view `pyesdb_tables` in PostgreSQL, for a worker whose role may not create it.

Only the view's owner may set its comment, so other roles call a function that runs as the owner.
The migration does not know the worker's role, which may be created later. So every role may call
the function, and the function serves only the roles that may update the checkpoints.

Reversing the migration keeps both, because they protect rows that stay.
"""

from typing import Any

from django.db import migrations

from pyesdb.projections.checkpoints.table import TABLE
from pyesdb.projections.drivers.django_orm import DjangoModel
from pyesdb.projections.read_models.marker import CREATE_VIEW, VIEW, WRITER, Marker
from pyesdb.runtime.concurrency.blocking import finish

_INSPECT = f"""
SELECT quote_ident(n.nspname), has_schema_privilege(n.oid, 'CREATE'),
    (SELECT pg_get_userbyid(relowner) = current_user FROM pg_class
        WHERE relname = '{VIEW}' AND relnamespace = n.oid),
    has_language_privilege('plpgsql', 'USAGE')
        AND NOT EXISTS (SELECT FROM pg_proc WHERE proname = '{WRITER}' AND pronamespace = n.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
WHERE c.oid = to_regclass('{TABLE}')"""

# pg_temp comes last, or the caller's temporary table could pose as the checkpoints.
# Inside the function, current_user is the owner. The setting `role` is the caller's SET ROLE.
_CREATE_WRITER_FOR_ALL = f"""
CREATE FUNCTION {{schema}}.{WRITER}(listings text) RETURNS void
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, {{schema}}, pg_temp AS $$
DECLARE
    caller name = coalesce(nullif(current_setting('role'), 'none'), session_user::text);
BEGIN
    IF NOT has_any_column_privilege(caller, '{TABLE}'::text, 'UPDATE'::text) THEN
        RAISE insufficient_privilege
        USING MESSAGE = 'Only a role that may update {TABLE} may change {VIEW}.';
    END IF;
    EXECUTE 'COMMENT ON VIEW {VIEW} IS '::text || quote_literal(listings);
END $$"""


def create_marker(_apps: object, schema_editor: Any) -> None:
    """Create what is missing. SQLite has no roles, so a projection creates the view there."""
    if schema_editor.connection.vendor == "postgresql":
        finish(_create_marker(DjangoModel(schema_editor.connection)))


async def _create_marker(model: DjangoModel) -> None:
    model.may_join = True
    try:
        await model.open(reading=False)
        await Marker(model).lock()  # a running worker may be creating the view
        if (row := await model.fetch(_INSPECT)) is None:
            return
        schema, may_create, owns_view, can_add_writer = row
        if not may_create:
            return
        if owns_view is None:
            await model.execute(CREATE_VIEW.format(f"{schema}.{VIEW}"))
            owns_view = True
        if owns_view and can_add_writer:
            await model.execute(_CREATE_WRITER_FOR_ALL.format(schema=schema))
            await model.execute(f"GRANT EXECUTE ON FUNCTION {schema}.{WRITER}(text) TO PUBLIC")
    finally:
        await model.close()


class Migration(migrations.Migration):
    """An existing view keeps its list, and an existing function keeps its grants."""

    dependencies = (("pyesdb", "0001_initial"),)
    operations = (
        migrations.RunPython(
            create_marker, migrations.RunPython.noop, hints={"model_name": "checkpoint"}
        ),
    )
