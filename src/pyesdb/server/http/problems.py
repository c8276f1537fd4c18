"""Converts errors into statuses and problem documents (RFC 9457)."""

from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from pyesdb.model import errors as e
from pyesdb.model.access import mask_secrets
from pyesdb.model.error_text import to_message
from pyesdb.model.states import StreamState
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.gateway import bodies
from pyesdb.server.http import decoding
from pyesdb.server.http.fields import doc

PROBLEM = "application/problem+json"


class Problem(msgspec.Struct):
    """An error. The fields after `retryable` belong to certain errors only."""

    type: Annotated[str, doc("Ends with the name of the error's entry in the error reference.")]
    title: str
    status: int
    detail: Annotated[str, doc("What happened and what to do, for people.")]
    code: Annotated[str, doc("The stable name of the error, for programs.")]
    retryable: Annotated[bool, doc("True if the same request may succeed later.")]
    retry_after: Annotated[float | UnsetType, doc("Seconds to wait before a retry.")] = UNSET
    key: Annotated[
        str | UnsetType, doc("`outcome_unknown`: repeat the request with this Idempotency-Key.")
    ] = UNSET
    stream: str | UnsetType = UNSET
    expected: int | Literal["any", "no_stream", "exists"] | UnsetType = UNSET
    actual: Annotated[
        int | Literal["no_stream"] | UnsetType,
        doc("`wrong_expected_version`: the version of the stream."),
    ] = UNSET
    expected_revision: int | UnsetType = UNSET
    actual_revision: Annotated[
        int | UnsetType, doc("`wrong_expected_revision`: the revision of the stream's metadata.")
    ] = UNSET
    position: Annotated[
        int | UnsetType, doc("`condition_failed`: the position of a matching event.")
    ] = UNSET
    source: str | UnsetType = UNSET
    recorded: Annotated[
        int | UnsetType, doc("`tracking_conflict`: the position recorded for `source`.")
    ] = UNSET
    setting: Annotated[str | UnsetType, doc("`limit_exceeded`: the name of the limit.")] = UNSET
    limit: int | UnsetType = UNSET
    value: int | UnsetType = UNSET
    reason: Annotated[
        str | UnsetType,
        doc("`stream_not_recoverable`: `unrecorded`, `written`, `scavenged` or `retention`."),
    ] = UNSET
    cursor: Annotated[
        str | UnsetType,
        doc("`history_changed`: continue after this cursor. The store has lost no earlier event."),
    ] = UNSET


_ERROR_FIELDS = Problem.__struct_fields__[Problem.__struct_fields__.index("retry_after") :]

_STATUSES: dict[type[Exception], int] = {
    e.RequestError: 400,
    e.Unauthenticated: 401,
    e.AccessDenied: 403,
    e.NotFound: 404,
    e.ConflictError: 409,
    e.StoreFrozen: 409,
    e.Ended: 410,
    e.StreamTombstoned: 410,
    e.LimitExceeded: 422,
    e.CommandMismatch: 422,
    e.RateLimited: 429,
    e.PyesdbError: 500,
    e.Unavailable: 503,
    e.DatabaseClosed: 503,
    e.OutcomeUnknown: 504,
    e.ErasureUnconfirmed: 504,
    e.DiskFull: 507,
}
_SIZE_LIMITS = frozenset(
    (
        bodies.SETTING,
        decoding.ITEMS,
        "max_event_bytes",
        "max_append_events",
        "max_append_bytes",
        "selector_bytes",
        "subscription_custom",
        "command_bytes",
    )
)
"""The limits on request size. Exceeding one of them results in status 413."""


def default_status(kind: type[e.PyesdbError]) -> int:
    """Return the status of an error class."""
    return next(_STATUSES[base] for base in kind.__mro__ if base in _STATUSES)


def set_status[E: e.PyesdbError](error: E, status: int) -> E:
    """Override the usual status of an error, and return the error."""
    vars(error)["http_status"] = status
    return error


