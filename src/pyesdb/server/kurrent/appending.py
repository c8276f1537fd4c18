"""Appends to one stream: the methods Append and BatchAppend."""

import asyncio
from functools import partial

from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model.appends import Append
from pyesdb.model.events import NewEvent
from pyesdb.model.formats.encoding import JSON
from pyesdb.model.kurrent_events import new_event
from pyesdb.model.refusals import over_limit
from pyesdb.model.states import StreamState
from pyesdb.server.gateway.admission import Ticket
from pyesdb.server.kurrent import messages as m
from pyesdb.server.kurrent.metadata import METADATA_PREFIX, write_metadata
from pyesdb.server.kurrent.repeats import store_parts
from pyesdb.server.kurrent.request import GrpcRequest, now
from pyesdb.server.kurrent.status import Code, Failure, pack_detail, stream_deleted, to_failure
from pyesdb.server.kurrent.writing import (
    MESSAGE_BYTES_MAX,
    ProposedEvents,
    check_parseable,
    check_writable,
    decode_expected,
    decode_uuid,
)

OPEN_BATCHES_MAX = 64
"""At most this many batches per call may be partially received."""
BATCHES_IN_FLIGHT_MAX = 256
"""At most this many batches per call are stored concurrently. Further messages wait."""
_BATCH_BYTES = 4 << 10
"""The memory that is charged for a batch, in addition to its events."""
_HEAD_BYTES_MAX = 2 << 10
"""Maximum size of a batch's correlation id plus target, which both stay in memory."""


def _decode_event(encoded: bytes) -> NewEvent:
    check_parseable(encoded)
    event = m.ProposedEvent.FromString(encoded)
    type_, content_type = event.system.get("type"), event.system.get("content-type")
    if type_ is None or content_type is None:
        raise Failure(
            Code.INVALID_ARGUMENT,
            "Required Metadata Property Missing: an event needs a type and a content-type.",
            exception="missing-required-metadata-property",
            required_metadata_properties="type,content-type",
        )
    is_json = content_type == JSON
    return new_event(decode_uuid(event.id), type_, event.data, event.metadata, is_json=is_json)


async def _store_events(
    request: GrpcRequest, target: m.Target, events: list[NewEvent]
) -> m.Appended:
    """Append events, or set metadata. Raises WrongExpectedVersion at a conflict."""
    stream, expected = target.stream.name, decode_expected(target)
    try:
        if stream.startswith(METADATA_PREFIX):
            revision, position = await write_metadata(request, stream, expected, events), None
        else:
            check_writable(stream)
            parts = [Append(stream, events, expected=expected)]
            [(revision, position)] = await store_parts(request, parts)
    except e.StreamTombstoned, e.StreamDeleted:
        raise stream_deleted(stream) from None
    if position is None or not events:
        position = await request.head()
    log_position = m.Position(commit=position, prepare=position)
    if revision is None:
        return m.Appended(no_stream={}, position=log_position)
    return m.Appended(revision=revision, position=log_position)


def _describe_conflict(error: e.WrongExpectedVersion) -> dict[str, object]:
    actual = {"actual": error.actual} if isinstance(error.actual, int) else {"missing": m.Flag()}
    if isinstance(error.expected, int):
        return {**actual, "expected": error.expected}
    if error.expected is StreamState.ANY:  # only some of the events were stored before
        return {**actual, "any": m.Flag()}
    return {**actual, "exists" if error.expected is StreamState.EXISTS else "no_stream": m.Flag()}


async def append(request: GrpcRequest) -> None:
    """Answer the method Append, whose first message names the stream."""
    target, proposed = (await request.receive(m.AppendRequest)).target, ProposedEvents(request)
    while (data := await request.call.receive(MESSAGE_BYTES_MAX)) is not None:
        check_parseable(data)
        proposed.add([m.AppendRequest.FromString(data).event])
    await request.admit_write()
    events = await proposed.decode(_decode_event)
    try:
        success = await request.handle.run(lambda: _store_events(request, target, events))
    except e.WrongExpectedVersion as error:
        fields = _describe_conflict(error)
        old = {f"old_{name}": value for name, value in fields.items()}
        if old.pop("old_no_stream", None) is not None:
            old["old_expected"] = 2**64 - 1
        await request.send(m.AppendResponse(wrong=fields | old))
    else:
        await request.send(m.AppendResponse(success=success))


