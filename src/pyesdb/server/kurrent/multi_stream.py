"""Atomic appends to several streams: the methods AppendSession and AppendRecords."""

import math
from collections.abc import Awaitable, Callable
from itertools import groupby
from operator import itemgetter
from uuid import UUID

from google.protobuf.message import Message

from pyesdb.model import errors as e
from pyesdb.model import limits
from pyesdb.model.appends import Append
from pyesdb.model.events import NewEvent
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import Json
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.kurrent_events import new_event
from pyesdb.model.names import check_stream
from pyesdb.model.refusals import over_limit
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.server.gateway.throttling import in_steps
from pyesdb.server.kurrent import messages as m
from pyesdb.server.kurrent.repeats import StreamEnd, store_parts
from pyesdb.server.kurrent.request import END, GrpcRequest
from pyesdb.server.kurrent.status import SIZE_SETTINGS, Code, Failure, pack_detail, to_failure
from pyesdb.server.kurrent.writing import (
    MESSAGE_BYTES_MAX,
    STATES,
    ProposedEvents,
    check_parseable,
    check_writable,
    parse_uuid,
    stream_exists,
    to_code,
)

_DELETED, _TOMBSTONED = -5, -6
_FORMATS = {1: "Json", 2: "Protobuf", 3: "Avro"}
_VIOLATIONS_BYTES_MAX = 3 << 10
"""Violations beyond this size are omitted, because clients refuse trailers above 8 KiB."""
_PART_BYTES = 1 << 10
"""The memory that is charged to the token's share for the name and state of one stream."""
_CONFLICTS = e.WrongExpectedVersion, e.StreamDeleted, e.StreamTombstoned

Checks = dict[str, ExpectedVersion]
Events = list[tuple[str, "NewEvent"]]


def _typed_failure(code: Code, name: str, text: str, body: Message) -> Failure:
    """Return a status with details. The typed detail is last, because Node reads only that one."""
    reason = "".join(f"_{letter}" if letter.isupper() else letter for letter in name)[1:].upper()
    details = [
        pack_detail("google.rpc.ErrorInfo", m.ErrorReason(reason=reason, domain="streams")),
        pack_detail(f"kurrentdb.protocol.v2.streams.errors.{name}ErrorDetails", body),
    ]
    status = m.Status(code=code, message=text, details=details)
    return Failure(code, text, grpc_status_details_bin=status.SerializeToString())


def _map_size_errors(
    handler: Callable[[GrpcRequest], Awaitable[None]],
) -> Callable[[GrpcRequest], Awaitable[None]]:
    async def handle(request: GrpcRequest) -> None:
        try:
            await handler(request)
        except e.LimitExceeded as error:
            if error.setting not in SIZE_SETTINGS:
                raise
            body = m.AppendTooLarge(size=error.value, limit=error.limit)
            name, text = "AppendTransactionSizeExceeded", to_failure(error).text
            raise _typed_failure(Code.ABORTED, name, text, body) from None

    return handle


def _decode_state(code: int) -> ExpectedVersion:
    if code < 0 and code not in STATES:
        text = "A check can expect a revision, no stream or an existing stream, but not a deletion."
        raise Failure(Code.UNIMPLEMENTED, text)
    return STATES.get(code, min(code, END))


def _to_json(value: m.JsonValue) -> Json:
    match value.WhichOneof("kind"):
        case "number":
            number = value.number
            if not math.isfinite(number):
                raise e.InvalidEvent(f"A property has the number {number}, which JSON lacks.")
            return int(number) if number.is_integer() and abs(number) <= 2**53 else number
        case "text":
            return value.text
        case "boolean":
            return value.boolean
        case "object":
            return {key: _to_json(member) for key, member in sorted(value.object.members.items())}
        case "array":
            return [_to_json(item) for item in value.array.items]
        case _:
            return None


