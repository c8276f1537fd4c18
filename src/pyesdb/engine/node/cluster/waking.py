"""Wakes a sleeping store by recording its next period, in a dedicated or a shared stream.

No method blocks. `on_done(None)` means only that the catalog has answered. If the store is still
asleep, its log retries.
"""

import threading
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from pyesdb.engine.log import sharing
from pyesdb.engine.log.periods import LogRecord, OnDone, Period
from pyesdb.engine.node.cluster.log_records import LogRecords, OnWritten
from pyesdb.engine.node.cluster.replication import NewStream, Replication
from pyesdb.model.errors import PyesdbError


class StreamOffer:
    """Creates one NATS stream at a time, and asks the catalog to record it.

    After an error, the same stream is offered again. A node whose catalog keeps failing would
    otherwise leak several streams per second.
    """

    def __init__(self, records: LogRecords, replication: Replication, *, is_shared: bool) -> None:
        self._records = records
        self._replication = replication
        self._is_shared = is_shared
        self._uncertain_offer: tuple[int, NewStream] | None = None
        """A stream that the catalog may have recorded, and the place for which it was offered."""

    def make(
        self,
        place: int,
        replicas: int,
        write: Callable[[NewStream, OnWritten], None],
        on_done: OnDone,
        *,
        needs_all: bool,
    ) -> None:
        """Offer a stream for a `place`: the entry before a period, or a version of the list."""

        def on_created(stream: NewStream | PyesdbError) -> None:
            if isinstance(stream, PyesdbError):
                on_done(stream)
            else:
                write(stream, partial(on_written, stream))

        def on_written(stream: NewStream, answer: bool | PyesdbError) -> None:  # noqa: FBT001
            if isinstance(answer, PyesdbError):
                self._uncertain_offer = place, stream
            elif not answer and self._uncertain_offer != (place, stream):
                self._replication.discard_stream(stream.key)
            on_done(None if isinstance(answer, bool) else answer)

        offered_for, previous = self._uncertain_offer or (None, None)
        if previous is None or offered_for != place or self._records.now() >= previous.until:
            previous = None
        self._replication.new_stream(
            replicas, previous, on_created, is_shared=self._is_shared, needs_all=needs_all
        )


class OwnStreamWaker:
    """Starts each period of one store in a new dedicated stream."""

    def __init__(self, records: LogRecords, replication: Replication) -> None:
        self._records = records
        self._replication = replication
        self._offer = StreamOffer(records, replication, is_shared=False)

    def wake(
        self,
        incarnation: int,
        record: LogRecord,
        after: int,
        chain: bytes,
        on_done: OnDone,
        *,
        needs_all: bool = False,
    ) -> None:
        """Add a period to `record`. `chain` is this replica's chain after the entry `after`.

        With `needs_all`, the call fails unless all replicas hold the new stream.
        """

        def write(record: LogRecord, stream: NewStream, on_written: OnWritten) -> None:
            def on_answer(answer: bool | PyesdbError) -> None:  # noqa: FBT001
                newer = self._records.of(incarnation)
                still_sleeps = newer.ends_with(after, after) and not newer.contradicts(after, chain)
                if answer is False and newer.version > record.version and still_sleeps:
                    write(newer, stream, on_written)  # only an end or a deletion was recorded
                else:
                    on_written(answer)

            updated = _add_period(record, stream.key, after, chain)
            self._records.write(incarnation, updated, on_answer, stream.until)

        replicas = self._replication.log_replicas(incarnation)
        self._offer.make(after, replicas, partial(write, record), on_done, needs_all=needs_all)


class SharedStreamWaker:
    """Starts the periods of a node's stores in shared streams, and adds streams as needed."""

    def __init__(self, records: LogRecords, replication: Replication) -> None:
        self._records = records
        self._replication = replication
        self._mutex = threading.Lock()
        self._offers: dict[int, StreamOffer] = {}
        self._offering: set[int] = set()
        """The numbers of replicas for which an offer is running."""
        self._callbacks: dict[int, list[OnDone]] = {}
        """The callbacks of the stores that wait for a new stream, by number of replicas."""
        records.listeners.append(lambda _: self._resume_if_listed())

    def wake(
        self,
        incarnation: int,
        record: LogRecord,
        after: int,
        chain: bytes,
        on_done: OnDone,
        *,
        is_borrowed: bool = False,
    ) -> None:
        """See `OwnStreamWaker.wake` and `LogRecord.is_borrowed`."""
        records, replicas = self._records, self._replication.log_replicas(incarnation)
        listed = records.listed
        if keys := self.list_with_room(listed, replicas):
            records.write(
                incarnation,
                replace(_add_period(record, keys[0], after, chain), is_borrowed=is_borrowed),
                lambda answer: on_done(None if isinstance(answer, bool) else answer),
                listed=listed,
            )
        else:
            self.add_stream(listed, replicas, on_done, needs_all=False)
            self._resume_if_listed()  # the list may have changed meanwhile

    def list_with_room(self, listed: sharing.SharedList, replicas: int) -> list[str]:
        """Return the streams that a store with this number of replicas can join, oldest first."""
        keys = [key for key in listed.streams if sharing.parse_replicas(key) == replicas]
        return list(filter(self._records.has_room, keys))

    def add_stream(
        self, listed: sharing.SharedList, replicas: int, on_done: OnDone, *, needs_all: bool
    ) -> None:
        """Create and list a stream, unless this node is already doing that."""

        def write(stream: NewStream, on_written: OnWritten) -> None:
            extended_list = listed.with_stream(stream.key, self._records.machine)
            self._records.write_list(extended_list, on_written, stream.until)

        with self._mutex:
            self._callbacks.setdefault(replicas, []).append(on_done)
            if replicas in self._offering:
                return
            self._offering.add(replicas)
        offer = StreamOffer(self._records, self._replication, is_shared=True)
        offer = self._offers.setdefault(replicas, offer)
        offer.make(
            listed.version,
            replicas,
            write,
            partial(self._on_offered, replicas),
            needs_all=needs_all,
        )

    def _on_offered(self, replicas: int, error: PyesdbError | None) -> None:
        with self._mutex:
            self._offering.remove(replicas)
        self._resume(replicas, error)

    def _resume_if_listed(self) -> None:
        """Use a stream that another node has added, because this node's request may be stuck."""
        for replicas in self._callbacks.copy():
            if self.list_with_room(self._records.listed, replicas):
                self._resume(replicas, None)

    def _resume(self, replicas: int, error: PyesdbError | None) -> None:
        with self._mutex:
            callbacks = self._callbacks.pop(replicas, [])
        for on_done in callbacks:
            on_done(error)


def _add_period(record: LogRecord, key: str, after: int, chain: bytes) -> LogRecord:
    period = Period(key, after, record.chain or chain)
    return LogRecord(record.version, (*record.periods, period), None)
