"""Finds the fields of stored data that a class ignores, such as a field that was renamed.

A field that is missing from the encoded object is only a candidate, because a class may omit its
defaults, or read an alias. It is ignored if a probe in its place is neither refused nor kept.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import JsonDict, is_array, is_object

_PROBE = "pyesdb-probe"


def find_ignored_fields(data: bytes, decode: Callable[[bytes], object]) -> set[str]:
    """Return the names without their paths, because a path may contain a dictionary's key."""

    def round_trip(encoded: bytes) -> bytes:
        return encoding.encode_data(decode(encoded), None)[0]

    document, ignored = msgspec.json.decode(data), set[str]()
    for parent, name in list(_iter_missing(document, msgspec.json.decode(round_trip(data)))):
        if name not in ignored:
            value, parent[name] = parent[name], {_PROBE: [_PROBE]}
            with suppress(Exception):  # the class has read the field, and refused its value
                if _PROBE.encode() not in round_trip(msgspec.json.encode(document)):
                    ignored.add(name)
            parent[name] = value
    return ignored


def _iter_missing(stored: object, kept: object) -> Iterator[tuple[JsonDict, str]]:
    if is_object(stored) and is_object(kept):
        for name, value in stored.items():
            yield from _iter_missing(value, kept[name]) if name in kept else [(stored, name)]
    elif is_array(stored) and is_array(kept) and len(stored) == len(kept):
        for pair in zip(stored, kept, strict=True):
            yield from _iter_missing(*pair)
