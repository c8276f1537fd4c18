"""Erased names of streams: a keyed digest replaces the name in the file.

A stream without events still has a number, versions that are never reused, and perhaps a tombstone.
Its name may identify a person. A caller that knows the name finds the stream by the digest, but the
name cannot be read from the file. The prefix `MARK` cannot occur in a user's stream name.
"""

from collections.abc import Mapping
from hashlib import blake2b
from typing import Any

MARK = "\x1a"
KEY = "erased_names"
"""The row of the table `meta` that has the key of the digests."""


def erased_name(name: str, meta: Mapping[str, Any]) -> str | None:
    """The digest that replaces an erased name; None if the store has erased none."""
    key = meta.get(KEY)
    if not isinstance(key, bytes):
        return None
    return MARK + blake2b(name.encode(), digest_size=16, key=key).hexdigest()
