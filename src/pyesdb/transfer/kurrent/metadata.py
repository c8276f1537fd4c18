"""Reads the metadata of a stream by KurrentDB's rules.

KurrentDB stores any document. It applies none of the document's settings if one of them has a wrong
type, or if the event is not marked as JSON.
"""

from codecs import BOM_UTF8
from typing import Any, NamedTuple, cast

import pyesdb
from pyesdb.model.formats.encoding import decode_exactly

_SECONDS_END = 2**63 // 10**7 + 1
"""The exclusive upper bound of a .NET TimeSpan, in seconds."""
_INTEGER_ENDS = {
    "$maxCount": 2**63, "$tb": 2**63, "$maxAge": _SECONDS_END, "$cacheControl": _SECONDS_END,
}  # fmt: skip
_SETTINGS = {*_INTEGER_ENDS, "$tmp", "$acl"}
_RIGHTS = {"$r", "$w", "$d", "$mr", "$mw"}


class SourceMetadata(NamedTuple):
    """A stream's metadata, without the settings that KurrentDB ignores."""

    document: dict[str, Any]
    has_ignored_settings: bool = False


def parse_metadata(data: bytes, content_type: str) -> SourceMetadata:
    """Parse the last event of `$$STREAM`."""
    try:
        value = decode_exactly(data.removeprefix(BOM_UTF8), "metadata")
    except pyesdb.InvalidEvent:
        value = None
    if not isinstance(value, dict):
        return SourceMetadata({}, has_ignored_settings=bool(data))
    document = cast("dict[str, Any]", value)
    if content_type == "application/json" and all(_is_valid(*item) for item in document.items()):
        return SourceMetadata(document)
    custom = {key: value for key, value in document.items() if key not in _SETTINGS}
    return SourceMetadata(custom, has_ignored_settings=len(custom) < len(document))


def _is_valid(key: str, value: Any) -> bool:
    if end := _INTEGER_ENDS.get(key):
        return type(value) is int and -end <= value < end
    if key == "$acl":
        return isinstance(value, dict) and all(
            right in _RIGHTS and _are_roles(roles)
            for right, roles in cast("dict[str, Any]", value).items()
        )
    return key != "$tmp" or type(value) is bool


def _are_roles(value: Any) -> bool:
    roles = cast("list[Any]", value) if isinstance(value, list) else [value]
    return all(isinstance(role, str) for role in roles)
