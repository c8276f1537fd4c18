"""The `traceparent` of W3C Trace Context in an event's encoded metadata.

The machine calls these functions, so their results must never change. They work on bytes, because
decoding and encoding would change the other values.
"""

import re

_VALUE = "00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}"
_KEY = b'"traceparent"'
_VALID = re.compile(_VALUE)
_FIELD = re.compile(rb'%s\s*:\s*"(%s)"' % (_KEY, _VALUE.encode()))


def is_traceparent(text: str) -> bool:
    """True for a valid value of version 00."""
    return _VALID.fullmatch(text) is not None


def traceparent_in(metadata: bytes) -> str:
    """Return the first valid traceparent, or "". It may be nested, as a CloudEvent's is."""
    match = _FIELD.search(metadata)
    return match[1].decode() if match else ""


def with_traceparent(metadata: bytes, traceparent: str) -> bytes:
    """Add a traceparent to a JSON object or b"", unless the writer has used that key."""
    if _KEY in metadata:
        return metadata
    rest = metadata.lstrip()[1:] or b"}"
    comma = b"" if rest.strip() == b"}" else b","
    return b'{%s:"%s"%s%s' % (_KEY, traceparent.encode(), comma, rest)
