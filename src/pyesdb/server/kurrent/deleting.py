"""The methods Delete and Tombstone."""

from pyesdb.model import errors as e
from pyesdb.model.states import ExpectedVersion, StreamState
from pyesdb.server.kurrent import messages as m
from pyesdb.server.kurrent.request import GrpcRequest
from pyesdb.server.kurrent.status import Code, Failure, stream_deleted
from pyesdb.server.kurrent.writing import check_writable, decode_expected, stream_exists, to_code

_MAY_BE_MISSING = StreamState.ANY, StreamState.NO_STREAM


async def delete(request: GrpcRequest, *, tombstone: bool = False) -> None:
    """Answer the method Delete or Tombstone."""
    target = (await request.receive(m.DeleteRequest)).target
    stream, expected = target.stream.name, decode_expected(target)
    check_writable(stream)
    await request.admit_write()
    actual = await request.run(lambda: _try_delete(request, stream, expected, tombstone=tombstone))
    if actual is not None:
        raise Failure(
            Code.FAILED_PRECONDITION,
            f"Delete failed due to WrongExpectedVersion. Stream: {stream}, Expected version: "
            f"{to_code(expected)}, Actual version: {actual}",
            exception="wrong-expected-version",
            stream_name=stream,
            expected_version=to_code(expected),
            actual_version=actual,
        )
    head = await request.head()  # a deletion has no position of its own
    await request.send(m.DeleteResponse(position={"commit": head, "prepare": head}))


async def _try_delete(
    request: GrpcRequest, stream: str, expected: ExpectedVersion, *, tombstone: bool
) -> int | None:
    """Delete the stream. Return None on success, or its actual revision on a conflict."""
    try:
        if tombstone:
            await request.store.tombstone_stream(stream, expected=expected, missing_ok=True)
        else:
            await request.store.delete_stream(stream, expected=expected)
    except e.WrongExpectedVersion as error:
        return to_code(error.actual)
    except e.StreamTombstoned:
        raise stream_deleted(stream) from None
    except (e.StreamDeleted, e.StreamNotFound) as error:
        if expected is StreamState.EXISTS and isinstance(error, e.StreamDeleted):
            raise stream_deleted(stream) from None
        info = await request.stream_info(stream)
        if info is None:
            return -1
        if expected is StreamState.EXISTS and stream_exists(info):
            return await _try_delete(request, stream, StreamState.ANY, tombstone=tombstone)
        # Deleting twice is not an error, and neither is deleting a stream that has only metadata.
        return None if expected in (*_MAY_BE_MISSING, info.version) else info.version
    return None
