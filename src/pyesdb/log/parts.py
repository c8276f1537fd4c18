"""The messages of a shared stream, and a node's index of them.

A message has *parts*. Each part is one batch for one period of one store.

Invariant: the nth part of a period, counted from message 1, is the period's entry `after` + n. It
has the time of its message.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

CACHED_BYTES = 4 << 20
"""The memory for the newest messages of a stream. Messages that are read again get as much."""
_OBJECT_BYTES = 100
"""About what Python needs for a cached message or part, besides its content."""
_PLACE_BITS = 24
_PLACE_MASK = (1 << _PLACE_BITS) - 1

PeriodKey = tuple[int, int]
"""The incarnation of a store, and the entry after which its period begins."""
Part = tuple[PeriodKey, bytes]

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[Part]]).decode


def encode_message(mark: int, parts: Sequence[Part]) -> bytes:
    """Encode a message. Its sender recognizes it by the random `mark`."""
    return _encode((mark, parts))


class Location(NamedTuple):
    """Where an entry is."""

    message: int
    place: int
    """The position among the parts of the message, from 0."""


class _Cache:
    """The batches of the messages that were added last, by message number."""

    def __init__(self) -> None:
        self.batches = OrderedDict[int, list[bytes]]()
        self._bytes = 0

    def add(self, number: int, parts: Sequence[Part]) -> None:
        if number not in self.batches:
            self.batches[number] = batches = [batch for _, batch in parts]
            self._bytes += _size(batches)
        while self._bytes > CACHED_BYTES and len(self.batches) > 1:
            self._bytes -= _size(self.batches.popitem(last=False)[1])


def _size(batches: list[bytes]) -> int:
    return sum(map(len, batches)) + _OBJECT_BYTES * (1 + len(batches))


class PartIndex:
    """Locates the entries of all periods in a stream, with 8 bytes for each part and message.

    One thread adds messages, and any thread may read.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self._times = array("q")
        self._locations: dict[PeriodKey, array[int]] = {}
        self._newest, self._reread = _Cache(), _Cache()

    @property
    def messages(self) -> int:
        """The number of the last message."""
        return len(self._times)

    def add(self, time: int, body: bytes) -> tuple[int, list[Part]]:
        """Index the next message, and return its mark and parts. Raises msgspec.DecodeError."""
        mark, parts = _decode(body)
        self._times.append(time)
        self.bytes += len(body)
        self._newest.add(self.messages, parts)
        for location, (period, _) in enumerate(parts, self.messages << _PLACE_BITS):
            if period not in self._locations:
                self._locations[period] = array("Q")
            self._locations[period].append(location)
        return mark, parts

    def restore(self, number: int, time: int, body: bytes) -> None:
        """Cache a message that was read again, unless another one was indexed under its number."""
        if number <= self.messages and time == self.time_of(number):
            self._reread.add(number, _decode(body)[1])

    def last_entry(self, period: PeriodKey) -> int:
        """The number of a period's last part. Parts after its `Close` count, too."""
        return period[1] + len(self._locations.get(period, ()))

    def locate(self, period: PeriodKey, entry: int) -> Location:
        """Find an entry that the index has."""
        location = self._locations[period][entry - period[1] - 1]
        return Location(location >> _PLACE_BITS, location & _PLACE_MASK)

    def time_of(self, message: int) -> int:
        """The time of a message that the index has (us)."""
        return self._times[message - 1]

    def batch_at(self, location: Location) -> bytes | None:
        """Return an encoded batch; None if its message must be read again."""
        message, place = location
        batches = self._newest.batches.get(message) or self._reread.batches.get(message)
        return batches[place] if batches else None
