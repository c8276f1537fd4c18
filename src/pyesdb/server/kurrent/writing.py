"""Decodes the events of an append, and stores them once even if the client repeats the append."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING, TypeVar
from uuid import UUID, uuid4

from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model.appends import Append
from pyesdb.model.refusals import over_limit
from pyesdb.model.results import AppendManyResult, AppendResult
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.server.calls.shares import SMALL_BYTES
from pyesdb.server.kurrent.status import Code, Failure, denied
from pyesdb.server.web.steps import in_steps

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from pyesdb.api.aio.store import AsyncStore
    from pyesdb.server.kurrent import messages as m
    from pyesdb.server.kurrent.request import Request

T = TypeVar("T")
MESSAGE_BYTES_MAX = 17 << 20
"""What the clients send at most. A larger append than a store takes gets a typed error."""
STATE_CODES: dict[ExpectedVersion, int] = {
    StreamState.NO_STREAM: -1,
    StreamState.ANY: -2,
    StreamState.EXISTS: -4,
}
"""The numbers for states where the protocol has a revision."""
STATES = {code: state for state, code in STATE_CODES.items()}
_UNCOUNTED = StreamState.ANY, StreamState.EXISTS
"""The expected states that do not determine the revisions of the new events."""
_EVENT_OVERHEAD_BYTES = 100
"""How much larger than in the store an event may be in its message."""

Stored = tuple[int | None, int | None]
"""The revision and the position of a stream's last event, if it has one."""


def code_of(state: ExpectedVersion) -> int:
    """Return a revision, or the negative code of a state."""
    return state if isinstance(state, int) else STATE_CODES[state]


def expected_of(target: m.Target) -> ExpectedVersion:
    """Return the state that a client expects."""
    if target.HasField("revision"):  # some clients send the code of a state, as an unsigned number
        return STATES.get(target.revision - 2**64, min(target.revision, limits.POSITION_MAX - 1))
    if target.HasField("no_stream"):
        return StreamState.NO_STREAM
    return StreamState.EXISTS if target.HasField("exists") else StreamState.ANY


def check_writable(stream: str) -> None:
    """Refuse the name of a system stream."""
    if stream.startswith("$"):
        raise denied("streams whose names begin with $ cannot be written.")


def check_parseable(event: bytes) -> None:
    """Refuse an event that is too large before it is parsed, which can multiply its size."""
    if len(event) > limits.EVENT_BYTES_MAX + limits.EVENT_BYTES_MAX // 16:
        raise over_limit("max_event_bytes", limits.EVENT_BYTES_MAX, len(event))


def uuid_of(given: m.Uuid) -> UUID:
    """Return an id that a client sent in either form."""
    if given.HasField("halves"):
        return UUID(int=(given.halves.high % 2**64) << 64 | given.halves.low % 2**64)
    return parse_uuid(given.text)


def parse_uuid(text: str) -> UUID:
    """Return an id that a client sent as text."""
    try:
        return UUID(text)
    except ValueError:
        raise Failure(Code.INVALID_ARGUMENT, f"The id {text!r:.60} is not a UUID.") from None


