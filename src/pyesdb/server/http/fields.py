"""The base classes of parameters and bodies, and the field types that routes share."""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from pyesdb.model import limits
from pyesdb.model.durations import SECONDS_MAX

JSON = "application/json"
NDJSON = "application/x-ndjson"
EVENT_STREAM = "text/event-stream"


def doc(text: str) -> Meta:
    """Return an annotation that describes a field in the OpenAPI document."""
    return Meta(description=text)


def rule(**keywords: object) -> Meta:
    """Return an annotation that documents a constraint in OpenAPI without enforcing it."""
    return Meta(extra_json_schema=keywords)


def _constrain_name(max_length: int) -> Meta:
    no_controls = {"pattern": "^[^\\x00-\\x1f\\x7f-\\x9f\u2028\u2029]+$"}
    return Meta(min_length=1, max_length=max_length, extra_json_schema=no_controls)


Number = Annotated[int, Meta(ge=0, lt=limits.POSITION_MAX)]
"""A position or a version."""
Position = Annotated[int, Meta(ge=1, lt=limits.POSITION_MAX)]
Seconds = Annotated[float, Meta(gt=0, lt=SECONDS_MAX)]
StoreId = Annotated[str, rule(pattern="^[a-z][a-z0-9_-]{0,62}$")]
StreamName = Annotated[str, _constrain_name(limits.STREAM_NAME_BYTES_MAX)]
TypeName = Annotated[str, _constrain_name(limits.TYPE_BYTES_MAX)]
Tag = Annotated[str, _constrain_name(limits.TAG_BYTES_MAX)]
Label = Annotated[str, _constrain_name(limits.SOURCE_BYTES_MAX)]
"""The name of a source or a subscription."""
KEY_BYTES_MAX = 255
Key = Annotated[str, Meta(min_length=1, max_length=KEY_BYTES_MAX)]
CURSOR_PATTERN = r"c1\.[0-9]{1,19}\.[0-9]{1,18}"
CursorText = Annotated[str, Meta(pattern=f"^{CURSOR_PATTERN}$")]
TIME_TEXT = {"type": "string", "format": "date-time"}
TokenText = Annotated[str, Meta(pattern=r"^t1\.[0-9]{1,19}\.[0-9]{1,18}$")]
Expected = Number | Literal["any", "no_stream", "exists"]

JsonValue = msgspec.Raw
"""Any JSON, kept as written. Give such a field the default `absent()`."""
NULL = msgspec.Raw(b"null")
_OBJECT = {"type": "object", "additionalProperties": True}
"""Without `additionalProperties`, generated TypeScript allows only an empty object."""
JsonObject = Annotated[msgspec.Raw, Meta(extra_json_schema=_OBJECT)]
"""A JSON object, kept as written. `encoding.encode_metadata` checks that it is an object."""
JsonObjectOrNull = Annotated[
    msgspec.Raw, Meta(extra_json_schema=_OBJECT | {"type": ["object", "null"]})
]


def absent() -> Any:
    """Return the default for a `JsonValue` or `JsonObject` field: an empty (falsy) `Raw`."""
    return msgspec.field(default_factory=msgspec.Raw)


def null_to_none(value: msgspec.Raw) -> Any:
    """Return a `JsonValue` or `JsonObjectOrNull`, or None if it is absent or null."""
    return value if value and value != NULL else None


class Strict(msgspec.Struct, forbid_unknown_fields=True):
    """The base of all input, so that a misspelt field is refused instead of ignored."""


def sent_fields(body: msgspec.Struct | None) -> dict[str, Any]:
    """Return the fields of a body that are not UNSET."""
    fields = {} if body is None else msgspec.structs.asdict(body)
    return {name: value for name, value in fields.items() if value is not msgspec.UNSET}


Warnings = Annotated[
    tuple[str, ...] | msgspec.UnsetType, doc("Consequences that may need action. Omitted if none.")
]
"""Declare it as `warnings: Warnings = UNSET`. `application` adds the operation's warnings."""
WARNINGS_HEADER = {"Warnings": "A JSON array of texts, only if the request has caused warnings."}
"""For `answer_headers`, if the answer has no field `warnings`."""


def add_warnings(answer: Any, warnings: Sequence[str]) -> Any:
    """Return a copy of an answer, with more texts in its field `warnings`."""
    return msgspec.structs.replace(answer, warnings=(*warnings, *(answer.warnings or ())))


Hidden = Annotated[bool, doc("True includes deleted, truncated and expired events.")]


class Parameters(Strict, kw_only=True):
    """The query parameters of every route."""

    timeout: Annotated[
        Annotated[float, Meta(gt=0, le=limits.TIMEOUT_MAX_S)] | None,
        doc("The deadline in seconds. By default, the setting `timeout` applies."),
    ] = None


class Reading(Parameters, kw_only=True):
    """The query parameters of a route that reads a store. `application` applies them."""

    consistency: Annotated[
        Literal["linearizable", "local"],
        doc("In a cluster, `local` is faster and needs no majority, but may miss recent writes."),
    ] = "linearizable"
    at_least: Annotated[
        TokenText | Number | None,
        doc("Wait until the store has reached this `token` of an append, or this position."),
    ] = None


class OfStream(Parameters, kw_only=True):
    """The query parameters of a route for one stream."""

    stream: Annotated[StreamName, doc("The name of the stream.")]


class Keyed(Strict, kw_only=True):
    """The header of every write, with which it can be repeated safely. `Request` applies it."""

    key: Annotated[
        Key | None,
        doc("Identifies the write within its store. A repetition gets the first result."),
    ] = msgspec.field(default=None, name="Idempotency-Key")