class _Batch:
    """One append of a BatchAppend call. It may arrive in several messages."""

    def __init__(self, request: GrpcRequest, first: m.BatchRequest | m.BatchHead) -> None:
        if first.correlation.ByteSize() + first.target.ByteSize() > _HEAD_BYTES_MAX:
            name = m.StreamName(name=first.target.stream.name[: limits.STREAM_NAME_BYTES_MAX + 1])
            first = m.BatchHead(correlation={"text": str(decode_uuid(first.correlation))})
            first.target.stream.CopyFrom(name)  # the store refuses the name, and says why
        request.call.hold(_BATCH_BYTES)
        self._request = request
        # A copy, because a part of a message keeps the whole message in memory.
        self._head = m.BatchHead(correlation=first.correlation, target=first.target)
        self.stream = first.target.stream.name
        timeout_s, loop = _parse_timeout(first.target), asyncio.get_running_loop()
        self._deadline = None if timeout_s is None else loop.time() + timeout_s
        self._timeout_s = timeout_s
        self._proposed = ProposedEvents(request)
        self._events: list[NewEvent] = []
        self._error: Exception | None = None

    def add(self, message: m.BatchRequest | m.BatchHead, size: int) -> None:
        """Add the events of a message. An error ends only this batch, at its last message."""
        try:
            if isinstance(message, m.BatchHead):
                raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, size)
            if self._error is None:
                self._proposed.add(message.events)
        except e.PyesdbError as error:
            self._error = self._error or error.with_traceback(None)
            self._proposed.release()

    async def admit(self, *, is_first: bool) -> None:
        """Begin to measure the batch. An overload may delay or refuse the first batch of a call.

        Many clients make one call for each append. Later batches are not queued, because they must
        keep their order. `BATCHES_IN_FLIGHT_MAX` slows their sender down instead.
        """
        call = self._request.call
        self.ticket = call.create_ticket(self._timeout_s or call.timeout_s)
        if is_first and not self._has_expired:  # only a slow client has used up its time by now
            try:
                await self.ticket.wait(self._request.store_id, writes=True)
            except e.Unavailable as error:
                self._error = error.with_traceback(None)

    async def prepare(self) -> None:
        """Decode the events and resolve the store up front, so that batches are sent in order."""
        request = self._request
        try:
            if self._error is None:
                self._events = await self._proposed.decode(_decode_event)
                await request.handle.run(lambda: request.handle.backend(request.store_id))
        except Exception as error:  # noqa: BLE001  (the response has the error)
            self._error = error

    @property
    def can_be_overtaken(self) -> bool:
        """True if validation may run on a thread, where later batches could overtake this one."""
        return self._proposed.may_be_large

    async def answer(self, earlier: asyncio.Task[None] | None) -> None:
        """Wait for the task `earlier`, store the batch, and send the response."""
        request, target = self._request, self._head.target
        response = m.BatchResponse(correlation=self._head.correlation, stream=target.stream)
        try:
            if earlier is not None:  # even after an error: the next batch waits only for this one
                await asyncio.wait([earlier])
            if self._error is not None:
                raise self._error
            response.success.CopyFrom(await self._store_before_deadline())
            self.ticket.end(None)
        except Exception as error:  # noqa: BLE001  (the response has the error)
            self.ticket.end(error)
            if not request.handle.is_open:  # the call's status reports the reason
                return
            response.error.CopyFrom(_to_batch_status(error, target.stream))
        finally:
            self._events = []
            self._proposed.release()
        await request.send(response)
        request.call.release(_BATCH_BYTES)

    @property
    def _has_expired(self) -> bool:
        return self._deadline is not None and self._deadline <= asyncio.get_running_loop().time()

    async def _store_before_deadline(self) -> m.Appended:
        if self._has_expired:
            raise e.DeadlineExceeded
        request, target = self._request, self._head.target
        async with asyncio.timeout_at(self._deadline):
            return await request.handle.run(lambda: _store_events(request, target, self._events))


