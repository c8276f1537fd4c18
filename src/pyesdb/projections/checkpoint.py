"""The checkpoint: a row in the read model with the position of a projection.

It is read and written in the caller's transaction, never in its own, so that the position and the
effects of the handlers are always committed together. `owner` is a fencing token: each starting
projector writes its own, so a projector that lost its lock unnoticed cannot change anything.
"""

import os
import socket
import uuid

import msgspec

import pyesdb
from pyesdb.projections.readmodel import ReadModel
from pyesdb.projections.selections import Uses, decode_uses, encode_uses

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
ADD_COLUMNS = (
    f"ALTER TABLE {TABLE} ADD COLUMN version BIGINT NOT NULL DEFAULT 0",
    f"ALTER TABLE {TABLE} ADD COLUMN selections TEXT",
)
"""PyESDB 0.1.0 creates the table without these columns, and ignores them."""
_READ = f"""
SELECT incarnation, created, position, owner, {{release}} FROM {TABLE}
WHERE name = :name AND store = :store"""
_NEWEST = f"""
SELECT store, version, selections FROM {TABLE} WHERE name = :name
ORDER BY version DESC, coalesce(length(selections), 0) DESC LIMIT 1"""
_RECORD = f"""
UPDATE {TABLE} SET version = :version, selections = :selections
WHERE name = :name AND store = :store"""
_DELETE = f"DELETE FROM {TABLE} WHERE name = :name AND store = :store"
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


class History(msgspec.Struct, frozen=True):
    """The history to which a position belongs.

    Incarnations count within one database, so two databases may use the same number. The time of
    creation distinguishes them.
    """

    incarnation: int
    created: str


class Release(msgspec.Struct, frozen=True):
    """The projection's version in the checkpoint of `store`, and the selections that have run."""

    store: str = ""
    version: int = 0
    uses: Uses = ()


class CheckpointRow(msgspec.Struct, frozen=True):
    """A checkpoint as stored in the read model."""

    history: History
    position: int
    owner: str
    release: Release


def new_owner() -> str:
    """Return a fencing token that also tells an operator which process wrote it."""
    return f"pid {os.getpid()} on {socket.gethostname()} {uuid.uuid4().hex[:12]}"


class Checkpoint:
    """Reads and writes the checkpoint row for one projection and store, on behalf of one owner."""

    def __init__(self, model: ReadModel, name: str, store: str, owner: str) -> None:
        self._model = model
        self._key = {"name": name, "store": store}
        self.owner = owner
        self.records_releases = False
        """Whether the table had the columns `version` and `selections` when it was last read."""

    async def _has_table(self) -> bool:
        row = await self._model.fetch(self._model.dialect.has_table)
        self.records_releases = bool(row and row[0])
        return row is not None

    async def read(self, *, lock: bool = False) -> CheckpointRow | None:
        """Return the row, or None. `lock` locks the row until the transaction ends."""
        if not await self._has_table():
            return None
        query = _READ.format(release="version, selections" if self.records_releases else "0, NULL")
        suffix = self._model.dialect.lock_row if lock else ""
        row = await self._model.fetch(query + suffix, **self._key)
        if row is None:
            return None
        release = Release(self._key["store"], row[4], decode_uses(row[5]))
        return CheckpointRow(History(row[0], row[1]), row[2], row[3], release)

    async def make_table(self, version: int) -> None:
        """Create the table if it is missing, and add missing columns if this user may.

        Other projections cannot create tables until this transaction ends, because on PostgreSQL
        two concurrent CREATE ... IF NOT EXISTS statements conflict. Raises RequestError if the
        projection has a `version`, and the table has no column for it.
        """
        model = self._model
        if model.dialect.lock_schema:
            await model.fetch(model.dialect.lock_schema)
        if not await self._has_table():
            await model.execute(_CREATE)
        if not self.records_releases and (await model.fetch(model.dialect.may_alter))[0]:
            for statement in ADD_COLUMNS:
                await model.execute(statement)
            self.records_releases = True
        if version and not self.records_releases:
            raise pyesdb.RequestError(
                f"Projection {self._key['name']!r} has a version, but this database user may not "
                f"add the columns for it. Run this as the table's owner: {'; '.join(ADD_COLUMNS)}"
            )

    async def newest_release(self) -> Release:
        """The release with the highest version among all stores of this projection.

        A tie goes to the longest list of selections, because a removed store lacks the recent ones.
        """
        if self.records_releases and (
            row := await self._model.fetch(_NEWEST, name=self._key["name"])
        ):
            return Release(row[0], row[1], decode_uses(row[2]))
        return Release()

    async def record_release(self, version: int, uses: Uses) -> None:
        """Write the release into the row, which this transaction has locked."""
        if self.records_releases:
            values = {"version": version, "selections": encode_uses(uses)}
            await self._model.execute(_RECORD, **self._key, **values)

    async def delete(self) -> None:
        """Delete the row."""
        await self._model.execute(_DELETE, **self._key)

    async def stores(self) -> list[str]:
        """The sorted ids of the stores that have a checkpoint of this projection."""
        if not await self._has_table():
            return []
        row = await self._model.fetch(
            f"SELECT {self._model.dialect.join_texts}(store, ' ') FROM {TABLE} WHERE name = :name",
            name=self._key["name"],
        )
        return sorted((row[0] or "").split())

    async def take_ownership(self, history: History, row: CheckpointRow | None) -> None:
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

    async def lock_row(self, position: int) -> None:
        """Lock the row for this transaction, if it is unchanged. Raises ProjectionBusy.

        This is separate from `advance`. If the position were written first and a handler committed
        early, a crash would lose the later effects. With `advance` alone, two projectors would both
        run the handlers before one of them failed.
        """
        values = {"owner": self.owner, "position": position}
        if await self._model.execute(_CLAIM, **self._key, **values) != 1:
            raise self.busy_error("another projector took it over")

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
            raise self.busy_error("another projector changed its checkpoint")

    async def count_stores(self) -> int:
        """The number of stores that feed this projection in this read model."""
        row = await self._model.fetch(
            f"SELECT count(*) FROM {TABLE} WHERE name = :name", name=self._key["name"]
        )
        return 0 if row is None else int(row[0])

    def busy_error(self, why: str, owner: str = "") -> pyesdb.ProjectionBusy:
        """Build the error that reports another running projector."""
        owner_note = f" (last started by {owner})" if owner else ""
        return pyesdb.ProjectionBusy(
            f"Projection {self._key['name']!r} of store {self._key['store']!r}: {why}{owner_note}; "
            "let the other projector run, or stop it first.",
            projection=self._key["name"],
            store=self._key["store"],
        )