def _decode_record(encoded: bytes, stream: str | None = None) -> tuple[str, NewEvent]:
    """Return the stream and the event of a record. Its properties become its metadata."""
    record = m.Record()
    try:
        check_parseable(encoded)
        record = m.Record.FromString(encoded)
        schema = record.schema
        id_ = parse_uuid(record.id) if record.id else UUID(bytes=uuid7_bytes())
        metadata = {key: _to_json(value) for key, value in sorted(record.properties.items())}
        metadata["$schema.format"] = _FORMATS.get(schema.format, "Bytes")
        metadata["$schema.name"] = schema.name
        if schema.id:
            metadata["$schema.id"] = schema.id
        properties = encoding.encode(metadata, "properties")
        event = new_event(id_, schema.name, record.data, properties, is_json=schema.format == 1)
    except e.LimitExceeded as error:
        body = m.RecordTooLarge(
            stream=(stream or record.stream)[: limits.STREAM_NAME_BYTES_MAX],
            id=record.id or str(UUID(int=0)),
            size=error.value,
            limit=error.limit,
        )
        name, text = "AppendRecordSizeExceeded", to_failure(error).text
        raise _typed_failure(Code.INVALID_ARGUMENT, name, text, body) from None
    return stream or check_stream(record.stream), event


async def _receive(request: GrpcRequest) -> bytes | None:
    data = await request.call.receive(MESSAGE_BYTES_MAX)
    if data is not None and len(data) > limits.COMMAND_BYTES_MAX:
        raise over_limit("max_append_bytes", limits.APPEND_BYTES_MAX, len(data))
    return data


def _check_stream_count(streams: int) -> None:
    if streams > limits.APPEND_EVENTS_MAX:
        raise over_limit("max_append_events", limits.APPEND_EVENTS_MAX, streams)


@_map_size_errors
async def append_session(request: GrpcRequest) -> None:
    """Answer the method AppendSession, which has one message for each stream."""
    checks: Checks = {}
    proposed, streams = ProposedEvents(request), list[str]()
    while (data := await _receive(request)) is not None:
        message = m.SessionRequest.FromString(data)
        stream = check_stream(message.stream)
        if stream in checks:
            text = "A stream occurs twice in the session. Nothing was stored. Merge its records."
            name = "StreamAlreadyInAppendSession"
            raise _typed_failure(Code.ABORTED, name, text, m.Text(text=stream))
        _check_stream_count(len(checks) + 1)
        request.call.hold(_PART_BYTES)
        proposed.add(message.records)
        streams += [stream] * len(message.records)
        checks[stream] = (
            _decode_state(message.expected) if message.HasField("expected") else STATES[-2]
        )
    if not streams:
        raise Failure(Code.FAILED_PRECONDITION, "The session has no records.")
    await request.admit_write()
    names = iter(streams)
    events = await proposed.decode(lambda encoded: _decode_record(encoded, next(names)))
    try:
        await _append(request, events, checks)
    except e.WrongExpectedVersion as error:
        expected, actual = to_code(error.expected), to_code(error.actual)
        text = (
            f"Append failed due to a revision conflict on stream {error.stream!a:.600}. Expected "
            f"revision: {expected}. Actual revision: {actual}."
        )
        body = m.StreamCheck(stream=error.stream, expected=expected, actual=actual)
        name = "StreamRevisionConflict"
        raise _typed_failure(Code.FAILED_PRECONDITION, name, text, body) from None
    except (e.StreamDeleted, e.StreamTombstoned) as error:
        is_final = isinstance(error, e.StreamTombstoned)
        violations = await _find_violations(request, checks, set(checks))
        states = [violation.stream for violation in violations]
        code = _TOMBSTONED if is_final else _DELETED
        stream = next((state.stream for state in states if state.actual == code), "")
        name = "StreamTombstoned" if is_final else "StreamDeleted"
        text = f"Stream {stream!a:.600} has been {'tombstoned' if is_final else 'deleted'}."
        raise _typed_failure(Code.FAILED_PRECONDITION, name, text, m.Text(text=stream)) from None


