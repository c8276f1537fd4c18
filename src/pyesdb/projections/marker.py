"""The marker: a view that lists the tables to which each projection's handlers have written.

A checkpoint is true only together with its rows. The marker lets a projection notice that one of
them was dropped. It is a view of constants, because migration tools drop unknown tables but leave
views alone, and because such a view does not block DROP TABLE.

In PostgreSQL the list is the view's comment, which is read without a lock. A reader of the view
would block the transactions that replace it. A user who may not write the marker runs without it.
"""

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from pyesdb.projections.readmodel import SQLITE, ReadModel

VIEW = "pyesdb_tables"


class Listing(msgspec.Struct, frozen=True, array_like=True):
    """What the marker says about one projection."""

    tables: frozenset[str] = frozenset()
    missing: frozenset[str] = frozenset()
    """The tables that were dropped, and that `setup` has not created again."""
    orphaned_at: float = 0.0
    """When the rows were found without checkpoints (Unix time). Older stores need a rebuild."""
    has_new_stores: bool = False
    """Whether a store has got its first checkpoint since then, without a rebuild."""


Listings = dict[str, Listing]
"""By the name of the projection."""


class _Statements(NamedTuple):
    read: str
    write: tuple[str, ...]
    find_tables: str
    """Returns each name of `:names` that is a table, and how a query must spell it, or NULL."""


_VIEW_OID = f"to_regclass(quote_ident(current_schema()) || '.{VIEW}')"
_LOCK = f"""
SELECT pg_advisory_xact_lock(3489274010291458), coalesce(
    (SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = {_VIEW_OID}),
    has_schema_privilege(current_schema(), 'CREATE'))"""
_POSTGRES = _Statements(
    f"SELECT obj_description({_VIEW_OID}, 'pg_class')",
    (f"CREATE VIEW {VIEW} AS SELECT 1 AS see_comment", f"COMMENT ON VIEW {VIEW} IS '{{}}'"),
    """SELECT name, CASE WHEN has_table_privilege(to_regclass(name), 'SELECT')
        THEN CAST(to_regclass(name) AS text) END
    FROM unnest(string_to_array(:names, chr(10))) AS name WHERE to_regclass(name) IS NOT NULL""",
)
_SQLITE = _Statements(
    f"SELECT sql FROM sqlite_master WHERE type = 'view' AND name = '{VIEW}'",
    (f"DROP VIEW IF EXISTS {VIEW}", f"CREATE VIEW {VIEW} AS SELECT '{{}}' AS listings"),
    # not a virtual table's own tables, which have rows even if it is empty
    """SELECT lower(name), '"' || replace(name, '"', '""') || '"' FROM sqlite_master t
    WHERE type = 'table'
    AND instr(char(10) || :names || char(10), char(10) || lower(name) || char(10))
    AND NOT EXISTS (SELECT 1 FROM sqlite_master v
        WHERE v.type = 'table' AND v.rootpage = 0 AND instr(t.name, v.name || '_') = 1)""",
)
_decode = msgspec.json.Decoder(list[tuple[str, Listing]]).decode
_SPECIAL = re.compile(r"[':%]")
"""These characters end a string in SQL, or begin a parameter in some driver."""


class Marker:
    """Reads and writes the marker, and examines its tables, in the open transaction."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self._sql = _SQLITE if model.dialect is SQLITE else _POSTGRES

    async def read(self) -> Listings:
        """Return the listings. A missing or foreign view has none."""
        row = await self._model.fetch(self._sql.read)
        text: str = (row and row[0]) or ""
        with suppress(msgspec.DecodeError):
            return dict(_decode(text[text.find("[") : text.rfind("]") + 1]))
        return {}

    async def lock(self) -> bool:
        """Exclude other writers until the transaction ends. False: this user may not write."""
        return self._model.dialect is SQLITE or (await self._model.fetch(_LOCK))[1]

    async def write(self, listings: Listings) -> None:
        """Replace the listings. Call `lock`, and then `read`, first."""
        model, (prepare, write) = self._model, self._sql.write
        if model.dialect is SQLITE or (await model.fetch(f"SELECT {_VIEW_OID} IS NULL"))[0]:
            await model.execute(prepare)
        text = msgspec.json.encode(list(listings.items()), order="deterministic").decode()
        await model.execute(write.format(_SPECIAL.sub(lambda c: f"\\u{ord(c[0]):04x}", text)))

    def normalize(self, names: Iterable[str]) -> set[str]:
        """Return written tables as the marker spells them, without the tables that it omits."""
        if self._model.dialect is SQLITE:  # like SQLite, this ignores only the case of ASCII
            names = [name.encode().lower().decode() for name in names]
        omitted = re.compile(r"^(pyesdb_checkpoint$|sqlite_)|[:%\n]")
        return {name for name in names if not omitted.search(name)}

    async def find_existing(self, names: Iterable[str]) -> dict[str, str | None]:
        """Return the tables that exist, each with its spelling in SQL if this user may read it."""
        if not (lines := "\n".join(names)):
            return {}
        rows = await self._model.fetch_all(self._sql.find_tables, names=lines)
        return {row[0]: row[1] for row in rows}

    async def find_filled(self, names: Iterable[str]) -> set[str]:
        """Return the tables that have a row, or that this user may not read."""
        filled: set[str] = set()
        for name, spelling in (await self.find_existing(names)).items():
            if spelling is None or await self._model.fetch(f"SELECT 1 FROM {spelling} LIMIT 1"):
                filled.add(name)
        return filled
