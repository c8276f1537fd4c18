"""Creates events from the columns of a page. No Python code runs for each event."""

from collections.abc import Iterable
from functools import lru_cache
from itertools import repeat
from struct import Struct
from struct import error as StructError  # noqa: N812

import msgspec

from pyesdb.model.calls.queries import Columns
from pyesdb.model.errors import RequestError
from pyesdb.model.events import Origin, RecordedEvent

_list = msgspec.json.Decoder(list[int]).decode
_times = msgspec.json.Decoder(dict[int, int]).decode
_texts = msgspec.json.Decoder(dict[int, str]).decode


def events_of(columns: Columns, origin: Origin) -> list[RecordedEvent]:
    """Return the events of a page. Raises RequestError if its columns do not match."""
    try:
        return _build_events(columns, origin)
    except KeyError as error:
        raise RequestError(f"Malformed page: no stream or type has the number {error}") from None
    except (msgspec.MsgspecError, StructError, ValueError) as error:
        raise RequestError(f"Malformed page: {error}") from None


def _build_events(columns: Columns, origin: Origin) -> list[RecordedEvent]:
    positions = _list(b"[%b]" % columns.positions)
    count = len(positions)
    times, content_types = _times(columns.times), _texts(columns.content_types)
    events = map(
        RecordedEvent,
        repeat(origin),
        map(columns.stream_names.__getitem__, _parse_numbers(columns.streams, count)),
        _parse_numbers(columns.versions, count),
        positions,
        map(columns.type_names.__getitem__, _parse_numbers(columns.types, count)),
        _split_column(columns.data, columns.data_sizes, count),
        map(content_types.get, positions) if content_types else repeat(None),
        _ids_layout(count).unpack(columns.ids),
        _parse_numbers(columns.created, count),
        map(times.get, positions) if times else repeat(None),
        _split_column(columns.metadata, columns.metadata_sizes, count),
        _split_column(columns.tags, columns.tags_sizes, count),
    )
    return list(events)


@lru_cache(maxsize=4)
def _ids_layout(count: int) -> Struct:
    return Struct("16s" * count)


def _parse_numbers(column: bytes, count: int) -> list[int]:
    numbers = _list(b"[%b]" % column)
    if len(numbers) != count:
        raise ValueError(f"a column has {len(numbers)} values for {count} events")
    return numbers


def _split_column(joined: bytes, sizes: bytes, count: int) -> Iterable[bytes]:
    """Split a column into values of the given sizes, such as b"12,0,7"."""
    if not joined and sizes == (b"0," * count)[:-1]:
        return repeat(b"")
    if sizes.translate(None, b"0123456789") != b"," * (count - 1):
        raise ValueError(f"a column does not have the sizes of {count} events")
    return Struct(sizes.replace(b",", b"s") + b"s").unpack(joined)