@_map_size_errors
async def append_records(request: GrpcRequest) -> None:
    """Answer the method AppendRecords, which keeps the order of records across their streams."""
    checks, proposed = await _receive_records(request)
    events = await proposed.decode(_decode_record)
    written = dict.fromkeys((stream for stream, _ in events), StreamState.ANY)
    try:
        try:
            await _append(request, events, checks)
        except e.StreamTombstoned:
            # For a check alone, a tombstone means "no stream". That is final, so a read is safe.
            remaining = checks.copy()
            for stream in checks.keys() - written.keys():
                if checks[stream] is not StreamState.EXISTS and to_code(checks[stream]) < 0:
                    info = await request.stream_info(stream)
                    if info is not None and info.state == "tombstoned":
                        del remaining[stream]
            await _append(request, events, remaining)
    except _CONFLICTS as error:
        violations = await _find_violations(request, {**checks, **written, **checks}, set(written))
        if not violations and isinstance(error, e.WrongExpectedVersion):
            # The stream has changed since the conflict, or some events were already stored.
            state = {"expected": to_code(error.expected), "actual": to_code(error.actual)}
            index = list(checks | written).index(error.stream)
            violations = [m.Violation(check_index=index, stream={"stream": error.stream, **state})]
        text = "Append failed due to a consistency violation. Nothing was stored."
        name, body = "AppendConsistencyViolation", m.Violations(violations=violations)
        raise _typed_failure(Code.FAILED_PRECONDITION, name, text, body) from None


async def _receive_records(request: GrpcRequest) -> tuple[Checks, ProposedEvents]:
    data = await _receive(request) or b""
    await request.admit_write()
    message, proposed = m.RecordsRequest.FromString(data), ProposedEvents(request)
    _check_stream_count(len(message.checks))
    proposed.add(message.records)
    request.call.hold(_PART_BYTES * len(message.checks))

    def decode() -> Checks:
        decoded = (m.Check.FromString(check).stream for check in in_steps(message.checks))
        return {check_stream(check.stream): _decode_state(check.expected) for check in decoded}

    checks = await request.handle.work(decode, 0, len(message.checks))
    if not message.records or len(checks) < len(message.checks):
        text = "An append needs at least one record, and may have one check for each stream."
        raise Failure(Code.INVALID_ARGUMENT, text)
    return checks, proposed


async def _append(request: GrpcRequest, events: Events, checks: Checks) -> None:
    """Store the events in their order, and send the response."""

    def build_parts() -> list[Append]:
        unused, parts = checks.copy(), list[Append]()
        for stream, run in in_steps(groupby(events, itemgetter(0))):
            check_writable(stream)
            expected = unused.pop(stream, StreamState.ANY)
            parts.append(Append(stream, [event for _, event in run], expected=expected))
        return parts + [
            Append(name, [], expected=state) for name, state in in_steps(unused.items())
        ]

    parts = await request.handle.work(build_parts, 0, len(events) + len(checks))
    results = await request.run(lambda: store_parts(request, parts))
    ends: dict[str | None, StreamEnd] = {}
    for part, result in zip(parts, results, strict=True):
        if part.events:  # a later part may consist of events that were stored before
            ends[part.stream] = max(result, ends.get(part.stream, result))
    streams = [{"stream": stream, "revision": revision} for stream, (revision, _) in ends.items()]
    position = max(position or 0 for _, position in ends.values())
    await request.send(m.MultiStreamResponse(streams=streams, position=position))


async def _find_violations(
    request: GrpcRequest, checks: Checks, written: set[str]
) -> list[m.Violation]:
    """Find the failed checks by reading their streams: a store reports only the first failure."""
    violations: list[m.Violation] = []
    size = 0
    for index, (stream, expected) in enumerate(checks.items() if request.may_read else ()):
        info = await request.stream_info(stream)
        revision = -1 if info is None else info.version
        actual = _DELETED if info and info.state == "deleted" and revision >= 0 else revision
        if info is not None and info.state == "tombstoned":
            actual = _TOMBSTONED
        if actual == _TOMBSTONED and (stream in written or isinstance(expected, int)):
            is_satisfied = False
        elif isinstance(expected, int):
            is_satisfied = expected == revision
        elif expected is StreamState.EXISTS:
            is_satisfied = stream_exists(info)
        else:
            is_satisfied = expected is StreamState.ANY or actual < 0
        if not is_satisfied:
            state = {"stream": stream, "expected": to_code(expected), "actual": actual}
            violations.append(m.Violation(check_index=index, stream=state))
            size += violations[-1].ByteSize()
            if size > _VIOLATIONS_BYTES_MAX:
                break
    return violations
