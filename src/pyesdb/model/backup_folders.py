"""The folders of continuous backup, their lineage and their audit, as the bucket stores them.

Times are microseconds since 1970.
"""

import shlex
from datetime import datetime
from urllib.parse import parse_qsl
from uuid import UUID

import msgspec

from pyesdb.model.continuous_backup import parse_bucket_url
from pyesdb.model.errors import RequestError
from pyesdb.model.patterns import compile_lazily

EARLIER_STREAM = "$earlier"
"""The catalog's stream with the restored entries. The tag of an event names its subject."""
EARLIER = "Earlier"
"""Precedes the type of a restored entry, so that no program takes it for a change made here."""
DATABASE_ID = compile_lazily(r"[0-9a-f-]{32,36}")


class BackupFolder(msgspec.Struct, frozen=True):
    """The folder of one database at the URL of a bucket."""

    url: str
    database: str

    @property
    def key(self) -> tuple[str, str, str]:
        """Identifies the folder, ignoring a trailing slash and the region in its URL."""
        path, _, query = self.url.partition("?")
        options = dict(parse_qsl(query))
        server = options.get("endpoint") or options.get("account_name", "")
        return path.rstrip("/"), server.rstrip("/"), self.database

    def has_url(self, url: str) -> bool:
        """Whether the folder is at that URL."""
        return BackupFolder(url, self.database).key == self.key

    def to_options(self) -> str:
        """Format the URL and the database id as command-line arguments."""
        return f"{shlex.quote(self.url)} --database {self.database}"


def check_folder(folder: BackupFolder) -> BackupFolder:
    """Return a valid folder. Raises InvalidConfig for its URL, and RequestError for its id."""
    parse_bucket_url(folder.url)
    if not (isinstance(folder.database, str) and DATABASE_ID.fullmatch(folder.database)):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise RequestError(
            f"{folder.database!r:.60} is not the whole id of a database. `pyesdb backup databases "
            "URL` lists the ids."
        )
    return folder


class Lineage(msgspec.Struct, frozen=True, omit_defaults=True):
    """The databases and folders from which a database was restored."""

    ancestors: dict[str, int] = {}
    """Maps each ancestor database to the time of its last pack when it was restored."""
    formers: tuple[BackupFolder, ...] = ()
    """The other folders that may contain data of this database's stores."""
    chosen: str = ""
    """The value of `--database` with which a server restored this database."""
    finished: int = 0
    """The catalog position at which the restore finished; 0 if it has not finished."""
    started: int = 0
    """When the restore into the empty database began; 0 if that is not known."""


class BackedUpDatabase(msgspec.Struct, frozen=True):
    """A database that has a folder at the URL of a bucket."""

    database: str
    stores: tuple[str, ...]
    """The ids of the stores that existed at the last write."""
    written: datetime | None
    """When the folder last received a change."""
    empty: bool
    """True if the database has only ever contained an unused default store."""
    finished: bool = True
    """False if its restore was interrupted, or if its first backup lacks stores."""
    continued_by: tuple[str, ...] = ()
    """The databases that were fully restored from its last state, directly or indirectly."""


class AuditEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An event of the catalog, without anything that an erasure may have to remove."""

    id: UUID
    time: datetime
    type: str
    subject: str | int
    """The event's stream, or a store: its incarnation in a bucket, and its id in a restore."""
    data: bytes
    actor: bytes
    """Like `data`, a JSON object."""
