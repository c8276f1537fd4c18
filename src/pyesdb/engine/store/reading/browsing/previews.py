"""Searches for events within a time limit, and reads previews of them."""

from collections.abc import Callable, Generator
from contextlib import closing, suppress
from unicodedata import normalize
from uuid import UUID

import msgspec

from pyesdb.engine.machine.state import ACTIVE
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.browsing.bounds import Deadline, check_limit
from pyesdb.engine.store.reading.plan import SelectorPlan
from pyesdb.engine.store.reading.progress import head
from pyesdb.engine.store.reading.read import check_end, missing_stream_error, position_at
from pyesdb.model.calls import browsing as b
from pyesdb.model.checks import check_int, check_optional_int
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import RequestError
from pyesdb.model.events import ANSWER_BYTES
from pyesdb.model.formats.encoding import JSON, decode_tags
from pyesdb.model.names import check_stream
from pyesdb.model.selectors import EVERYTHING, Clause, Selector, check_selector, selects

_SPAN = 10_000
"""The limit on examined rows per step, if matches may be sparse."""
_POSITIONS_MAX = 256
"""One statement returns at most this many positions."""
_PAGE_BYTES = ANSWER_BYTES // 2
_OTHER_BYTES = 1200
"""An upper bound on the size of a preview's other fields, in bytes."""
_ID_DIGITS_MIN = 8
"""Only words at least this long are matched against ids. Shorter ones would match by chance."""


def search(
    reader: Reader, selector: Selector, low: int, high: int, *, backwards: bool, system: bool
) -> Generator[tuple[int, bool]]:
    """Examine the positions between `low` and `high`, both exclusive, in short steps.

    After each step, yields the position that the search reached and whether that event is selected.
    The caller must hold a read transaction, so that the indexes of the plan stay valid.
    """
    plan = SelectorPlan(reader, selector)
    hides_system = not system and bool(reader.all("has_system_streams")[0][0])
    needs_data = any(clause.payload for clause in selector.clauses)
    while high - low > 1:
        positions, reached = plan.positions(
            reader, low, high, _POSITIONS_MAX, _SPAN, backwards=backwards
        )
        for position in positions:
            is_selected = True
            if plan.has_residual or hides_system:
                stream, type_, tags, data = reader.all("event_to_match", position, needs_data)[0]
                is_selected = not (hides_system and stream[0] == "$" and stream != "$events") and (
                    not plan.has_residual
                    or selects(selector, stream, type_, decode_tags(tags), data)
                )
            yield position, is_selected
        if len(positions) == _POSITIONS_MAX:
            reached = positions[-1]
        elif reached is None:
            reached = low + 1 if backwards else high - 1
        if not positions or reached != positions[-1]:
            yield reached, False
        low, high = (low, reached) if backwards else (reached, high)


def read_previews(
    reader: Reader, query: b.Previews, accepts: Callable[[int], bool] = lambda _: True
) -> b.PreviewPage:
    """Answer `Previews`. `accepts` is an additional filter, which gets an event's position."""
    deadline, limit, page = Deadline(), check_limit(query.limit), PreviewCollector(query.data_bytes)
    selector = Selector((EVERYTHING,)) if query.select is None else check_selector(query.select)
    low, before = check_int(query.after, "after"), check_optional_int(query.before, "before")
    with reader.transaction():
        check_end(reader, low)
        check_end(reader, before)
        last = head(reader) if query.until_time is None else position_at(reader, query.until_time)
        high = last + 1 if before is None else min(before, last + 1)
        if query.stream is not None:
            selector &= Selector((Clause(streams=(query.stream,)),))
            low, high = _narrow_to_stream(reader, query, check_stream(query.stream), low, high)
        elif query.first is not None or query.last is not None:
            raise RequestError("A range of versions needs a stream. Name the stream.")
        system = query.system or query.stream is not None
        end = low + 1 if query.backwards else high - 1
        steps = search(reader, selector, low, high, backwards=query.backwards, system=system)
        for position, is_selected in steps:
            if (
                is_selected
                and (query.hidden or reader.all("visible_event", position))
                and accepts(position)
            ):
                if len(page.events) == limit or page.is_full:
                    return b.PreviewPage(page.events, last, page.events[-1].position, False)  # noqa: FBT003
                page.add(reader, position)
            if position != end and deadline.has_passed:
                return b.PreviewPage(page.events, last, position, len(page.events) < limit)
    return b.PreviewPage(page.events, last, None, timed_out=False)


