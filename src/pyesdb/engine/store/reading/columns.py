"""Builds the pages of a long read in columnar form, for a client in another process.

SQLite joins the values of each column without holding the GIL, so the server creates no rows or
events. If a page cannot be joined, `read` fetches it again as rows, and reports any error.
"""

from functools import cache

import msgspec

from pyesdb.engine.sqlite.errors import FAILURES
from pyesdb.engine.sqlite.statements import Row, statement
from pyesdb.engine.store.reader import NameCache, Reader
from pyesdb.model.calls import queries as q
from pyesdb.model.events import ANSWER_BYTES
from pyesdb.model.sql import SqlValue

_decode_numbers = msgspec.json.Decoder(list[int]).decode
_decode_ids = msgspec.json.Decoder(set[int]).decode


class NoColumnsError(Exception):
    """The page cannot be built in columnar form, so the caller must read it as rows."""


@cache
def _join_statement(name: str) -> str:
    return f"WITH page AS ({statement(name)}\n)\n{statement('join_page')}"


class JoinedPage:
    """Like `read.Page`, with the rows joined into columns. Raises NoColumnsError."""

    is_cut = False

    def __init__(self, reader: Reader, name: str, *args: SqlValue) -> None:
        text = _join_statement(name)
        row: Row
        try:
            (row,) = reader.run_nowait(
                lambda _: reader.execute(text, args).fetchall(), ANSWER_BYTES
            )
        except FAILURES:  # usually because the events are too large
            raise NoColumnsError from None
        self._values: list[bytes] = [value or b"" for value in row[:-1]]
        self.size = sum(map(len, self._values))
        self._positions = _decode_numbers(b"[%b]" % self._values[0])
        self.count = len(self._positions)
        self.last = tuple(int(value.rpartition(b",")[2] or 0) for value in self._values[:3])

    def columns(self, reader: Reader, names: NameCache, *, backwards: bool) -> q.Columns:
        """Return the columns with their stream and type names. Raises NoColumnsError."""
        if self._positions != sorted(self._positions, reverse=backwards):
            raise NoColumnsError  # SQLite does not promise the order in which it joins rows
        stream_ids, type_ids = (
            _decode_ids(b"[%b]" % self._values[1]),
            _decode_ids(b"[%b]" % self._values[3]),
        )
        names.load(reader, stream_ids, type_ids)
        try:
            streams, types = (
                _select_names(names.streams, stream_ids),
                _select_names(names.types, type_ids),
            )
        except KeyError:  # a scavenge has removed events and their names meanwhile
            raise NoColumnsError from None
        characters = sum(map(len, streams.values())) + sum(map(len, types.values()))
        # a character takes at most 4 bytes in UTF-8, and each name also has an id and a length
        if self.size + 4 * characters + 12 * (len(streams) + len(types)) > ANSWER_BYTES:
            raise NoColumnsError
        return q.Columns(streams, types, *self._values)


def join_at(reader: Reader, positions: list[int]) -> tuple[JoinedPage, int]:
    """Like `read.fetch_at`, with the events joined into columns."""
    positions_json = msgspec.json.encode(positions).decode()
    return JoinedPage(reader, "events_listed", positions_json), len(positions)


def _select_names(names: dict[int, str], ids: set[int]) -> dict[int, str]:
    return {id_: names[id_] for id_ in ids}
