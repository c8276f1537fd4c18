"""The checkpoint: a row in the read model with the position of a projection.

It is read and written in the caller's transaction, never in its own, so that the position and the
effects of the handlers are always committed together. `owner` is a fencing token: each starting
projector writes its own, so a projector that lost its lock unnoticed cannot change anything.
"""

from dataclasses import dataclass

import pyesdb
from pyesdb.projections.readmodel import ReadModel

TABLE = "pyesdb_checkpoint"

_CREATE = f"""
CREATE TABLE {TABLE} (
    name TEXT NOT NULL,
    store TEXT NOT NULL,
    incarnation BIGINT NOT NULL,
    created TEXT NOT NULL,
    position BIGINT NOT NULL,
    owner TEXT NOT NULL,
    PRIMARY KEY (name, store)
)"""
_READ = f"""
SELECT incarnation, created, position, owner FROM {TABLE}
WHERE name = :name AND store = :store"""
_INSERT = f"""
INSERT INTO {TABLE} (name, store, incarnation, created, position, owner)
VALUES (:name, :store, :incarnation, :created, 0, :owner)"""
_TAKE = f"""
UPDATE {TABLE} SET owner = :owner
WHERE name = :name AND store = :store"""
_CLAIM = f"""
UPDATE {TABLE} SET owner = :owner
WHERE name = :name AND store = :store AND owner = :owner AND position = :position"""
_ADVANCE = f"""
UPDATE {TABLE} SET incarnation = :incarnation, created = :created, position = :after
WHERE name = :name AND store = :store AND owner = :owner AND position = :position"""


@dataclass(frozen=True)
class History:
    """The history to which a position belongs.

    Incarnations count within one database, so two databases may use the same number. The time of
    creation distinguishes them.
    """

    incarnation: int
    created: str


@dataclass(frozen=True)
class CheckpointRow:
    """The contents of the row."""

    history: History
    position: int
    owner: str


class Checkpoint:
    """The row of one projection of one store, for one owner."""

    def __init__(self, model: ReadModel, name: str, store: str, owner: str) -> None:
        self._model = model
        self._key = {"name": name, "store": store}
        self.owner = owner

    async def read(self) -> CheckpointRow | None:
        """The row, or None."""
        if await self._model.fetch(self._model.dialect.has_table) is None:
            return None
        row = await self._model.fetch(_READ, **self._key)
        return None if row is None else CheckpointRow(History(row[0], row[1]), row[2], row[3])

    async def make_table(self) -> None:
        """Create the table if it is missing.

        Other projections cannot create tables until this transaction ends, because on PostgreSQL
        two concurrent CREATE ... IF NOT EXISTS statements conflict.
        """
        model = self._model
        if model.dialect.before_table:
            await model.fetch(model.dialect.before_table)
        if await model.fetch(model.dialect.has_table) is None:
            await model.execute(_CREATE)

    async def take(self, history: History, row: CheckpointRow | None) -> None:
        """Become the owner of the row. A new row starts at position 0."""
        if row is None:
            await self._model.execute(
                _INSERT,
                **self._key,
                owner=self.owner,
                incarnation=history.incarnation,
                created=history.created,
            )
        else:
            await self._model.execute(_TAKE, **self._key, owner=self.owner)

    async def claim(self, position: int) -> None:
        """Lock the row for this transaction, if it is unchanged. Raises ProjectionBusy.

        This is separate from `advance`. If the position were written first and a handler committed
        early, a crash would lose the later effects. With `advance` alone, two projectors would both
        run the handlers before one of them failed.
        """
        values = {"owner": self.owner, "position": position}
        if await self._model.execute(_CLAIM, **self._key, **values) != 1:
            raise self.busy("another projector took it over")

    async def advance(self, position: int, after: int, history: History) -> None:
        """Write the new position of this transaction. Raises ProjectionBusy."""
        changed = await self._model.execute(
            _ADVANCE,
            **self._key,
            owner=self.owner,
            position=position,
            after=after,
            incarnation=history.incarnation,
            created=history.created,
        )
        if changed != 1:
            raise self.busy("another projector changed its checkpoint")

    async def count(self) -> int:
        """The number of stores that feed this projection in this read model."""
        row = await self._model.fetch(
            f"SELECT count(*) FROM {TABLE} WHERE name = :name", name=self._key["name"]
        )
        return 0 if row is None else int(row[0])

    def busy(self, why: str, owner: str = "") -> pyesdb.ProjectionBusy:
        """Build the error that reports another running projector."""
        by = f" (last started by {owner})" if owner else ""
        return pyesdb.ProjectionBusy(
            f"projection {self._key['name']!r} of store {self._key['store']!r}: {why}{by}; let the "
            "other projector run, or stop it first",
            projection=self._key["name"],
            store=self._key["store"],
        )
