"""Refuses the classes of tables whose rows a rebuild cannot safely delete and replay."""

from pyesdb.projections.owned import orm_models
from pyesdb.projections.owned.catalog import Obstacle, TableInfo
from pyesdb.projections.owned.rows import OwnedRows
from pyesdb.projections.ownership import Owned

_USE_HOOK = "declare the table with `also_writes`, and delete a store's rows in a `reset` hook."
_PROBLEMS: dict[Obstacle, str] = {
    "row security": "Row security may hide rows of table {} from a rebuild. Give the projection a "
    "role with BYPASSRLS, or",
    "unlogged": "Table {} or a partition is UNLOGGED, so a crash would remove its rows but keep "
    "their checkpoints. Run ALTER TABLE ... SET LOGGED, or",
    "children": "Other tables inherit from table {}, and a rebuild cannot observe their rows. Use "
    "declarative partitions, or",
    "outside": "Table {} has rows outside this database, where a rebuild cannot observe them. Move "
    "them into this database, or",
    "content": "The search index {} has the option content=, so a DELETE does not find its words. "
    "Remove that option, or",
}


def refuse_table(owned: Owned, info: TableInfo) -> None:
    """Raise RequestError if `owns` cannot handle this table."""
    if info.obstacle is not None:
        raise owned.error(f"{_PROBLEMS[info.obstacle].format(info.relation.listed)} {_USE_HOOK}")
    if orm_models.is_filtering_proxy(owned.source):
        raise owned.error(
            "The manager of this proxy selects only some rows, but a rebuild would delete all of a "
            f"store's rows in table {info.relation.listed}. If the events give all of them, "
            f"declare the concrete model. Otherwise {_USE_HOOK}"
        )


def refuse_references(rows: OwnedRows) -> None:
    """Raise RequestError if a rebuild could not keep the references of other tables."""
    for key, parent, child in rows.references:
        if not (key.child.is_readable or key.is_enforced):
            raise parent.declaration.error(
                f"Table {key.child.listed} refers to {parent.listed} without a constraint, and row "
                "security or a missing grant hides its rows from a rebuild. Let the projection's "
                f"role read all of them, or {_USE_HOOK}"
            )
        is_declared = child is not None or key.child.listed in rows.declared
        if not is_declared and parent.generated.intersection(key.targets):
            raise parent.declaration.error(
                f"Table {key.child.listed} refers to a generated key of {parent.listed}, which a "
                "rebuild would change. Let the handlers take that key from the events, and in "
                "Django declare its field. If the handlers write both tables, declare both. "
                f"Otherwise {_USE_HOOK}"
            )
