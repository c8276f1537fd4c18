"""`Events` and `Loaded`: the results of synchronous reads."""

from collections.abc import Iterator
from itertools import chain
from types import TracebackType
from typing import NoReturn, Self

from pyesdb.api.backend import Read, ReadPosition
from pyesdb.model.events import RecordedEvent
from pyesdb.model.results import Snapshot
from pyesdb.model.states import StreamVersion


def _iter_events(read: Read, page: list[RecordedEvent], owner: object) -> Iterator[RecordedEvent]:
    """Iterate over all pages. `owner` keeps the database open while pages remain."""
    is_complete = False

    def pages(page: list[RecordedEvent], _owner: object) -> Iterator[list[RecordedEvent]]:
        nonlocal is_complete
        while page:
            yield page
            page = read.next_page()
        is_complete = True

    def check_complete() -> None:
        # A generator also ends after an exception, which must not look like the end of the read.
        if not is_complete:
            raise RuntimeError("This read has failed before its last event. Start a new read.")

    return chain(chain.from_iterable(pages(page, owner)), iter(check_complete, None))


def describe_read(read: ReadPosition) -> str:
    """Describe a read for its `repr`, without consuming an event."""
    if isinstance(read.version, int):
        return f"of a stream at version {read.version}"
    return f"up to position {read.head}"


class Events(Iterator[RecordedEvent]):
    """The events of a read, fetched page by page. The read's end is fixed when it starts.

    The iterator holds neither a connection nor a lock between pages. It is also a context manager.
    """

    def __init__(self, read: Read, owner: object) -> None:
        """`owner` is the `Database`. This reference keeps the database open until the last page."""
        self._read = read
        page = read.open()
        self._events = iter(page) if read.is_done else _iter_events(read, page, owner)

    def __bool__(self) -> NoReturn:
        raise TypeError("A read has no truth value. Test `read.first() is None` instead.")

    def __repr__(self) -> str:
        return f"<Events {describe_read(self._read)}: iterate, or call to_list()>"

    @property
    def version(self) -> StreamVersion:
        """For a read of one stream: the stream's last version when the read started."""
        return self._read.version

    @property
    def head(self) -> int:
        """The store's last position when the read started. Pass it as a condition's `after=`.

        If `limit` ended the read, this is the last returned position. With `as_of`, `before` or
        `to_version`, it is the end of the range read, so that a condition checks all later events.
        """
        return self._read.head

    def to_list(self) -> list[RecordedEvent]:
        """Return the remaining events as a list."""
        return list(self._events)

    def first(self) -> RecordedEvent | None:
        """Return the next event, or None, and end the read."""
        event = next(self._events, None)
        self.close()
        return event

    def close(self) -> None:
        """End the read."""
        self._events = iter(())

    def __iter__(self) -> Iterator[RecordedEvent]:  # noqa: PYI034 (the pages' own iterator is twice as fast)
        return self._events

    def __next__(self) -> RecordedEvent:
        return next(self._events)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, t: type[BaseException] | None, e: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.close()


class Loaded:
    """A snapshot (or None), the events after it, and the stream's version for `expected=`."""

    def __init__(self, snapshot: Snapshot | None, events: Events) -> None:
        self.snapshot: Snapshot | None = snapshot
        """The newest usable snapshot, if there is one."""
        self.events: Events = events
        """The events after the snapshot."""
        self.version: StreamVersion = events.version
        """The stream's last version. Pass it as `expected=`."""