def _narrow_to_stream(
    reader: Reader, query: b.Previews, stream: str, low: int, high: int
) -> tuple[int, int]:
    """Narrow a range of positions to the visible versions that the query asks for."""
    first, last = check_optional_int(query.first, "first"), check_optional_int(query.last, "last")
    rows = reader.all("stream_at", stream) or reader.query_erased("stream_at", stream)
    if not rows or rows[0][1] != ACTIVE:
        raise missing_stream_error(stream, rows[0][1] if rows else None)
    number, _, visible, _, _, last_position, _ = rows[0]
    start = reader.all("version_behind", number, max(visible, first or 0))
    if not start:
        return 0, 0
    next_rows = [] if last is None else reader.all("version_behind", number, last + 1)
    end = next_rows[0][1] if next_rows else last_position + 1
    return max(low, start[0][1] - 1), min(high, end)


class PreviewCollector:
    """Collects previews, and tracks whether they still fit in one answer."""

    def __init__(self, data_bytes: int) -> None:
        self._data_bytes = check_int(data_bytes, "data_bytes", most=b.PREVIEW_BYTES_MAX)
        self._size = 0
        self.events: list[b.Preview] = []

    @property
    def is_full(self) -> bool:
        """Whether the answer has no room for more previews."""
        return self._size > _PAGE_BYTES

    def add(self, reader: Reader, position: int, extra_bytes: int = 0) -> b.Preview | None:
        """Add and return the preview of an event; None if there is no event at the position."""
        rows = reader.all("preview", position, self._data_bytes)
        if not rows:
            return None
        stream, version, type_, number, id_, created, time, content_type, *rest = rows[0]
        data, data_size, metadata, metadata_size, tags = rest
        data = self._read_prefix(reader, position, "data") if data is None else data
        metadata = self._read_prefix(reader, position, "metadata") if metadata is None else metadata
        self._size += len(data) + len(metadata) + len(tags) + _OTHER_BYTES + extra_bytes
        preview = b.Preview(
            position=position,
            stream=stream,
            version=version,
            type=type_,
            type_number=number,
            id=UUID(bytes=id_),
            created=to_datetime(created),
            time=to_datetime(created if time is None else time),
            content_type=content_type or JSON,
            data=data,
            data_size=data_size,
            metadata=metadata,
            metadata_size=metadata_size,
            tags=decode_tags(tags),
        )
        self.events.append(preview)
        return preview

    def _read_prefix(self, reader: Reader, position: int, column: str) -> bytes:
        """Read a value's first bytes without `substr`, which would load the whole value."""
        handle = reader.connection.blob_open("main", "event", column, position, writeable=False)
        with closing(handle) as blob:
            return blob.read(self._data_bytes) if self._data_bytes else b""


def find_positions(reader: Reader, query: b.PositionsAt) -> list[int]:
    """Answer `PositionsAt`."""
    check_int(len(query.times), "The number of times", most=b.TIMES_MAX)
    with reader.transaction():
        return [position_at(reader, time) for time in query.times]


def search_text(reader: Reader, query: b.TextSearch) -> b.PreviewPage:
    """Answer `TextSearch`."""
    check_int(len(query.words), "The number of words of a search", most=b.WORDS_MAX)
    words = [
        (word, msgspec.json.encode(word).decode()[1:-1], word.replace("-", ""))
        for word in map(_fold_case, query.words)
    ]

    def has_words(position: int) -> bool:
        stream, type_, id_, *contents = reader.all("event_texts", position)[0]
        text = _fold_case("\n".join([stream, type_, *map(_searchable_text, contents)]))
        return all(
            word in text
            or escaped in text
            or (len(digits) >= _ID_DIGITS_MIN and digits in id_.hex())
            for word, escaped, digits in words
        )

    return read_previews(reader, query.within, has_words)


def _fold_case(text: str) -> str:
    return normalize("NFC", text.casefold())


def _searchable_text(content: bytes) -> str:
    """Decode bytes as text. If JSON has optional escapes, append a copy without them."""
    if b"\\u" in content or b"\\/" in content:
        with suppress(msgspec.MsgspecError, ValueError, RecursionError):
            content += b"\n" + msgspec.json.encode(msgspec.json.decode(content))
    return content.decode(errors="replace")


def find_event_by_id(reader: Reader, query: b.PositionOfId) -> int:
    """Answer `PositionOfId`."""
    deadline = Deadline()
    with (
        reader.transaction(),
        reader.scan("ids_backwards", 1, head(reader) + 1, query.id.bytes) as rows,
    ):
        for position, is_match in rows:
            if is_match:
                return position
            if deadline.has_passed:
                break
    return 0
