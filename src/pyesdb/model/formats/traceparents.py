"""The `traceparent` and `tracestate` of W3C Trace Context in an event's encoded metadata.

The machine calls these functions, so their results must never change. They work on bytes, because
decoding and encoding would change the other values.
"""

from pyesdb.model.patterns import compile_lazily

_VALUE = "00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
_KEY = b'"traceparent"'
_VALID = compile_lazily(_VALUE)
_FIELD = compile_lazily(rb'%s\s*:\s*"(%s)"' % (_KEY, _VALUE.encode()))
_STATE = r"[ !#-\[\]-~]{1,512}"
"""A tracestate that needs no escaping in JSON or headers. W3C allows dropping longer values."""
_STATE_KEY = b'"tracestate"'
_VALID_STATE = compile_lazily(_STATE)
_STATE_FIELD = compile_lazily(rb'%s\s*:\s*"(%s)"' % (_STATE_KEY, _STATE.encode()))


def is_traceparent(text: str) -> bool:
    """True for a valid value of version 00."""
    return _VALID.fullmatch(text) is not None


def get_traceparent(metadata: bytes) -> str:
    """Return the first valid traceparent, or "". It may be nested, as a CloudEvent's is."""
    match = _FIELD.search(metadata)
    return match[1].decode() if match else ""


def get_tracestate(metadata: bytes) -> str:
    """Return the first valid tracestate, or ""."""
    match = _STATE_FIELD.search(metadata)
    return match[1].decode() if match else ""


def join_trace_context(traceparent: str, tracestate: str) -> str:
    """Join a traceparent and its tracestate with a space. An invalid tracestate is dropped."""
    has_state = traceparent and _VALID_STATE.fullmatch(tracestate)
    return f"{traceparent} {tracestate}" if has_state else traceparent


def get_trace_context(metadata: bytes) -> str:
    """Return the trace context of an event, or ""."""
    parent = get_traceparent(metadata)
    return (
        join_trace_context(parent, get_tracestate(metadata)) if _STATE_KEY in metadata else parent
    )


def is_trace_context(text: str) -> bool:
    """True for a valid traceparent, with or without a valid tracestate."""
    parent, _, state = text.partition(" ")
    return is_traceparent(parent) and text == join_trace_context(parent, state)


def to_trace_headers(context: str) -> dict[str, str]:
    """Return the HTTP headers of a trace context."""
    parent, _, state = context.partition(" ")
    pairs = ("traceparent", parent), ("tracestate", state)
    return {name: value for name, value in pairs if value}


def add_traceparent(metadata: bytes, context: str) -> bytes:
    """Add a trace context to a JSON object or b"", unless the metadata already has one."""
    if _KEY in metadata:
        return metadata
    traceparent, has_state, state = context.partition(" ")
    if has_state and _STATE_KEY not in metadata:
        metadata = _prepend_key(metadata, _STATE_KEY, state)
    return _prepend_key(metadata, _KEY, traceparent)


def _prepend_key(metadata: bytes, key: bytes, value: str) -> bytes:
    rest = metadata.lstrip()[1:] or b"}"
    comma = b"" if rest.strip() == b"}" else b","
    return b'{%s:"%s"%s%s' % (key, value.encode(), comma, rest)
