"""The messages of a shared stream, and a node's index of them.

A message has *parts*. Each part is one batch for one period of one store. A message also names
the *prefix* of the stream that its sender had indexed.

Invariant: the nth part of a period, counted from message 1, is the period's entry `after` + n. The
entry's timestamp is the message's timestamp.
"""

from array import array
from collections import OrderedDict
from collections.abc import Sequence
from functools import reduce
from typing import NamedTuple
from zlib import crc32

import msgspec

CACHED_BYTES = 4 << 20
"""The size of each of a stream's two caches: for the newest messages, and for reread messages."""
_OBJECT_BYTES = 100
"""Python's approximate memory overhead for each cached message or part."""
_PLACE_BITS = 24
_PLACE_MASK = (1 << _PLACE_BITS) - 1

PeriodKey = tuple[int, int]
"""The incarnation of a store, and the entry after which its period begins."""
Part = tuple[PeriodKey, bytes]


class Prefix(NamedTuple):
    """Identifies the first n messages of a stream by their timestamps."""

    messages: int
    time: int
    """The timestamp of the prefix's last message (us)."""
    checksum: int
    """A checksum over the timestamps of the prefix's messages."""


_EMPTY = Prefix(0, 0, 0)
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, list[Part], Prefix]).decode
_decode_without_parts = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw, Prefix]).decode


def encode_message(mark: int, parts: Sequence[Part], prefix: Prefix = _EMPTY) -> bytes:
    """Encode a message. The random `mark` lets the sender recognize its own message."""
    return _encode((mark, parts, prefix))


def decode_prefix(body: bytes) -> Prefix:
    """Return the prefix that a message's sender had indexed; an empty one for malformed input."""
    try:
        return _decode_without_parts(body)[2]
    except msgspec.DecodeError:
        return _EMPTY


def _extend_checksum(checksum: int, time: int) -> int:
    return crc32(time.to_bytes(8, signed=True), checksum)


class Location(NamedTuple):
    """The location of an entry in a shared stream."""

    message: int
    place: int
    """The position among the parts of the message, from 0."""


class _BatchCache:
    """Caches the batches of the most recently added messages, by message number."""

    def __init__(self) -> None:
        self.batches = OrderedDict[int, list[bytes]]()
        self._bytes = 0

    def add(self, number: int, parts: Sequence[Part]) -> None:
        if number not in self.batches:
            self.batches[number] = batches = [batch for _, batch in parts]
            self._bytes += _estimate_memory(batches)
        while self._bytes > CACHED_BYTES and len(self.batches) > 1:
            self._bytes -= _estimate_memory(self.batches.popitem(last=False)[1])


def _estimate_memory(batches: list[bytes]) -> int:
    return sum(map(len, batches)) + _OBJECT_BYTES * (1 + len(batches))


class PartIndex:
    """Locates the entries of all periods in a stream, using 8 bytes per part and 12 per message.

    One thread adds messages, and any thread may read.
    """

    def __init__(self) -> None:
        self.bytes = 0
        self._times = array("q")
        self._checksums = array("I", [_EMPTY.checksum])
        """The checksum of each prefix, indexed by its length."""
        self._locations: dict[PeriodKey, array[int]] = {}
        self._newest_cache, self._reread_cache = _BatchCache(), _BatchCache()

    @property
    def messages(self) -> int:
        """The number of the last message."""
        return len(self._times)

    def add(self, time: int, body: bytes) -> tuple[int, list[Part]]:
        """Index the next message, and return its mark and parts. Raises msgspec.DecodeError."""
        mark, parts, _ = _decode(body)
        self._checksums.append(_extend_checksum(self._checksums[-1], time))
        self._times.append(time)
        self.bytes += len(body)
        self._newest_cache.add(self.messages, parts)
        for location, (period, _) in enumerate(parts, self.messages << _PLACE_BITS):
            if period not in self._locations:
                self._locations[period] = array("Q")
            self._locations[period].append(location)
        return mark, parts

    def prefix(self) -> Prefix:
        """Return the prefix that covers all indexed messages."""
        last = self.messages
        return Prefix(last, self.time_of(last), self._checksums[last]) if last else _EMPTY

    def contradicts(self, prefix: Prefix) -> bool:
        """True if another node has indexed the same last message, but different earlier ones.

        A different last message proves nothing, because that node may have missed an election.
        """
        last = prefix.messages
        has_last = 0 < last <= self.messages and self.time_of(last) == prefix.time
        return has_last and self._checksums[last] != prefix.checksum

    def matches_prefix(self, prefix: Prefix, times: Sequence[int]) -> bool:
        """True if `prefix` covers indexed messages, followed by messages with these `times`."""
        indexed_count = prefix.messages - len(times)
        if not times or not 0 <= indexed_count <= self.messages:
            return False
        return reduce(_extend_checksum, times, self._checksums[indexed_count]) == prefix.checksum

    def restore(self, number: int, time: int, body: bytes) -> None:
        """Cache a message that was read again, unless a different message has its number."""
        if number <= self.messages and time == self.time_of(number):
            self._reread_cache.add(number, _decode(body)[1])

    def last_entry(self, period: PeriodKey) -> int:
        """Return the number of a period's last part. Parts after its `Close` count, too."""
        return period[1] + len(self._locations.get(period, ()))

    def locate(self, period: PeriodKey, entry: int) -> Location:
        """Return the location of an indexed entry."""
        location = self._locations[period][entry - period[1] - 1]
        return Location(location >> _PLACE_BITS, location & _PLACE_MASK)

    def time_of(self, message: int) -> int:
        """Return the timestamp of an indexed message (us)."""
        return self._times[message - 1]

    def get_batch(self, location: Location) -> bytes | None:
        """Return an encoded batch; None if its message must be read again."""
        message, place = location
        batches = self._newest_cache.batches.get(message) or self._reread_cache.batches.get(message)
        return batches[place] if batches else None
