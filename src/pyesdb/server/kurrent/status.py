"""Maps store errors to gRPC statuses.

The Python client recognizes an error by its text, and other clients by its trailers. The first
words of each text, and the values of `exception`, are therefore part of the protocol.
"""

from enum import IntEnum

from google.protobuf.message import DecodeError, Message

from pyesdb.model import errors as e
from pyesdb.model.access import mask_secrets
from pyesdb.model.error_text import to_message
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.kurrent import messages as m

SIZE_SETTINGS = "max_event_bytes", "max_append_bytes", "max_append_events", "command_bytes"
"""The size limits, which a client can satisfy by sending a smaller append."""
TERMS = {
    "thaw_store": ": it is read-only until you run `pyesdb store thaw`",
    "longer_timeout": ", or use a longer deadline",
}
"""Maps advice codes to their wording for KurrentDB clients."""


class Code(IntEnum):
    """The status codes of gRPC that the server sends."""

    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class Failure(Exception):
    """Ends a call with a status. An underscore in the name of a trailer is sent as a hyphen."""

    def __init__(self, code: Code, text: str, **trailers: str | int | bytes) -> None:
        super().__init__(text)
        self.code, self.text, self.trailers = code, text, trailers


def pack_detail(type_name: str, message: Message) -> m.Detail:
    """Pack a message as a status detail. `type_name` identifies its type to clients."""
    return m.Detail(url=f"type.googleapis.com/{type_name}", value=message.SerializeToString())


def access_denied(reason: object) -> Failure:
    """Return the status for a call that is not allowed."""
    return Failure(Code.PERMISSION_DENIED, f"Access Denied: {reason}", exception="access-denied")


def stream_deleted(stream: str) -> Failure:
    """Return the status for a stream that has a tombstone, or that is deleted but must exist."""
    text = f"Event stream '{stream}' is deleted."
    return Failure(Code.FAILED_PRECONDITION, text, exception="stream-deleted", stream_name=stream)


def to_failure(error: BaseException) -> Failure:
    """Return the status for an error of a handler. An unexpected error is logged."""
    if isinstance(error, Failure):
        return error
    if isinstance(error, e.PyesdbError):
        return _convert_store_error(error, mask_secrets(to_message(error).render(TERMS)))
    if isinstance(error, DecodeError):
        return Failure(Code.INVALID_ARGUMENT, "The request is not a valid message of this method.")
    logger.error("A call of a KurrentDB client failed.", exc_info=error)
    return Failure(Code.UNKNOWN, "Exception was thrown by handler. The server's log has details.")


def _convert_store_error(error: e.PyesdbError, text: str) -> Failure:
    match error:
        case e.Unauthenticated():
            hint = "The password is the access token, and most clients send it only with TLS."
            text = f"{text.rstrip('.')}. {hint}"
            return Failure(Code.UNAUTHENTICATED, text, exception="not-authenticated")
        case e.AccessDenied():
            return access_denied(text)
        case e.StoreNotFound() | e.StoreRemoved():  # to clients, NOT_FOUND is a missing stream
            return access_denied(
                "the store does not exist. Check the user name of the connection string, or "
                "create the store with `pyesdb store create`."
            )
        case e.LimitExceeded() if error.setting in SIZE_SETTINGS:
            return Failure(
                Code.INVALID_ARGUMENT,
                f"Maximum Append Size of {error.limit} Exceeded: {text}",
                exception="maximum-append-size-exceeded",
                maximum_append_size=error.limit,
            )
        case e.OutcomeUnknown():
            text = (
                "Operation timed out. It may have been stored: repeat it with the same event ids."
            )
            return Failure(Code.ABORTED, text)
        case _:
            code = next(_CODES[base] for base in type(error).__mro__ if base in _CODES)
            return Failure(code, text)


_CODES: dict[type[Exception], Code] = {
    e.LimitExceeded: Code.RESOURCE_EXHAUSTED,
    e.RateLimited: Code.RESOURCE_EXHAUSTED,
    e.DiskFull: Code.RESOURCE_EXHAUSTED,
    e.RequestError: Code.INVALID_ARGUMENT,
    e.ConflictError: Code.FAILED_PRECONDITION,
    e.StoreFrozen: Code.FAILED_PRECONDITION,
    e.NewerFormat: Code.FAILED_PRECONDITION,
    e.NotFound: Code.NOT_FOUND,
    e.Unavailable: Code.UNAVAILABLE,
    e.Ended: Code.UNAVAILABLE,
    e.PyesdbError: Code.INTERNAL,
}
