"""An owned table, and the SQL conditions that select one store's rows in it."""

from dataclasses import dataclass

from pyesdb.projections.owned.catalog import Column, ForeignKey, TableInfo
from pyesdb.projections.ownership import Owned, quote


@dataclass(frozen=True, eq=False)
class OwnedTable:
    """A declaration that was compared with the database, for one store."""

    declaration: Owned
    info: TableInfo
    number: int
    generated: frozenset[str]
    path: tuple[ForeignKey, ...] = ()
    """Leads to the table that has `column`."""
    column: Column | None = None
    """Has `value` in the store's rows. None if the store owns the whole table."""
    value: object = None

    @property
    def sql(self) -> str:
        """The table's name for a statement."""
        return self.info.relation.sql

    @property
    def listed(self) -> str:
        """The table's name in the marker and in messages."""
        return self.info.relation.listed

    @property
    def parameter(self) -> str:
        """The name under which statements bind `value`."""
        return f"store{self.number}"

    @property
    def deciding_columns(self) -> tuple[str, ...]:
        """The table's own columns that decide which store a row belongs to."""
        if self.path:
            return self.path[0].columns
        return (self.column.name,) if self.column else ()

    @property
    def _placeholder(self) -> str:
        """PostgreSQL gets a text, which all drivers bind alike. A cast could cut a string off."""
        column = self.column
        if column is None or not column.type or column.kind == "string":
            return f":{self.parameter}"
        return f"CAST(CAST(:{self.parameter} AS text) AS {column.type})"

    def test_end(self, row: str) -> str:
        """Return the condition for a row of the table in which the path ends."""
        if self.column is None:
            return "1 = 1"
        return f"{row}.{quote(self.column.name)} = {self._placeholder}"

    def select_rows(self, row: str) -> str:
        """Return the condition that finds the store's rows through the indexes of the path."""
        aliases = self._list_aliases(row)
        condition = self.test_end(aliases[-1])
        for key, child, parent in reversed(
            list(zip(self.path, aliases, aliases[1:], strict=False))
        ):
            columns = ", ".join(f"{child}.{quote(name)}" for name in key.columns)
            targets = ", ".join(f"{parent}.{quote(name)}" for name in key.targets)
            source = f"{key.parent.sql} AS {parent}"
            condition = f"({columns}) IN (SELECT {targets} FROM {source} WHERE {condition})"
        return condition

    def test_row(self, row: str, operator: str = "=", value: str = "") -> str:
        """Return a condition for one row, which is never NULL, and so can be negated.

        With the operator "<>", it is true for the rows of other stores. `value` replaces the
        placeholder.
        """
        if self.column is None:
            return f"1 {operator} 1"
        aliases = self._list_aliases(row)
        condition = (
            f"{aliases[-1]}.{quote(self.column.name)} {operator} {value or self._placeholder}"
        )
        for key, child, parent in reversed(
            list(zip(self.path, aliases, aliases[1:], strict=False))
        ):
            source = f"{key.parent.sql} AS {parent}"
            condition = (
                f"EXISTS (SELECT 1 FROM {source} WHERE {key.join(child, parent)} AND {condition})"
            )
        return condition if self.path else f"coalesce({condition}, false)"

    def _list_aliases(self, row: str) -> list[str]:
        return [row, *(f"{row}_{depth}" for depth in range(len(self.path)))]
