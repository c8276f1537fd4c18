"""The checkpoints of many stores in one transaction, with one statement per step in PostgreSQL.

Lists are passed as lines of one text, because every driver binds a text in the same way.
"""

from collections.abc import Iterable, Sequence
from functools import cache
from typing import Any

import msgspec

from pyesdb.projections import postgres
from pyesdb.projections.checkpoint import TABLE, CheckpointRow, History, Release
from pyesdb.projections.readmodel import SQLITE, ReadModel
from pyesdb.projections.selections import decode_uses

Rows = dict[str, CheckpointRow]
"""Checkpoints by the id of their store."""

_STORES = "string_to_array(:stores, chr(10))"
_SELECT = f"""
SELECT store, incarnation, created, position, owner, {{release}} FROM {TABLE}
WHERE name = :name AND """
_READ_ONE = _SELECT + "store = :store"
_READ_MANY = _SELECT + f"store = ANY({_STORES})"
_LOCK_MANY = f"""{_SELECT} store = ANY(ARRAY(
    SELECT id FROM unnest({_STORES}, CAST(string_to_array(:keys, chr(10)) AS bigint[]))
    AS wanted (id, key) WHERE pg_try_advisory_xact_lock(key)
)) ORDER BY store FOR UPDATE SKIP LOCKED"""
_MOVE_ONE = f"""
UPDATE {TABLE} SET position = :after, owner = :owner
WHERE name = :name AND store = :store AND owner = :previous AND position = :position"""
_MOVE_MANY = f"""
UPDATE {TABLE} SET position = moved.after, owner = :owner
FROM unnest(
    {_STORES},
    string_to_array(:owners, chr(10)),
    CAST(string_to_array(:positions, chr(10)) AS bigint[]),
    CAST(string_to_array(:afters, chr(10)) AS bigint[])
) AS moved (id, previous, before, after)
WHERE name = :name AND store = ANY({_STORES})
AND store = moved.id AND owner = moved.previous AND position = moved.before"""


class Move(msgspec.Struct, frozen=True):
    """A checkpoint as this transaction has read it, and its new position."""

    store_id: str
    row: CheckpointRow
    after: int


class CheckpointSet:
    """Reads, locks and advances checkpoints in the open transaction of a read model."""

    def __init__(self, model: ReadModel) -> None:
        self._model = model
        self.records_releases = False
        """Whether the table had the columns `version` and `selections` when it was last read."""

    async def _find_columns(self) -> str | None:
        """The columns of the release, or None without a table. A complete table is checked once."""
        if not self.records_releases:
            row = await self._model.fetch(self._model.dialect.has_table)
            if row is None:
                return None
            self.records_releases = bool(row[0])
        return "version, selections" if self.records_releases else "0, NULL"

    async def read(self, name: str, store_ids: Sequence[str]) -> Rows:
        """Return the checkpoints that exist."""
        model, columns = self._model, await self._find_columns()
        if columns is None:
            return {}
        if model.dialect is SQLITE:
            query = _with_columns(_READ_ONE, columns)
            rows: list[Sequence[Any]] = []
            for store_id in store_ids:
                rows += await model.fetch_all(query, name=name, store=store_id)
            return _to_rows(rows)
        query = _with_columns(_READ_MANY, columns)
        return _to_rows(await model.fetch_all(query, name=name, stores=_lines(store_ids)))

    async def try_lock(self, schema: str, name: str, store_ids: Sequence[str]) -> Rows:
        """In PostgreSQL: return the checkpoints whose projector lock and row were both free.

        Both stay locked until the transaction ends.
        """
        columns = await self._find_columns()
        if columns is None:
            return {}
        keys = _lines([postgres.lock_key(schema, name, store_id) for store_id in store_ids])
        query = _with_columns(_LOCK_MANY, columns)
        return _to_rows(
            await self._model.fetch_all(query, name=name, stores=_lines(store_ids), keys=keys)
        )

    async def advance(self, name: str, owner: str, moves: Sequence[Move]) -> bool:
        """Write the new positions and their owner. Returns False if a row has changed meanwhile."""
        model, changed = self._model, 0
        if model.dialect is SQLITE or len(moves) == 1:
            for move in moves:
                changed += await model.execute(
                    _MOVE_ONE,
                    name=name,
                    store=move.store_id,
                    owner=owner,
                    previous=move.row.owner,
                    position=move.row.position,
                    after=move.after,
                )
        elif moves:
            changed = await model.execute(
                _MOVE_MANY,
                name=name,
                owner=owner,
                stores=_lines([move.store_id for move in moves]),
                owners=_lines([move.row.owner for move in moves]),
                positions=_lines([move.row.position for move in moves]),
                afters=_lines([move.after for move in moves]),
            )
        return changed == len(moves)


@cache
def _with_columns(query: str, columns: str) -> str:
    return query.format(release=columns)


def _lines(values: Iterable[str | int]) -> str:
    return "\n".join(map(str, values))


def _to_rows(rows: Iterable[Sequence[Any]]) -> Rows:
    return {
        store_id: CheckpointRow(
            History(incarnation, created),
            position,
            owner,
            Release(store_id, version, decode_uses(selections)),
        )
        for store_id, incarnation, created, position, owner, version, selections in rows
    }
