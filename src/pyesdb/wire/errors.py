"""Converts an error into a `Failed` message, and back."""

import re
from uuid import UUID

from pyesdb.model.error_text import Message, mark_group, named, to_message
from pyesdb.model.errors import NewerFormat, PyesdbError, error_for
from pyesdb.model.states import StreamState
from pyesdb.wire.messages import Failed

_UNKNOWN_CALL = r"Invalid value '(\w+)' - at `\$\.(?:type|command)`"
_UNKNOWN_FIELD = r"Object contains unknown field `\w+`"
"""Matches msgspec's error for an unknown call or field, which a later release may have added."""
_TOO_OLD = (
    "The server, or the node that has the store, is too old for {}. Nothing was changed. Upgrade "
    "pyesdb there."
)


def encode_error(n: int, error: PyesdbError) -> Failed:
    """Encode the error of call `n`. Each field is tagged with its type."""
    fields: dict[str, object] = {}
    for name, value in vars(error).items():
        if isinstance(value, StreamState):
            fields[name] = "state", value.value
        elif isinstance(value, UUID):
            fields[name] = "uuid", value.bytes
        elif isinstance(value, (str, int, float, bytes, type(None))):
            fields[name] = "plain", value
    return Failed(n, error.code, str(error), fields, to_message(error).parts)


def decode_error(failed: Failed) -> PyesdbError:
    """Rebuild an error that another process has sent, with the same class, fields and marks."""
    message = Message(failed.parts)
    if call := message.get("unknown_call"):
        return NewerFormat(_TOO_OLD.format(f"the call {call}"))
    if message.get("unknown_argument"):
        return NewerFormat(_TOO_OLD.format(f"the arguments of this call ({message})"))
    fields = {
        name: StreamState(raw) if kind == "state" else UUID(bytes=raw) if kind == "uuid" else raw
        for name, (kind, raw) in failed.fields.items()
    }
    return error_for(failed.code, message, fields)


def mark_unknown(reason: str, what: str) -> Message:
    """Mark an unknown call or field in msgspec's error, as it may be from a later release."""
    if match := re.fullmatch(_UNKNOWN_CALL, reason):
        return mark_group(match, named("unknown_call", match[1]))
    if what == "command" and re.fullmatch(_UNKNOWN_FIELD, reason):
        return named("unknown_argument", reason)
    return to_message(reason)
