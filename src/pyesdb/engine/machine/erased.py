"""Erases a stream's name from the file by replacing it with a keyed digest.

A stream without events still has an id, versions that are never reused, and perhaps a tombstone.
Its name may identify a person. A caller that knows the name finds the stream by the digest, but the
name cannot be read from the file. The prefix `MARK` cannot occur in a user's stream name.
"""

from collections.abc import Mapping
from hashlib import blake2b

MARK = "\x1a"
KEY = "erased_names"
"""The `meta` row that holds the key for hashing erased names."""


def erased_name(name: str, meta: Mapping[str, object]) -> str | None:
    """Return the digest that replaces an erased name; None if the store has erased no name."""
    key = meta.get(KEY)
    if not isinstance(key, bytes):
        return None
    return MARK + blake2b(name.encode(), digest_size=16, key=key).hexdigest()
