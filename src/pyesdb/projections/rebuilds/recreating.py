"""Gives a store's own tables the form of a new version, in the transaction of its rebuild."""

from collections.abc import Sequence

from pyesdb.projections.owned.catalog import Catalog, TableInfo
from pyesdb.projections.owned.orm_models import translate_schema
from pyesdb.projections.read_models.interface import SQLITE, ReadModel, iter_sql_states
from pyesdb.projections.transactions.handlers import HandlerRunner

_HAS_DEPENDENTS = "2BP01"
_NOT_THE_OWNER = "42501"


async def recreate_tables(handlers: HandlerRunner) -> dict[str, int]:
    """Drop the tables with `store=None`, and run `setup`. Returns the numbers of dropped rows.

    A table's grants and further indexes go with it. So this is undone unless `setup` creates all
    tables, and gives one of them a column or a key that it lacked.
    """
    model = handlers.model
    if handlers.declared.setup_hook is None:
        return {}
    previous = _omit_referred(await _describe_tables(handlers))
    if not previous:
        return {}
    counts: dict[str, int] = {}
    for table in previous:
        query = f"SELECT count(*) FROM {table.relation.sql}"
        counts[table.relation.listed] = (await model.fetch(query))[0]
    await model.begin_savepoint()
    has_new_form = False
    if await _drop(model, previous):
        await handlers.run_setup()
        created = [t for t in await _describe_tables(handlers) if t.relation.listed in counts]
        is_complete = len(created) == len(previous)
        has_new_form = is_complete and not _list_parts(created) <= _list_parts(previous)
    await model.end_savepoint(undo=not has_new_form)
    return counts if has_new_form else {}


async def _describe_tables(handlers: HandlerRunner) -> list[TableInfo]:
    catalog = Catalog(handlers.model)
    tables: list[TableInfo] = []
    for owned in handlers.declared.ownership.owned:
        name = translate_schema(owned.source, owned.name, handlers.model.tx)
        if not owned.path and (table := await catalog.describe(name)):
            tables.append(table)
    return tables


def _omit_referred(tables: list[TableInfo]) -> list[TableInfo]:
    """Return the tables to which no remaining table refers."""
    relations = {table.relation for table in tables}
    keys = [key for table in tables for key in table.foreign_keys if key.child not in relations]
    referred = relations.intersection(key.parent for key in keys)
    return _omit_referred([t for t in tables if t.relation not in referred]) if referred else tables


def _list_parts(tables: Sequence[TableInfo]) -> set[object]:
    parts: set[object] = set()
    for table in tables:
        parts.update((table.relation, column.name) for column in table.columns)
        parts.update((table.relation, key) for key in table.unique_keys)
        parts.update((key.child, key.columns, key.parent) for key in table.foreign_keys)
    return parts


async def _drop(model: ReadModel, tables: Sequence[TableInfo]) -> bool:
    """Returns False if a view depends on a table, or if this role may not drop it."""
    relations = [table.relation for table in tables]
    if model.dialect is SQLITE:
        keys = {key for table in tables for key in table.foreign_keys if key.child != key.parent}
        while relations:  # children first, because DROP checks the keys
            parents = {key.parent for key in keys if key.child in relations}
            relation = min(relations, key=parents.__contains__)
            relations.remove(relation)
            await model.execute(f"DROP TABLE {relation.sql}")
        return True
    try:
        await model.execute(f"DROP TABLE {', '.join(relation.sql for relation in relations)}")
    except Exception as error:
        if {_HAS_DEPENDENTS, _NOT_THE_OWNER}.isdisjoint(iter_sql_states(error)):
            raise
        return False
    return True