def _get_status(error: e.PyesdbError) -> int:
    if isinstance(error, e.LimitExceeded) and vars(error).get("setting") in _SIZE_LIMITS:
        return 413
    return vars(error).get("http_status") or default_status(type(error))


TERMS = {
    "create_store": ": PUT creates it, GET /stores shows the existing stores",
    "recreate_store": ": PUT creates a new one",
    "recover_store": " (POST /trash/{store}/recover)",
    "recover_as": ": add the parameter `as` to recover the store under another id",
    "with_copies": ". Add `with_copies=true` to erase them too, or `false` to keep them",
    "person_in_copies": ". Set `with_copies` to true to erase the person there too, or to false",
    "exist_ok": ": choose another id",
    "update_store": ": use PATCH to change the settings of an existing store",
    "thaw_store": ": it is read-only until you POST /stores/{store}/thaw",
    "live": ". Copies with subscriptions start frozen, unless you pass frozen=false",
    "max_stores": ". Remove a store with DELETE, or start the server with a higher max_stores",
    "give_key": ": start the server with its key",
    "new_handle": ": repeat the request",
    "save_template": ": PUT /template creates one",
    "save_subscription": ": check the name, or create it with PUT",
    "update_subscription": ": PATCH changes its settings",
    "longer_timeout": ", or use a longer `timeout`",
    "missing_ok": ": check the name, or add missing_ok=true",
    "without_stream": (
        ': use "stream": null in POST /stores/{store}/events for events without a stream'
    ),
    "read_metadata": "; GET the stream and decide again",
    "recreate_stream": "; an append without an expected version recreates it",
    "time_zone": ", as in 2030-01-31T12:00:00Z",
    "only_any": "accept no expected version",
    "after": "give the condition an `after`",
    "command_id": "Idempotency-Key",
    "duration": "seconds",
    "object": "a JSON object",
    "int": "an integer",
    "str": "a string",
    "call": "the request",
    repr(None): "null",
    **{repr(state): state.value for state in StreamState},
}
"""HTTP-specific wording for the advice codes and named values in error messages."""


def _format_detail(error: e.PyesdbError, key: str | None) -> str:
    if isinstance(error, e.OutcomeUnknown):
        advice = (
            "Check the state, and repeat the request if it had no effect."
            if key is None
            else f"Repeat the request with the header Idempotency-Key: {key}"
        )
        return f"It is unknown whether the change was stored. {advice}"
    if isinstance(error, e.CommandMismatch):
        return (
            "This Idempotency-Key, or this source and id of a CloudEvent, was already used for "
            "another request. Nothing was stored. Use a new one."
        )
    text = mask_secrets(to_message(error).render(TERMS))
    if isinstance(error, e.Unauthenticated):
        return f"{text.rstrip('.')}. Send a token in the header Authorization: Bearer TOKEN"
    return text


def to_problem(error: Exception, key: str | None = None) -> Problem:
    """Describe an error. `key` is the request's idempotency key. A bug is logged and hidden.

    The problem's `type` is a URN, because the manual has no fixed address.
    """
    if not isinstance(error, e.PyesdbError):
        logger.error("An HTTP request failed because of a defect.", exc_info=error)
        error = e.Internal("The request failed because of a defect. The server's log has details.")
    attributes: dict[str, object] = {**vars(error), "retry_after": error.retry_after}
    attributes["key"] = key if isinstance(error, e.OutcomeUnknown) else None
    if isinstance(error, e.HistoryChanged) and error.cursor is not None:
        attributes["cursor"] = str(error.cursor)
    fields: dict[str, Any] = {
        name: value.value if isinstance(value, StreamState) else value
        for name in _ERROR_FIELDS
        if (value := attributes.get(name)) is not None
    }
    return Problem(
        type=f"urn:pyesdb:error:{type(error).__name__}",
        title=error.code.replace("_", " ").capitalize(),
        status=_get_status(error),
        detail=_format_detail(error, key),
        code=error.code,
        retryable=error.retryable,
        **fields,
    )
