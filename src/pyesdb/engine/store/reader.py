"""One read connection, and a cache of the names of streams and types."""

from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from pyesdb.engine.machine.erased import MARK, erased_name
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.sqlite.errors import FAILURES, ClosedError, map_errors
from pyesdb.engine.sqlite.statements import ROWS, Row, repeat_rows, texts
from pyesdb.engine.store.cache_sizes import LARGE
from pyesdb.model.sql import SqlValue

NAMES_MAX = 200_000
"""The maximum number of cached stream names."""


class Reader:
    """One read connection."""

    def __init__(
        self,
        path: Path,
        *,
        read_only: bool,
        keys: Keys | None = None,
        held: bool = False,
        connection: files.FileConnection | None = None,
    ) -> None:
        """With `held`, callers must hold `in_sqlite`. A given `connection` is used as it is."""
        # checked before opening, because another process may open the file meanwhile
        self.is_immutable = read_only and files.is_unwritten(path)
        """Whether SQLite treats the file as immutable. Then this connection never sees a change."""
        self.read_only = read_only
        self.connection = connection or files.open_reader(path, read_only=read_only, keys=keys)
        if held:
            self.connection.use_caller_lock(adapting=True)
        self.execute = self.connection.cursor().execute
        self._texts = texts()
        self.sizes = LARGE
        self.inode: tuple[int, int] | None = None
        """Device and inode of the file, if the file can be replaced."""
        is_opened_as_requested = read_only or not self.connection.readonly("main")
        self.is_reusable = not self.is_immutable and is_opened_as_requested
        """Whether the connection may be kept open.

        A connection to an unwritable file makes the WAL index read-only for all connections of
        this process, including the writer, until that connection is closed."""

    def may_be_torn(self, path: Path) -> bool:
        """Whether a read may be inconsistent, because another process began to write."""
        return self.is_immutable and not files.is_unwritten(path)

    def run_nowait[T](self, question: Callable[[Reader], T], value_bytes: int) -> T:
        """Run a query without blocking. Fails on a lock, or on a value above `value_bytes`."""
        previous_limit = self.connection.set_nonblocking(value_bytes)
        try:
            return question(self)
        finally:
            self.connection.set_blocking(previous_limit)

    def all(self, name: str, *args: SqlValue) -> list[Row]:
        """Run a named statement, and return all rows."""
        return self.execute(self._texts[name], args).fetchall()

    def scan(self, name: str, *args: SqlValue) -> closing[Generator[Row]]:
        """Iterate over the rows of a named statement, in a `with` block that may exit early."""

        def rows() -> Generator[Row]:
            with closing(self.connection.cursor()) as cursor:
                yield from cursor.execute(self._texts[name], args)

        return closing(rows())

    def close(self) -> None:
        """Close the connection."""
        self.connection.close()

    def find(self, name: str, keys: Sequence[SqlValue]) -> list[Row]:
        """Run a named statement that ends in `IN (?)` for any number of keys."""
        result: list[Row] = []
        for start in range(0, len(keys), ROWS):
            chunk = keys[start : start + ROWS]
            result += self.execute(repeat_rows(name, len(chunk)), chunk).fetchall()
        return result

    def query_erased(self, name: str, stream: str) -> list[Row]:
        """Run a named statement for a stream whose name was erased, but whose row remains."""
        placeholder = erased_name(stream, dict(self.all("meta")))
        return [] if placeholder is None else self.all(name, placeholder)

    def stream_name(self, id_: int) -> str:
        """Format a stream's name for a message, or its id if the name is unreadable."""
        try:
            return repr(self.find("stream_names", [id_])[0][1])
        except (*FAILURES, IndexError):
            return str(id_)

    @contextmanager
    def transaction(self) -> Generator[None]:
        """Open a read transaction. Keep it short, because it prevents a reset of the WAL."""
        self.execute("BEGIN").fetchall()
        try:
            yield
        finally:
            with suppress(ClosedError):  # an exception from a signal handler may have closed it
                if self.connection.in_transaction:
                    self.execute("ROLLBACK").fetchall()


class NameCache:
    """Names of streams and types by id. An id is never reused for another name."""

    def __init__(self) -> None:
        self.streams: dict[int, str] = {}
        self.types: dict[int, str] = {}
        self.type_counts: dict[int, tuple[int, int, int]] = {}
        """By type id: the store's scavenged events, a position, and the count up to there."""

    @property
    def count(self) -> int:
        """The number of cached names."""
        return len(self.streams) + len(self.types)

    def load(self, reader: Reader, stream_ids: set[int], type_ids: set[int]) -> None:
        """Cache only the requested stream and type names, because a store may have very many.

        The placeholder of an erased name is not cached, because an append restores the name.
        """
        if len(self.streams) > NAMES_MAX:
            self.streams = {}
        missing = [id_ for id_ in stream_ids if id_ not in self.streams]
        self.streams.update(_drop_erased(reader.find("stream_names", missing)))
        missing = [id_ for id_ in type_ids if id_ not in self.types]
        self.types.update(_drop_erased(reader.find("types_at", missing)))


def _drop_erased(name_rows: list[Row]) -> dict[int, str]:
    return {id_: name for id_, name in name_rows if not name.startswith(MARK)}


@contextmanager
def open_file(path: Path, keys: Keys | None = None) -> Generator[Reader]:
    """Read a store's file without a runtime. Raises PyesdbError."""
    with closing(Reader(path, read_only=False, keys=keys)) as reader, map_errors(path):
        yield reader