class Proposed:
    """The encoded events of one append. They count in the token's share until `release`."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._encoded: list[bytes] = []
        self._size = 0

    def add(self, encoded: Sequence[bytes]) -> None:
        """Add events. Raises LimitExceeded or RateLimited."""
        count = len(self._encoded) + len(encoded)
        if count > limits.APPEND_EVENTS_MAX:
            raise over_limit("max_append_events", limits.APPEND_EVENTS_MAX, count)
        events = list(encoded)
        size = sum(map(len, events))
        if self._size + size > limits.APPEND_BYTES_MAX + count * _EVENT_OVERHEAD_BYTES:
            raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, self._size + size)
        self._request.call.hold(size)
        self._encoded += events
        self._size += size

    @property
    def may_be_large(self) -> bool:
        """Whether the append may exceed a small call. Metadata can grow when it is stored."""
        return 2 * self._size > SMALL_BYTES

    async def decode(self, decode: Callable[[bytes], T]) -> list[T]:
        """Decode the events, on a thread if they are many."""

        def decode_all() -> list[T]:
            return [decode(encoded) for encoded in in_steps(self._encoded)]

        return await self._request.handle.work(decode_all, self._size, len(self._encoded))

    def release(self) -> None:
        """Drop the events."""
        self._request.call.release(self._size)
        self._encoded, self._size = [], 0


async def store_once(request: Request, parts: Sequence[Append]) -> list[Stored]:
    """Store an append atomically, and return a result for each part.

    KurrentDB recognizes a repeated append by the ids of its events alone. A store also compares
    their content, which differs if the client adds a new trace id to each attempt. So the ids are
    compared here after a conflict, or else they become the command id.
    """
    written = [part for part in parts if part.events]
    if any(part.expected in _UNCOUNTED or not request.may_read for part in written):
        return await _store_with_command_id(request.store, parts, written)
    try:
        return _results(await _append(request.store, parts, None))
    except e.WrongExpectedVersion:
        if written and (found := await _find_stored(request, parts)):
            return found
        raise


async def _store_with_command_id(
    store: AsyncStore, parts: Sequence[Append], written: Sequence[Append]
) -> list[Stored]:
    """Store an append whose repetition a read cannot find. `written` begins `parts`.

    A store also records a refusal, for the command id and the content, and it may be out of date.
    So a refused append is sent again with the same id, and with a random check that always holds.
    """
    command_id = _command_id(written)
    try:
        try:
            result = await _append(store, parts, command_id)
        except (e.WrongExpectedVersion, e.StreamDeleted, e.LimitExceeded):
            check = Append(str(uuid4()), [], expected=StreamState.ANY)
            result = await _append(store, [*parts, check], command_id)
    except e.CommandMismatch:
        result = await store.outcome(command_id)
        if result is None or result == "not applied":  # this node's replica may lag
            text = "The append may have been stored: repeat it with the same event ids."
            raise Failure(Code.ABORTED, text) from None
    checks: list[Stored] = [(None, None)] * (len(parts) - len(written))
    return _results(result)[: len(written)] + checks


def _command_id(parts: Sequence[Append]) -> UUID:
    """Derive an id from the streams, their expected revisions, and the event ids.

    It begins with a zero byte. A store skips its look-up for an id above all recorded ones, so a
    random high id would slow down the appends of all other clients.
    """
    digest = blake2b(digest_size=15)
    for part in parts:
        revision = None if part.expected in _UNCOUNTED else code_of(part.expected)
        digest.update(f"{len(part.events)}@{revision}@{part.stream}\0".encode())
        digest.update(b"".join([event._record[1] for event in part.events]))
    return UUID(bytes=b"\0" + digest.digest())


async def _append(
    store: AsyncStore, parts: Sequence[Append], command_id: UUID | None
) -> AppendResult | AppendManyResult:
    if len(parts) > 1:
        return await store.append_many(parts, command_id=command_id)
    [part] = parts  # a store has a faster path for this call
    return await store.append(
        part.stream, part.events, expected=part.expected, command_id=command_id
    )


def _results(result: AppendResult | AppendManyResult) -> list[Stored]:
    parts = (result,) if isinstance(result, AppendResult) else result.results
    return [(part.version, part.position) for part in parts]


async def _find_stored(request: Request, parts: Sequence[Append]) -> list[Stored] | None:
    """Return the results if each stream has these event ids after its expected revision."""
    results: list[Stored] = []
    following: dict[str | None, int] = {}
    for part in parts:
        if not part.events:
            results.append((None, None))
            continue
        first = following.get(part.stream, code_of(part.expected) + 1)
        if not 0 <= first < limits.POSITION_MAX:
            return None
        stored = await request.store.read(
            str(part.stream), from_version=first, limit=len(part.events), missing_ok=True
        ).to_list()
        if [event.id for event in stored] != [event.id for event in part.events]:
            return None
        if stored[0].version != first and part.expected is not StreamState.NO_STREAM:
            return None
        following[part.stream] = stored[-1].version + 1
        results.append((stored[-1].version, stored[-1].position))
    return results