def _parse_timeout(target: m.Target) -> float | None:
    """Return the seconds until the batch's deadline; None if unset or beyond `TIMEOUT_MAX_S`."""
    if target.HasField("within"):
        remaining_s = target.within.seconds + target.within.nanos / 1e9
    elif target.HasField("until"):
        current, until = now(), target.until
        remaining_s = until.seconds - current["seconds"] + (until.nanos - current["nanos"]) / 1e9
    else:
        return None
    return remaining_s if remaining_s < limits.TIMEOUT_MAX_S else None


async def batch_append(request: GrpcRequest) -> None:
    """Answer the method BatchAppend. Some clients send all their appends through one call."""
    open_batches: dict[bytes, _Batch] = {}
    in_flight: set[asyncio.Task[None]] = set()
    blockers: dict[str, asyncio.Task[None]] = {}  # the next batch of a stream waits for this task
    is_first = True

    def on_done(stream: str, ticket: Ticket, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            ticket.end(asyncio.CancelledError())
        in_flight.discard(task)
        if blockers.get(stream) is task:
            del blockers[stream]
        if not task.cancelled() and (error := task.exception()):
            request.call.fail(to_failure(error))

    try:
        while (batch := await _receive_batch(request, open_batches)) is not None:
            try:
                await batch.admit(is_first=is_first)
                await batch.prepare()
            except BaseException as error:
                batch.ticket.end(error)
                raise
            is_first = False
            earlier = blockers.get(batch.stream)
            in_flight.add(task := asyncio.create_task(batch.answer(earlier)))
            task.add_done_callback(partial(on_done, batch.stream, batch.ticket))
            if earlier is not None or batch.can_be_overtaken:
                blockers[batch.stream] = task
            if len(in_flight) >= BATCHES_IN_FLIGHT_MAX:
                await asyncio.wait(in_flight, return_when=asyncio.FIRST_COMPLETED)
        for task in list(in_flight):
            await task
    finally:
        for task in in_flight:
            task.cancel()
    if not request.handle.is_open:
        await asyncio.wait([request.handle.ended])
        raise to_failure(request.handle.ended.result())


async def _receive_batch(request: GrpcRequest, open_batches: dict[bytes, _Batch]) -> _Batch | None:
    """Receive messages until a batch is complete. Returns None at the end of the request."""
    while (data := await request.call.receive(MESSAGE_BYTES_MAX)) is not None:
        message_type = m.BatchRequest if len(data) <= limits.COMMAND_BYTES_MAX else m.BatchHead
        message = message_type.FromString(data)
        key = decode_uuid(message.correlation).bytes
        batch = open_batches.pop(key, None) or _Batch(request, message)
        batch.add(message, len(data))
        if message.is_final:
            return batch
        if len(open_batches) >= OPEN_BATCHES_MAX:
            text = (
                f"A call may have {OPEN_BATCHES_MAX} unfinished batches. None of them was stored."
            )
            raise Failure(Code.RESOURCE_EXHAUSTED, text)
        open_batches[key] = batch
    return None


def _to_batch_status(error: Exception, stream: m.StreamName) -> m.Status:
    """Return the status of a failed batch. Clients need exactly one detail, of a known type."""
    if isinstance(error, e.WrongExpectedVersion):
        code, text, name = Code.ALREADY_EXISTS, "WrongExpectedVersion", "WrongExpectedVersion"
        body = m.BatchWrongRevision(**_describe_conflict(error))
    elif isinstance(error, TimeoutError):
        code, text, name, body = Code.DEADLINE_EXCEEDED, "Timeout", "Timeout", m.Flag()
    else:
        failure = to_failure(error)
        code, text = failure.code, failure.text
        name, body = "BadRequest", m.Text(text=text)
        if failure.trailers.get("exception") == "stream-deleted":
            code, name, body = Code.NOT_FOUND, "StreamDeleted", m.NamedStream(stream=stream)
        elif limit := failure.trailers.get("maximum_append_size"):
            name, body = "MaximumAppendSizeExceeded", m.SizeLimit(limit=limit)
        elif code == Code.PERMISSION_DENIED:
            name, body = "AccessDenied", m.Flag()
        elif code in (Code.ABORTED, Code.UNAVAILABLE):  # the same append may succeed later
            code, name, body = Code.DEADLINE_EXCEEDED, "Timeout", m.Flag()
    return m.Status(
        code=code, message=text, details=[pack_detail(f"event_store.client.{name}", body)]
    )
